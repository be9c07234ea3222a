//! Lists, scans and watches show only what a key may read.

use std::time::Duration;

use serde_json::{Value, json};
use star::{BlockingClient, ErrorCode, Event};
use star_test_support::wait_until;

use crate::keys::{
    connection::{CODECS, Codec, Connection, outcome, set},
    server::Server,
};

/// Overlapping prefixes, and one that ends inside a name.
const RIGHTS: [&str; 10] = ["--read", "b/", "--read", "b/c/", "--write", "d/e/", "--read", "d/g", "--read", "k/none/"];
/// Unreadable keys lie before, between and after the readable ones.
const READABLE: [&str; 8] = ["b/1", "b/2", "b/c/1", "b/c/2", "d/e/1", "d/e/f/1", "d/g/1", "d/gh"];
const UNREADABLE: [&str; 10] = ["a/1", "b", "b0", "c/1", "d/1", "d/e", "d/f/1", "d/h/1", "k/1", "z"];

/// Returns the entries of a complete listing.
fn expected(prefix: &str, delimiter: &str) -> Vec<String> {
    let entry = |key: &str| match key[prefix.len()..].find(delimiter).filter(|_| !delimiter.is_empty()) {
        Some(at) => key[..prefix.len() + at + delimiter.len()].to_owned(),
        None => key.to_owned(),
    };
    let mut entries: Vec<_> = READABLE.into_iter().filter(|key| key.starts_with(prefix)).map(entry).collect();
    entries.dedup();
    entries
}

/// Collects pages. `page` gets the last entry so far, and returns the next entries and whether more may follow.
fn all_pages(limit: u32, mut page: impl FnMut(Option<&str>) -> (Vec<String>, bool)) -> Vec<String> {
    let mut all = Vec::<String>::new();
    for _ in 0..100 {
        let (entries, more) = page(all.last().map(String::as_str));
        assert!(entries.len() <= limit as usize, "{entries:?}");
        all.extend(entries);
        if !more {
            return all;
        }
    }
    panic!("the listing does not end: {all:?}");
}

/// Returns the keys and common prefixes of a response, in order.
fn entries(response: &Value) -> (Vec<String>, bool) {
    assert_eq!(outcome(response), "OK", "{response}");
    let all = ["keys", "objects", "prefixes"].into_iter().filter_map(|field| response[field].as_array()).flatten();
    let mut entries: Vec<_> =
        all.map(|entry| entry.get("key").unwrap_or(entry).as_str().expect("a key").to_owned()).collect();
    entries.sort();
    if let Some(next) = response["next"].as_str() {
        assert_eq!(entries.last().map(String::as_str), Some(next), "the position reveals no other key");
    }
    (entries, response["more"] == true)
}

fn check_client(client: &BlockingClient) {
    for prefix in ["", "b", "b/", "d/", "d/e", "k/"] {
        for limit in [1, 2, 3, 1000] {
            let keys = all_pages(limit, |after| {
                client.list(prefix, after, limit).map(|page| (page.keys, page.more)).expect("a list")
            });
            assert_eq!(keys, expected(prefix, ""), "{prefix:?} in pages of {limit}");
            for delimiter in ["", "/"] {
                let entries = all_pages(limit, |after| {
                    let page = client.scan(prefix, delimiter, after, limit).expect("a scan");
                    (page.entries.into_iter().map(|entry| entry.key).collect(), page.more)
                });
                assert_eq!(entries, expected(prefix, delimiter), "{prefix:?} by {delimiter:?} in pages of {limit}");
            }
        }
    }
    assert!(client.list("c/", None, 10).is_err_and(|error| error.has_code(ErrorCode::Forbidden)));
}

fn check_requests(connection: &mut Connection, codec: Codec) {
    for prefix in ["", "b", "b/", "d/", "d/e", "k/"] {
        for (kind, delimiter) in [("LIST", ""), ("SCAN", ""), ("SCAN", "/"), ("SCAN", "e/")] {
            let mut page = |after: Option<&str>, limit: u32| {
                let delimiter = (kind == "SCAN").then_some(delimiter);
                let request =
                    json!({"type": kind, "prefix": prefix, "delimiter": delimiter, "after": after, "limit": limit});
                entries(&connection.ask(codec, &request))
            };
            for limit in [1, 2, 3, 1000] {
                let all = all_pages(limit, |after| page(after, limit));
                assert_eq!(all, expected(prefix, delimiter), "{kind} {prefix:?} by {delimiter:?} in pages of {limit}");
            }
            // A position of the client's own choice reveals nothing either.
            for after in UNREADABLE.into_iter().filter(|_| delimiter.is_empty()) {
                let mut later = expected(prefix, "");
                later.retain(|key| key.as_str() > after);
                assert_eq!(page(Some(after), 1000).0, later, "{kind} {prefix:?} after {after:?}");
            }
        }
    }
}

