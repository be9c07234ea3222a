//! Subscriptions, cursors, feeds and mirrors, at servers in the test's process.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use star::{
    BlockingClient, CasOutcome, ClientError, Condition, Cursor, ErrorCode, Event, FeedConfig, Mirror, Options,
    ServerOptions, StarClient, StarCluster, StarServer, Subscription,
};
use star_core::{
    Epoch, StarId,
    cluster::ServerInfo,
    message::{FeedAction, FeedName, ObjectRequest, ShardPosition},
    network::ClientOptions,
};
use star_test_support::{block_on, free_port, time_limit};

use crate::long_lease;

/// So many changes with keys of 1,000 bytes exceed the log of a [`SmallLog`] several times.
const FLOOD_KEYS: usize = 3000;

/// A server whose change log has 512 KiB.
struct SmallLog {
    server: StarServer,
    _directory: tempfile::TempDir,
}

impl SmallLog {
    fn start() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let mut config = long_lease::config();
        config.cluster.servers = vec![ServerInfo::new("a", format!("127.0.0.1:{}", free_port()))];
        config.store.directory = directory.path().join("store");
        config.store.capacity_bytes = 64 << 20;
        config.limits.value_bytes_max = 8 << 20;
        config.service.directory = directory.path().join("service");
        config.server.writers = 1;
        let mut options = ServerOptions::from_config(&config, "a").expect("options");
        options.node.change_log_bytes = (512 << 10) / usize::from(options.node.stars);
        options.node.recent_bytes_max = options.node.change_log_bytes;
        let listener = options.bind().expect("a free port");
        Self { server: StarServer::start_on(listener, options).expect("it starts"), _directory: directory }
    }

    fn addrs(&self) -> [String; 1] {
        [self.server.addr().to_owned()]
    }
}

async fn client(addrs: &[String]) -> StarClient {
    let network = ClientOptions { request_timeout: time_limit(), ..ClientOptions::default() };
    let options = Options { network, give_up_after: time_limit(), ..Options::default() };
    StarClient::connect(addrs, options).await.expect("the cluster answers")
}

fn addrs(cluster: &StarCluster) -> Vec<String> {
    cluster.servers().map(|server| server.addr().to_owned()).collect()
}

async fn next(subscription: &mut Subscription) -> Event {
    tokio::time::timeout(time_limit(), subscription.next()).await.expect("something happens").expect("an answer")
}

/// Returns the key, the version and the size of the next event, which must be a change.
async fn next_change(subscription: &mut Subscription) -> (String, u64, Option<u64>) {
    let Event::Changed(change) = next(subscription).await else { panic!("changes were missed") };
    (change.key.into(), change.version.0, change.value_bytes)
}

/// Returns the keys of the next events, which must be changes of different keys.
async fn next_keys(subscription: &mut Subscription, count: usize) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for _ in 0..count {
        let (key, ..) = next_change(subscription).await;
        assert!(keys.insert(key), "an event was repeated");
    }
    keys
}

async fn write_all(client: &StarClient, keys: impl Iterator<Item = String>) -> BTreeSet<String> {
    let keys: Vec<_> = keys.collect();
    for part in keys.chunks(50) {
        let objects: Vec<_> = part.iter().map(|key| (key.as_str(), Bytes::from_static(b"v"))).collect();
        client.set_many(&objects).await.expect("writes");
    }
    keys.into_iter().collect()
}

async fn write_some(client: &StarClient, prefix: &str) -> BTreeSet<String> {
    write_all(client, (0..40).map(|number| format!("{prefix}{number}"))).await
}

/// Writes more changes than the log holds, of 1,000 keys.
async fn flood(client: &StarClient, prefix: &str) {
    write_all(client, (0..FLOOD_KEYS).map(|number| format!("{prefix}{:01000}", number % 1000))).await;
}

#[track_caller]
fn assert_bad_request<T>(result: Result<T, ClientError>, text: &str) {
    let error = result.err().expect("a refusal");
    assert!(error.has_code(ErrorCode::BadRequest) && error.to_string().contains(text), "{error}");
}

