//! Tests that every write to real servers has a modification time, and that all replicas keep the same one.

use std::{collections::BTreeMap, fs};

use bytes::Bytes;
use serde_json::json;
use star::{BlockingClient, Condition, Options, Transport, WriteOptions};
use star_core::{Clock, KeyRef};
use star_test_support::{Cluster, Place, Signal, Wire, wait_until};

use crate::client::client_options;

/// The time of each key.
type Times = BTreeMap<String, Option<u64>>;

const TOLERANCE_MS: u64 = 600_000;

fn connect(addrs: &[String]) -> BlockingClient {
    BlockingClient::connect(addrs, client_options()).expect("a server answers")
}

/// Returns the times of the keys below `t/` at one server, once it serves them. Its listing and both transports must agree.
fn times_at(addr: &str) -> Times {
    let read = || {
        let connect = |transport| {
            BlockingClient::connect(&[addr.to_owned()], Options { transport, ..Options::one_server() }).ok()
        };
        let clients = [connect(Transport::Tcp)?, connect(Transport::Shm)?];
        let mut times = Times::new();
        for entry in clients[0].scan("t/", "", None, 1000).ok()?.entries {
            for client in &clients {
                assert_eq!(client.stat(&entry.key).ok()?, entry.object, "{}", entry.key);
            }
            times.insert(entry.key, entry.object?.modified_ms);
        }
        Some(times)
    };
    let mut times = None;
    wait_until("the server serves all keys", || {
        times = read();
        times.is_some()
    });
    times.unwrap_or_default()
}

/// Returns the times that all servers report.
fn agreed_times(place: &Place) -> Times {
    let times = times_at(&place.addrs[0]);
    for addr in &place.addrs[1..] {
        assert_eq!(times_at(addr), times, "{addr}");
    }
    times
}

/// Writes keys with this prefix in every way and in every class of sizes. Returns them in the order of their writes.
fn write_in_all_ways(place: &Place, addrs: &[String], prefix: &str) -> Vec<String> {
    let mut keys = Vec::new();
    let mut next_key = || {
        let key = format!("{prefix}{}", keys.len());
        keys.push(key.clone());
        key
    };
    let client = connect(addrs);
    for bytes in [0, 100, 2000, 5000, 100_000] {
        client.set(&next_key(), vec![1; bytes]).expect("a write");
    }
    client.compare_and_set(&next_key(), Condition::IfAbsent, "value").expect("a write");
    client.set_many(&[(next_key().as_str(), Bytes::from("value"))]).expect("a write");
    client.put(&next_key(), "value", WriteOptions::default(), Condition::Always).expect("a write");
    let mut room = client.create(&next_key(), 100_000).expect("a room");
    room.fill(2);
    client.seal(room).expect("a write");
    for addr in addrs {
        let request = json!({"type": "SET", "key": next_key(), "value": [1], "request_id": format!("{prefix}{addr}")});
        wait_until("the server accepts the write", || Wire::connect(addr).ask(&request)["status"] == "OK");
    }
    fs::write(place.path().join("file"), "value").expect("a file");
    place.run(&["set", &next_key(), "@file"]).expect(0);
    keys
}

#[track_caller]
fn assert_recent(times: &Times, keys: &[String]) {
    for key in keys {
        assert!(times[key].is_some_and(|time| time.abs_diff(Clock.unix_ms()) < TOLERANCE_MS), "{key}: {times:?}");
    }
}

