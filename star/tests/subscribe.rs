//! Notices of what changes in a server's store.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use star::{Event, Options, StarClient, StarCluster, Subscription};
use star_core::{
    Clock, Time, Version,
    message::{Condition, Notice},
    network::ClientOptions,
};
use star_test_support::{block_on, time_limit};

use crate::long_lease;

/// More changes than a server remembers.
const MANY: usize = 17;

async fn client(addrs: &[String]) -> StarClient {
    let network = ClientOptions { request_timeout: time_limit(), ..ClientOptions::default() };
    let options = Options { network, give_up_after: time_limit(), ..Options::default() };
    StarClient::connect(addrs, options).await.expect("the cluster answers")
}

fn addrs(cluster: &StarCluster) -> Vec<String> {
    cluster.servers().map(|server| server.addr().to_owned()).collect()
}

#[allow(clippy::disallowed_methods, reason = "a thread of the test, while others work")]
fn pause(time: Duration) {
    std::thread::sleep(time);
}

async fn next(subscription: &mut Subscription) -> Event {
    tokio::time::timeout(time_limit(), subscription.next()).await.expect("something happens").expect("an answer")
}

fn changed(key: &str, version: u64, value_bytes: Option<u64>) -> Event {
    Event::Changed(Notice { key: key.into(), version: Version(version), value_bytes })
}

#[test]
fn each_change_is_told_once_and_in_order() {
    block_on(async {
        let cluster = long_lease::cluster(3).await;
        let client = client(&addrs(&cluster)).await;
        client.set("a/before", "seen by nobody").await.expect("a write");
        // Of that server, too: it may apply a write a moment after its origin has.
        let end = Clock.now() + time_limit();
        let capacity = || async { client.capacity().await.expect("an answer").objects };
        while capacity().await == 0 {
            assert!(Clock.now() < end, "the server does not apply the write");
        }
        let mut some = client.subscribe("a/").await.expect("an answer");
        let mut all = client.subscribe("").await.expect("an answer");
        for (key, value) in [("a/1", "one"), ("b/1", "other"), ("a/1", "longer")] {
            client.set(key, value).await.expect("a write");
        }
        client.delete("a/1", Condition::Always).await.expect("an answer");
        let mut room = client.create("a/room", 70_000).await.expect("there is room");
        room.fill(1);
        room.seal().await.expect("it is sealed");
        let a = |version, bytes| changed("a/1", version, bytes);
        for wanted in [a(1, Some(3)), a(2, Some(6)), a(2, None), changed("a/room", 1, Some(70_000))] {
            assert_eq!(next(&mut some).await, wanted);
        }
        let mut keys = Vec::new();
        for _ in 0..5 {
            let Event::Changed(notice) = next(&mut all).await else { panic!("nothing was missed") };
            keys.push(notice.key);
        }
        keys.sort_unstable();
        assert_eq!(keys, ["a/1", "a/1", "a/1", "a/room", "b/1"]);
    });
}

#[test]
fn who_is_slow_misses_some_and_goes_on() {
    block_on(async {
        let cluster = long_lease::cluster(1).await;
        let client = client(&addrs(&cluster)).await;
        let mut slow = client.subscribe("").await.expect("an answer");
        let keys: Vec<String> = (0..1024).map(|number| format!("key-{number}")).collect();
        let objects: Vec<(&str, Bytes)> = keys.iter().map(|key| (key.as_str(), Bytes::from_static(b"v"))).collect();
        for _ in 0..MANY {
            client.set_many(&objects).await.expect("writes");
        }
        client.set("last", "v").await.expect("a write");
        assert_eq!(next(&mut slow).await, Event::Missed);
        let mut told = 0;
        while next(&mut slow).await != changed("last", 1, Some(1)) {
            told += 1;
        }
        assert!((16_000..MANY * 1024).contains(&told), "{told}");
        client.set("more", "v").await.expect("a write");
        assert_eq!(next(&mut slow).await, changed("more", 1, Some(1)), "no more was missed");
    });
}