#[test]
fn each_change_has_one_event_in_order() {
    block_on(async {
        let cluster = long_lease::cluster(3).await;
        let client = client(&addrs(&cluster)).await;
        client.set("a/before", "seen by nobody").await.expect("a write");
        // A server may apply a write just after its acknowledgement. A list waits for that.
        for addr in addrs(&cluster) {
            let options = Options { give_up_after: time_limit(), ..Options::one_server() };
            StarClient::connect(&[addr], options).await.expect("a client").list("", None, 9).await.expect("a list");
        }
        let mut some = client.subscribe("a/").await.expect("an answer");
        let mut all = client.subscribe("").await.expect("an answer");
        for (key, value) in [("a/1", "one"), ("b/1", "other"), ("a/1", "longer")] {
            client.set(key, value).await.expect("a write");
        }
        let Ok(Some(CasOutcome::Written(deleted))) = client.delete("a/1", Condition::Always).await else {
            panic!("no delete")
        };
        for (version, size) in [(1, Some(3)), (2, Some(6)), (deleted.0, None)] {
            assert_eq!(next_change(&mut some).await, ("a/1".to_owned(), version, size));
        }
        assert_eq!(deleted.0, 3);
        let mut room = client.create("a/room", 70_000).await.expect("there is room");
        room.fill(1);
        let sealed = room.seal().await.expect("it is sealed");
        assert_eq!(next_change(&mut some).await, ("a/room".to_owned(), sealed.0, Some(70_000)));
        let mut keys = Vec::new();
        for _ in 0..5 {
            keys.push(next_change(&mut all).await.0);
        }
        keys.sort_unstable();
        assert_eq!(keys, ["a/1", "a/1", "a/1", "a/room", "b/1"]);
    });
}

#[test]
fn the_cursor_after_each_event_continues_with_exactly_the_rest() {
    block_on(async {
        let cluster = long_lease::spread_cluster(3, 2).await;
        let client = client(&addrs(&cluster)).await;
        let mut old = write_some(&client, "k/old/").await;
        let (listing, mut cursor) = client.list_with_cursor("k/").await.expect("a listing");
        assert!(listing.entries.iter().map(|entry| &entry.key).eq(&old));
        let mut left = write_some(&client, "k/").await;
        while !left.is_empty() {
            let mut subscription = client.subscribe_after("k/", &cursor).await.expect("an answer");
            let (key, ..) = next_change(&mut subscription).await;
            // The watch may repeat the last changes of the listing.
            assert!(left.remove(&key) || old.remove(&key), "{key} was repeated");
            cursor = subscription.cursor().to_string().parse().expect("a cursor");
        }
    });
}

#[test]
fn only_the_subscriber_of_a_flooded_prefix_has_a_gap() {
    let server = SmallLog::start();
    block_on(async {
        let client = client(&server.addrs()).await;
        let mut quiet = client.subscribe("quiet/").await.expect("an answer");
        let mut slow = client.subscribe("busy/").await.expect("an answer");
        client.set("quiet/1", "v").await.expect("a write");
        flood(&client, "busy/").await;
        client.set("busy/last", "v").await.expect("a write");
        assert_eq!(next_change(&mut quiet).await.0, "quiet/1");

        let before_gap = slow.cursor();
        assert_eq!(next(&mut slow).await, Event::Missed);
        let mut after_gap = client.subscribe_after("busy/", &slow.cursor()).await.expect("an answer");
        for subscription in [&mut slow, &mut after_gap] {
            while next_change(subscription).await.0 != "busy/last" {}
        }
        let mut again = client.subscribe_after("busy/", &before_gap).await.expect("an answer");
        assert_eq!(again.cursor(), before_gap, "the cursor stays before a gap until that is returned");
        assert_eq!(next(&mut again).await, Event::Missed);
    });
}