#[test]
fn times_survive_catch_up_replay_snapshots_eviction_and_a_restore() {
    let place =
        Place::new(3).with_cluster("stars = 1").with_capacity("4 MiB").with("[limits]\nvalue_bytes_max = \"1 MiB\"");
    let small_files = |command: &mut std::process::Command| {
        command.env("TEST_STAR_SEGMENT_BYTES", "65536");
    };
    let mut running = Cluster::serve_with(&place, |_, command| small_files(command));
    let mut keys = write_in_all_ways(&place, &place.addrs, "t/first-");
    let first = agreed_times(&place);
    assert!(keys.iter().map(|key| first[key]).is_sorted(), "later writes have no earlier times: {first:?}");

    running.kill("c");
    keys.extend(write_in_all_ways(&place, &place.addrs[..2], "t/missed-"));
    running.start_with("c", small_files);
    let times = agreed_times(&place);
    assert_recent(&times, &keys);
    assert!(first.iter().all(|(key, time)| times[key] == *time));

    running.stop_all(Signal::KILL);
    let mut running = Cluster::serve_with(&place, |_, command| small_files(command));
    assert_eq!(agreed_times(&place), times, "after a replay");

    let client = connect(&place.addrs);
    for number in 0..200 {
        wait_until("the write is accepted", || client.set(&format!("filler-{number}"), vec![3; 30_000]).is_ok());
    }
    let has_snapshot = |name: &String| place.path().join(format!(".star/journal/test/{name}/star-0")).exists();
    wait_until("each server has a snapshot", || place.names.iter().all(has_snapshot));
    assert_eq!(agreed_times(&place), times, "after eviction");
    running.stop_all(Signal::KILL);
    let _running = Cluster::serve(&place);
    for key in &keys {
        wait_until("the value is in memory", || connect(&place.addrs).get(key).is_ok());
    }
    assert_eq!(agreed_times(&place), times, "after loading snapshots");

    let backup = place.path().join("all.bak").display().to_string();
    place.run(&["backup", &backup]).expect(0);
    let empty = Place::new(1);
    let _empty_server = Cluster::serve(&empty);
    empty.run(&["restore", &backup]).expect(0);
    assert_eq!(agreed_times(&empty), times, "after a restore");
    let store = star_objstore::Reader::open(empty.stores().join("test/a")).expect("the server's store");
    // The fast path reads only plain values.
    wait_until("the restored value is plain", || store.try_get(KeyRef::new("t/first-1"), |_| Some(())).is_some());
}

#[test]
fn times_survive_in_stores_without_journals() {
    let place = Place::new(3).without_journals();
    let mut running = Cluster::serve(&place);
    let keys = write_in_all_ways(&place, &place.addrs, "t/");
    let times = agreed_times(&place);
    assert_recent(&times, &keys);
    running.stop_in_turn(Signal::KILL);
    let dumped = place.run(&["store", "dump", "stores/test/a", "--json", "--prefix", "t/2"]).expect(0).json();
    assert_eq!(dumped["modified_ms"].as_u64(), times["t/2"]);
    let _running = Cluster::serve(&place);
    assert_eq!(agreed_times(&place), times);
}

#[test]
fn sync_finds_a_set_of_the_same_size_without_reading_values() {
    let place = Place::new(1);
    let _running = Cluster::serve(&place);
    let sync = || place.run(&["sync", "star://t", "out", "--json"]).expect(0).json()["copied"].take();
    for value in ["one", "two"] {
        place.run(&["put", "t/k", value]).expect(0);
        assert_eq!((sync(), sync()), (json!(1), json!(0)));
        let file = place.path().join("out/k");
        assert_eq!(fs::read_to_string(&file).expect("a file"), value);
        let info = connect(&place.addrs).stat("t/k").expect("a read").expect("an object");
        assert_eq!(fs::metadata(file).and_then(|found| found.modified()).ok(), info.modified());
    }
}

#[test]
#[cfg(debug_assertions)]
fn the_planted_bug_omits_the_time_of_a_set() {
    let place = Place::new(1);
    let _running = Cluster::serve_with(&place, |_, command| {
        command.env("STAR_PLANTED_BUG", "set-without-time");
    });
    let client = connect(&place.addrs);
    client.set("t/set", "value").expect("a write");
    client.put("t/put", "value", WriteOptions::default(), Condition::Always).expect("a write");
    let times = agreed_times(&place);
    assert!(times["t/set"].is_none() && times["t/put"].is_some(), "{times:?}");
}