#[test]
fn lists_and_scans_show_only_readable_keys() {
    // With two write threads, the client merges their pages.
    for writers in [1, 2] {
        let server = Server::start(writers, "auto", "");
        let key = server.cluster.new_key("some", &RIGHTS);
        let owner = server.cluster.client(Some(&server.cluster.add_key("owner", &["--write", ""])));
        for key in READABLE.into_iter().chain(UNREADABLE) {
            owner.set(key, "value").expect("a write");
        }
        check_client(&server.cluster.client(Some(&server.cluster.path().join("some.key"))));
        if let [port] = &server.ports[..] {
            CODECS.into_iter().for_each(|codec| check_requests(&mut server.log_in(&port.addr, &key), codec));
        }
    }
}

#[test]
fn watches_show_only_readable_keys_and_end_with_the_key() {
    const LAST: &str = "d/e/last";
    let server = Server::start(1, "auto", "");
    let addr = &server.ports[0].addr;
    let key = server.cluster.new_key("some", &RIGHTS);
    let client = server.cluster.client(Some(&server.cluster.path().join("some.key")));
    assert!(client.subscribe("c/").is_err_and(|error| error.has_code(ErrorCode::Forbidden)));
    let mut subscription = client.subscribe("").expect("a subscription");
    let mut owner = server.as_server(addr);
    let start = owner.ok(&json!({"type": "WATCH", "wait_ms": 1}))["next"].take();
    for key in UNREADABLE.into_iter().chain(READABLE) {
        owner.ok(&set(key, "value"));
    }
    owner.ok(&json!({"type": "DELETE", "key": "c/1"}));
    owner.ok(&set(LAST, "value"));
    // The changes of different shards have no common order.
    let sorted = |mut keys: Vec<String>| {
        keys.sort();
        keys
    };
    let visible = |prefix| sorted([expected(prefix, ""), vec![LAST.to_owned()]].concat());

    let mut position = Value::Null;
    for codec in CODECS {
        // Several readable parts, one, and a readable prefix.
        for (prefix, limit) in [("", 1000), ("", 1), ("d/", 2), ("d/e", 1000), ("d/e/", 1000)] {
            let mut connection = server.log_in(addr, &key);
            let mut seen = Vec::<String>::new();
            position = start.clone();
            wait_until("all changes are reported", || {
                let request =
                    json!({"type": "WATCH", "prefix": prefix, "after": position, "limit": limit, "wait_ms": 0});
                let mut response = connection.ask(codec, &request);
                let notices = response["notices"].as_array().expect("notices");
                seen.extend(notices.iter().map(|notice| notice["key"].as_str().expect("a key").to_owned()));
                std::mem::replace(&mut position, response["next"].take()) == position
            });
            assert_eq!(sorted(seen), visible(prefix), "{prefix:?} in {codec:?}");
        }
    }
    let mut seen = Vec::new();
    while seen.len() < visible("").len() {
        match client.next(&mut subscription, Duration::from_mins(1)).expect("a change") {
            Some(Event::Changed(notice)) => seen.push(notice.key.to_string()),
            other => panic!("{other:?} after {seen:?}"),
        }
    }
    assert_eq!(sorted(seen), visible(""));
    assert_eq!(subscription.try_next(), None);

    let waiting = CODECS.map(|codec| {
        let mut connection = server.log_in(addr, &key);
        connection.send(&codec.encode(&json!({"type": "WATCH", "after": position, "wait_ms": 10_000})));
        connection
    });
    server.cluster.keys(&["revoke", "some"]);
    owner.ok(&set("b/after", "value"));
    let [json, compact] = waiting.map(|mut connection| connection.errors());
    assert_eq!(json, ["UNAUTHENTICATED"]);
    // A client with compact frames learns the reason when it connects again.
    assert!(compact.iter().all(|code| code == "UNAUTHENTICATED"), "{compact:?}");
    let error = client.next(&mut subscription, Duration::from_mins(1)).expect_err("the subscription ends");
    assert!(error.has_code(ErrorCode::Unauthenticated), "{error}");
}