#[test]
fn a_foreign_cursor_is_refused_and_one_of_another_history_has_one_gap() {
    block_on(async {
        let other_cluster = long_lease::cluster(1).await;
        let foreign = client(&addrs(&other_cluster)).await.cursor("").await.expect("a cursor");
        let cluster = long_lease::spread_cluster(3, 2).await;
        let client = client(&addrs(&cluster)).await;
        assert_bad_request(client.subscribe_after("", &foreign).await, "cluster");
        client.create_feed("f", FeedConfig::new("")).await.expect("a feed");
        assert_bad_request(client.acknowledge("f", &foreign).await, "cluster");

        let now = client.cursor("").await.expect("a cursor");
        let mut outdated = Cursor::new(now.cluster());
        for position in now.positions() {
            outdated.set(ShardPosition { history: Epoch(0), ..*position });
        }
        let mut subscription = client.subscribe_after("", &outdated).await.expect("an answer");
        assert_eq!(next(&mut subscription).await, Event::Missed);
        let written = write_some(&client, "k").await;
        assert_eq!(next_keys(&mut subscription, written.len()).await, written);
    });
}

/// Each server returns with an empty store, so it has only what it has copied from the others.
#[test]
fn no_change_is_missed_or_repeated_while_servers_come_and_go() {
    block_on(async {
        let mut cluster = long_lease::spread_cluster(5, 3).await;
        let client = client(&addrs(&cluster)).await;
        let mut current = client.subscribe("k/").await.expect("an answer");
        let mut slow = client.subscribe("k/").await.expect("an answer");
        let mut all = BTreeSet::new();
        for name in ["a", "b", "d"] {
            let mut written = write_some(&client, &format!("k/{name}/before/")).await;
            assert!(cluster.stop_server(name));
            written.extend(write_some(&client, &format!("k/{name}/during/")).await);
            assert_eq!(next_keys(&mut current, written.len()).await, written);
            cluster.start_again(name).await.expect("it comes back");
            all.extend(written);
        }
        assert_eq!(next_keys(&mut slow, all.len()).await, all);
    });
}

#[test]
fn a_feed_continues_after_what_was_acknowledged() {
    block_on(async {
        let cluster = long_lease::spread_cluster(3, 2).await;
        let client = client(&addrs(&cluster)).await;
        assert_bad_request(client.read_feed("f").await, "does not exist");
        assert_bad_request(client.create_feed("a b", FeedConfig::new("")).await, "name");
        assert_bad_request(client.subscribe("").await.expect("an answer").acknowledge().await, "only a feed");
        client.set("k/before", "v").await.expect("a write");
        client.create_feed("f", FeedConfig::new("k/")).await.expect("a feed");
        let written = write_some(&client, "k/").await;
        write_some(&client, "other/").await;

        let mut first = client.read_feed("f").await.expect("an answer");
        let mut done = next_keys(&mut first, 5).await;
        let early = first.cursor();
        done.extend(next_keys(&mut first, 10).await);
        first.acknowledge().await.expect("an answer");
        client.acknowledge("f", &early).await.expect("an earlier cursor changes nothing");
        next_keys(&mut first, 10).await;
        let feeds = client.feeds().await.expect("an answer");
        assert_eq!(feeds.iter().map(|feed| (&*feed.name, feed.pending)).collect::<Vec<_>>(), [("f", 25)]);
        let mut second = client.read_feed("f").await.expect("an answer");
        assert_eq!(next_keys(&mut second, 25).await, &written - &done);

        assert_eq!(client.delete_feed("f").await, Ok(true));
        assert_eq!(client.delete_feed("f").await, Ok(false));
        assert_eq!(client.feeds().await, Ok(Vec::new()));
        assert_bad_request(second.acknowledge().await, "does not exist");
        assert_bad_request(second.next().await, "does not exist");
    });
}

#[test]
fn repeating_a_creation_completes_a_feed() {
    block_on(async {
        let cluster = long_lease::spread_cluster(3, 2).await;
        let client = client(&addrs(&cluster)).await;
        let action = FeedAction::Create(FeedConfig::new("k/"));
        let in_one_shard = ObjectRequest::Feed { star: StarId(0), feed: FeedName::new("f"), action };
        client.call(in_one_shard.into()).await.expect("an answer");
        assert_bad_request(client.read_feed("f").await, "did not finish");
        client.create_feed("f", FeedConfig::new("k/")).await.expect("a feed");
        let written = write_some(&client, "k/").await;
        assert_eq!(next_keys(&mut client.read_feed("f").await.expect("an answer"), written.len()).await, written);
    });
}

