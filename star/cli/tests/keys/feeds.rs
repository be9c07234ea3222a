//! Who may create, read and acknowledge a feed, and what its reader sees.

use serde_json::{Value, json};
use star_core::{
    KeyRef, StarId,
    message::{
        Cursor, FeedAction, FeedName, Local, ObjectRequest, PauseAction, Request, WatchRequest, frame::FrameKind,
    },
    object::{SECRET_PREFIX, SYSTEM_PREFIX},
};

use crate::keys::{
    connection::{CODECS, Codec, compact, outcome, set},
    server::Server,
};

/// Returns a key with this prefix in shard 0, which is the only one in which these tests create a feed.
fn key_in_first_shard(server: &Server, prefix: &str) -> String {
    let stars = server.cluster.status()["stars"].as_array().expect("the shards").len() as u16;
    let mut keys = (0..1000).map(|number| format!("{prefix}{number}"));
    keys.find(|key| KeyRef::new(key).star(stars) == StarId(0)).expect("a key")
}

fn keys_of(response: &Value) -> Vec<&str> {
    response["notices"].as_array().expect("notices").iter().filter_map(|event| event["key"].as_str()).collect()
}

#[test]
fn only_admins_manage_a_feed_and_only_its_consumer_reads_it() {
    let server = Server::start(1, "auto", "");
    let addr = &server.ports[0].addr;
    let mut admin = server.log_in(addr, &server.cluster.new_key("admin", &["--admin"]));
    let mut consumer = server.log_in(addr, &server.cluster.new_key("consumer", &["--read", "f/public/"]));
    let mut other = server.log_in(addr, &server.cluster.new_key("other", &["--write", ""]));
    let create = json!({"type": "CREATE_FEED", "star": 0, "feed": "f", "prefix": "f/", "consumer": "consumer"});
    let delete = json!({"type": "DELETE_FEED", "star": 0, "feed": "f"});
    let read = json!({"type": "WATCH", "feed": "f", "stars": [0], "wait_ms": 0});
    let list = json!({"type": "LIST_FEEDS", "star": 0});
    admin.ok(&create);
    let secret = key_in_first_shard(&server, "f/secret/");
    let public = key_in_first_shard(&server, "f/public/");
    admin.ok(&set(&secret, "v"));
    admin.ok(&set(&public, "v"));
    let all = admin.ok(&read);
    assert_eq!(keys_of(&all), [&secret, &public]);
    let acknowledge = json!({"type": "ACK_FEED", "star": 0, "feed": "f", "cursor": all["next"]});
    for codec in CODECS {
        for request in [&create, &delete] {
            assert_eq!(outcome(&consumer.ask(codec, request)), "FORBIDDEN", "{request}");
        }
        for request in [&create, &delete, &read, &acknowledge] {
            assert_eq!(outcome(&other.ask(codec, request)), "FORBIDDEN", "{request}");
        }
        assert_eq!(other.ask(codec, &list)["feeds"], json!([]));
        assert_eq!(consumer.ask(codec, &list)["feeds"][0]["pending"], 2);
        assert_eq!(keys_of(&consumer.ask(codec, &read)), [&public]);
    }

    // The server replaces the caller that a client names.
    let feed = FeedName { name: "f".into(), caller: Some("consumer".into()) };
    let forged = Request::from(ObjectRequest::ListFeeds { star: StarId(0), caller: feed.caller.clone() });
    assert_eq!(other.exchange(&compact(FrameKind::Request, 1, &forged))["feeds"], json!([]));
    let cursor: Cursor = all["next"].as_str().expect("a cursor").parse().expect("a valid cursor");
    let action = FeedAction::Acknowledge { cluster: cursor.cluster(), position: cursor.positions()[0] };
    let forged = Request::from(ObjectRequest::Feed { star: StarId(0), feed: feed.clone(), action });
    assert_eq!(outcome(&other.exchange(&compact(FrameKind::Request, 1, &forged))), "FORBIDDEN");
    let forged = Local::Watch(Box::new(WatchRequest {
        feed: Some(feed),
        stars: vec![StarId(0)],
        limit: 9,
        ..WatchRequest::default()
    }));
    assert_eq!(outcome(&other.exchange(&compact(FrameKind::Local, 1, &forged))), "FORBIDDEN");

    consumer.ok(&acknowledge);
    assert_eq!(admin.ok(&list)["feeds"][0]["pending"], 0);
    admin.ok(&delete);
    assert_eq!(outcome(&consumer.ask(Codec::Json, &read)), "NOT_FOUND");
}

#[test]
fn a_key_sees_changes_only_of_the_system_keys_that_it_may_list() {
    let server = Server::start(1, "auto", "");
    let addr = &server.ports[0].addr;
    let mut admin = server.log_in(addr, &server.cluster.new_key("admin", &["--admin"]));
    let mut reader = server.log_in(addr, &server.cluster.new_key("reader", &["--read", ""]));
    let mut narrow = server.log_in(addr, &server.cluster.new_key("narrow", &["--read", "bucket/"]));
    let watch = json!({"type": "WATCH", "prefix": SYSTEM_PREFIX, "wait_ms": 0});
    assert_eq!(outcome(&narrow.ask(Codec::Json, &watch)), "FORBIDDEN");
    let watch = json!({"type": "WATCH", "prefix": SYSTEM_PREFIX, "wait_ms": 0, "after": reader.ok(&watch)["next"]});
    admin.ok(&json!({"type": "CREATE_FEED", "star": 0, "feed": "f", "prefix": SYSTEM_PREFIX, "consumer": "narrow"}));
    let record = key_in_first_shard(&server, &format!("{SYSTEM_PREFIX}bucket/#record"));
    let secret = key_in_first_shard(&server, SECRET_PREFIX);
    admin.ok(&set(&record, "v"));
    admin.ok(&set(&secret, "v"));
    assert_eq!(keys_of(&admin.ok(&watch)), [&record, &secret]);
    assert_eq!(keys_of(&reader.ok(&watch)), [&record]);
    let read = json!({"type": "WATCH", "feed": "f", "stars": [0], "wait_ms": 0});
    assert_eq!(keys_of(&admin.ok(&read)), [&record, &secret]);
    assert_eq!(narrow.ok(&read)["notices"], json!([]));
}

#[test]
fn a_pause_needs_a_right_to_read() {
    let server = Server::start(1, "auto", "");
    let request = Request::from(ObjectRequest::EndOfShard { star: StarId(0), pause: PauseAction::Begin });
    for (name, right, expected) in [("reader", "--read", "OK"), ("adder", "--add", "FORBIDDEN")] {
        let mut client = server.log_in(&server.ports[0].addr, &server.cluster.new_key(name, &[right, "a/"]));
        assert_eq!(outcome(&client.exchange(&compact(FrameKind::Request, 1, &request))), expected);
    }
}