#[test]
fn a_subscription_goes_on_at_another_server() {
    block_on(async {
        let mut cluster = long_lease::cluster(3).await;
        let client = client(&addrs(&cluster)).await;
        let mut subscription = client.subscribe("k").await.expect("an answer");
        client.set("k", "one").await.expect("a write");
        assert_eq!(next(&mut subscription).await, changed("k", 1, Some(3)));
        // The server that rooms are at is the one that is watched: that of the mapped store that this client reads.
        let room = client.create("room", 1 << 20).await.expect("there is room");
        let mut watched = None;
        for server in cluster.servers() {
            let one = StarClient::connect(&[server.addr().to_owned()], Options::one_server()).await.expect("an answer");
            if one.capacity().await.expect("an answer").room_bytes > 0 {
                watched = Some(server.name().to_owned());
            }
        }
        drop(room);
        assert!(cluster.stop_server(&watched.expect("a server has the room")));
        let writer = async {
            // Whether it began to listen before a write, only a notice tells.
            loop {
                client.set("k", "again").await.expect("a write");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let told = tokio::select! {
            told = async { (next(&mut subscription).await, next(&mut subscription).await) } => told,
            () = writer => unreachable!("it writes for good"),
        };
        assert!(matches!(told, (Event::Missed, Event::Changed(Notice { value_bytes: Some(5), .. }))), "{told:?}");
        assert!(client.get("k").await.expect("a read").is_some());
    });
}

/// Writes keys of its own until it is told to stop, in a thread and with a client of its own; each with when its write began.
fn write_all_the_time(addrs: Vec<String>, is_over: Arc<AtomicBool>) -> std::thread::JoinHandle<Vec<(String, Time)>> {
    std::thread::spawn(move || {
        block_on(async {
            let client = client(&addrs).await;
            let mut written = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                let (key, began) = (format!("all/{}", written.len()), Clock.now());
                client.set(&key, "v").await.expect("a write");
                written.push((key, began));
            }
            written
        })
    })
}

/// Returns the keys that have an event.
fn changed_keys(events: &[(Event, Time)]) -> BTreeSet<&str> {
    let keys = events.iter().filter_map(|(event, _)| match event {
        Event::Changed(notice) => Some(notice.key.as_str()),
        Event::Missed => None,
    });
    keys.collect()
}

/// Returns the writes that have no event, and that began after the last [`Event::Missed`].
fn unreported<'a>(written: &'a [(String, Time)], events: &[(Event, Time)]) -> Vec<&'a (String, Time)> {
    let keys = changed_keys(events);
    let last_gap = events.iter().rev().find(|(event, _)| *event == Event::Missed).map_or(Time::ZERO, |(_, at)| *at);
    written.iter().filter(|(key, began)| !keys.contains(key.as_str()) && *began > last_gap).collect()
}

/// Collects events with their arrival times, until `written` is set and the subscription is idle.
///
/// While a write is still unreported it waits for a minute, because a loaded machine can delay events.
async fn hear(mut subscription: Subscription, written: &OnceLock<Vec<(String, Time)>>) -> Vec<(Event, Time)> {
    let (mut heard, mut deadline) = (Vec::new(), None);
    loop {
        match tokio::time::timeout(Duration::from_secs(6), subscription.next()).await {
            Ok(event) => heard.push((event.expect("an answer"), Clock.now())),
            Err(_) => {
                let Some(written) = written.get() else { continue };
                let deadline = *deadline.get_or_insert_with(|| Clock.now() + Duration::from_mins(1));
                if unreported(written, &heard).is_empty() || Clock.now() >= deadline {
                    return heard;
                }
            }
        }
    }
}

#[test]
fn no_change_is_missed_in_silence_while_servers_come_and_go() {
    let mut cluster = block_on(long_lease::spread_cluster(5, 3));
    let addrs = addrs(&cluster);
    let is_over = Arc::new(AtomicBool::new(false));
    let written = Arc::new(OnceLock::new());
    let (ready, is_ready) = std::sync::mpsc::channel();
    let listener = std::thread::spawn({
        let (addrs, written) = (addrs.clone(), Arc::clone(&written));
        move || {
            block_on(async {
                let subscription = client(&addrs).await.subscribe("all/").await.expect("an answer");
                ready.send(()).expect("the test waits");
                hear(subscription, &written).await
            })
        }
    });
    is_ready.recv().expect("it listens");
    let writer = write_all_the_time(addrs, Arc::clone(&is_over));
    pause(Duration::from_secs(1));
    for name in ["b", "d", "a"] {
        assert!(cluster.stop_server(name));
        pause(Duration::from_secs(1));
        block_on(cluster.start_again(name)).expect("it comes back");
    }
    is_over.store(true, Ordering::Relaxed);
    let written = written.get_or_init(|| writer.join().expect("it wrote"));
    let heard = listener.join().expect("it listened");
    let (told, silent) = (changed_keys(&heard), unreported(written, &heard));
    assert!(silent.is_empty(), "{} of {} changes were missed in silence: {silent:?}", silent.len(), written.len());
    assert!(told.len() * 2 > written.len(), "{} of {} changes were heard of", told.len(), written.len());
}
