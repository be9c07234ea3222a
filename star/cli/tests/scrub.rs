//! Tests `star scrub` with real servers.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
};

use bytes::Bytes;
use serde_json::{Value, json};
use star::BlockingClient;
use star_test_support::{Cluster, Place, Signal, Wire, wait_until};

use crate::{client::connect, keys::cluster::KeysCluster};

const BATCH: usize = 1000;

fn write(client: &BlockingClient, numbers: impl Iterator<Item = usize>) {
    let keys: Vec<String> = numbers.map(|number| format!("key {number}")).collect();
    let objects: Vec<(&str, Bytes)> = keys.iter().map(|key| (key.as_str(), Bytes::from_static(b"value"))).collect();
    wait_until("the objects are written", || client.set_many(&objects).is_ok());
}

/// Returns whether the server itself has the key `dropped`: `OK` or `NOT_FOUND`.
fn dropped_key_at(addr: &str) -> Value {
    let mut status = Value::Null;
    wait_until("the server serves the key", || {
        let response = Wire::ask_once(addr, &json!({"type": "GET", "key": "dropped"}));
        status = response.map_or_else(|| json!("ERROR"), |response| response["status"].clone());
        status != "ERROR"
    });
    status
}

fn repair_a_dropped_object_among(objects: usize, capacity: &str) {
    let place = Place::new(3).with_capacity(capacity);
    let mut servers = Cluster::serve(&place);
    let client = connect(&place);
    servers.stop("c", Signal::TERM);
    (0..objects).step_by(BATCH).for_each(|first| write(&client, first..first + BATCH));
    place.run(&["set", "dropped", "value"]).expect(0);
    servers.start_with("c", |command| _ = command.env("STAR_PLANTED_BUG", "catch-up-drops-object"));
    servers.wait_until_up();
    place.run(&["status", "--check", "--wait", "2m"]).expect(0);
    assert_eq!(dropped_key_at(&place.addrs[2]), "NOT_FOUND");

    let is_over = AtomicBool::new(false);
    let scrub = thread::scope(|scope| {
        scope.spawn(|| {
            for first in (0..objects).step_by(100).cycle().take_while(|_| !is_over.load(Relaxed)) {
                write(&client, first..first + 100);
            }
        });
        let scrub = place.run(&["scrub"]);
        is_over.store(true, Relaxed);
        scrub
    });
    let text = scrub.expect(0).stdout;
    let start = "c differed from the majority, and has copied 1 shard again.\nAll replicas are equal: ";
    assert!(text.starts_with(start) && text.ends_with(" objects in 8 shards.\n"), "{text}");
    assert_eq!(dropped_key_at(&place.addrs[2]), "OK");

    let again = place.run(&["scrub", "--json"]).expect(0).json();
    assert_eq!((&again["status"], &again["differences"], &again["repaired"]), (&json!("OK"), &json!(0), &json!({})));
    assert!(again["objects"].as_u64() > Some(objects as u64), "{again}");
    place.run(&["status", "--check", "--wait", "2m"]).expect(0);
}

#[test]
fn a_dropped_object_is_found_and_repaired_under_writes() {
    repair_a_dropped_object_among(20_000, "64 MiB");
}

#[test]
fn one_server_has_nothing_to_compare() {
    let place = Place::new(1);
    let stopped = place.run(&["scrub"]).expect(1);
    assert!(stopped.stderr.contains("cannot compare the replicas: no server answers"), "{stopped:#?}");
    let _server = Cluster::serve(&place);
    let text = place.run(&["scrub"]).expect(0).stdout;
    assert!(text.starts_with("There is nothing to compare in ") && !text.contains("equal"), "{text}");
}

#[test]
fn a_scrub_needs_an_admin_key_and_the_status_needs_no_right() {
    let cluster = KeysCluster::closed(3, "");
    let reader = cluster.add_key("reader", &["--read", "img/"]);
    let admin = cluster.add_key("admin", &["--admin"]);
    let status = cluster.run_as(Some(&reader), &["status", "--check", "--wait", "2m", "--details"]).expect(0).stdout;
    assert!(status.starts_with("All is well: 3 servers are up") && status.contains("epoch"), "{status}");

    let refused = cluster.run_as(Some(&reader), &["scrub"]).expect(1);
    assert!(refused.stderr.contains("may not compare replicas, which needs an admin key"), "{refused:#?}");
    let text = cluster.run_as(Some(&admin), &["scrub"]).expect(0).stdout;
    assert!(text.starts_with("All replicas are equal"), "{text}");
    let details = cluster.run(&["status", "--details"]).expect(0).stdout;
    assert!(details.contains("last comparison of the serving replicas: "), "{details}");
}

mod soak {
    use super::*;

    #[test]
    fn a_dropped_object_is_found_among_a_million_objects() {
        repair_a_dropped_object_among(1_000_000, "512 MiB");
    }
}