#[test]
fn a_feed_outlasts_the_log_and_has_a_gap_only_beyond_its_limit() {
    let server = SmallLog::start();
    block_on(async {
        let client = client(&server.addrs()).await;
        client.create_feed("large", FeedConfig::new("k/")).await.expect("a feed");
        client.create_feed("small", FeedConfig { bytes_max: 1 << 20, ..FeedConfig::new("k/") }).await.expect("a feed");
        flood(&client, "k/").await;
        let mut large = client.read_feed("large").await.expect("an answer");
        let mut versions = std::collections::BTreeMap::new();
        for _ in 0..FLOOD_KEYS {
            let (key, version, _) = next_change(&mut large).await;
            assert!(versions.insert(key, version) < Some(version));
        }
        let mut small = client.read_feed("small").await.expect("an answer");
        assert_eq!(next(&mut small).await, Event::Missed);
        small.acknowledge().await.expect("an answer");
        next_change(&mut client.read_feed("small").await.expect("an answer")).await;
    });
}

async fn wait_for_keys(mirror: &mut Mirror, wanted: &BTreeSet<String>) {
    while !mirror.keys().iter().eq(wanted) {
        tokio::time::timeout(time_limit(), mirror.changed()).await.expect("the mirror changes");
    }
}

#[test]
fn a_mirror_follows_writes_and_deletes_across_a_failover() {
    block_on(async {
        let mut cluster = long_lease::cluster(3).await;
        let client = client(&addrs(&cluster)).await;
        let mut keys = write_all(&client, (0..600).map(|number| format!("m/{number}"))).await;
        client.set("other", "v").await.expect("a write");
        let mut mirror = client.mirror("m/").await.expect("a mirror");
        assert!(mirror.snapshot().keys().eq(&keys));
        assert!(cluster.stop_server("a"));
        client.delete("m/1", Condition::Always).await.expect("a delete");
        keys.remove("m/1");
        let large = Bytes::from(vec![7; 5 << 20]);
        client.put("m/large", large.clone(), star::WriteOptions::default(), Condition::Always).await.expect("a write");
        keys.insert("m/large".to_owned());
        wait_for_keys(&mut mirror, &keys).await;
        assert!(mirror.get("m/large").is_some_and(|object| *object.value == *large));
        assert_eq!(mirror.last_error(), None);
    });
}

/// The mirror's runtime stands still while another one floods the prefix.
#[test]
fn a_mirror_reloads_after_a_gap() {
    let server = SmallLog::start();
    let options = Options { give_up_after: time_limit(), ..Options::default() };
    let paused = BlockingClient::connect(&server.addrs(), options).expect("the cluster answers");
    paused.set("m/gone", "v").expect("a write");
    let mut mirror = paused.wait(paused.client().expect("a client").mirror("m/")).flatten().expect("a mirror");
    let keys = block_on(async {
        let client = client(&server.addrs()).await;
        client.delete("m/gone", Condition::Always).await.expect("a delete");
        client.set("m/early", "v").await.expect("a write");
        flood(&client, "m/").await;
        client.list_with_cursor("m/").await.expect("a listing").0.entries.into_iter().map(|entry| entry.key).collect()
    });
    paused.wait(wait_for_keys(&mut mirror, &keys)).expect("a runtime");
}

#[test]
fn a_shard_without_a_server_is_an_error_and_no_gap() {
    block_on(async {
        let mut cluster = long_lease::cluster(1).await;
        let mut subscription = loop {
            let options = Options { give_up_after: Duration::from_secs(1), ..Options::default() };
            if let Ok(client) = StarClient::connect(&addrs(&cluster), options).await
                && let Ok(subscription) = client.subscribe("").await
            {
                break subscription;
            }
        };
        assert!(cluster.stop_server("a"));
        for _ in 0..2 {
            assert!(subscription.next().await.is_err_and(|error| error.retry()));
        }
    });
}
