//! Tests that real servers write large values once, to the value log: after writes, catch-up and overwrites, and with damaged files.

use std::{fs, ops::Range, path::PathBuf};

use bytes::Bytes;
use star::BlockingClient;
use star_test_support::{Cluster, Place, Signal, wait_until};

use crate::{client::client_options, locate::damage_value};

const VALUE_BYTES: usize = 1 << 20;

fn value(number: usize, round: usize) -> Bytes {
    let mut value = format!("<#{number} {round}#>").into_bytes();
    value.resize(VALUE_BYTES, b'a' + number as u8 % 26);
    value.into()
}

fn connect(addrs: &[String]) -> BlockingClient {
    BlockingClient::connect(addrs, client_options()).expect("a server answers")
}

fn write(place: &Place, numbers: Range<usize>, round: usize) {
    let client = connect(&place.addrs);
    for number in numbers {
        client.set_many(&[(format!("key-{number}").as_str(), value(number, round))]).expect("it is written");
    }
}

/// Waits until one server returns these values. It must never return others.
fn check(place: &Place, server: usize, numbers: Range<usize>, round: usize) {
    for number in numbers {
        wait_until("the server returns the value", || {
            let key = format!("key-{number}");
            let got = place.run(&["get", &key, "--connect", &place.addrs[server], "--output", "got"]);
            let is_read = got.code == Some(0);
            assert!(!is_read || fs::read(place.path().join("got")).expect("a file") == value(number, round), "{key}");
            is_read
        });
    }
}

fn journal(place: &Place, server: &str) -> String {
    format!("{}/.star/journal/test/{server}", place.path().display())
}

fn files(place: &Place, server: &str, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(journal(place, server)).expect("a journal").flatten();
    entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix)).map(|entry| entry.path()).collect()
}

fn bytes(place: &Place, server: &str, prefix: &str) -> usize {
    files(place, server, prefix).iter().flat_map(fs::metadata).map(|file| file.len() as usize).sum()
}

/// Damages a value in a server's value files.
fn damage(place: &Place, server: &str, number: usize) {
    assert_eq!(damage_value(journal(place, server), "values-", &format!("key-{number}")), 1, "one file has the value");
}

#[test]
fn written_and_copied_values_are_on_disk_once_and_survive_a_kill() {
    const COUNT: usize = 72;
    let place = Place::new(3);
    let mut running = Cluster::serve(&place);
    write(&place, 0..COUNT / 2, 0);
    running.kill("c");
    write(&place, COUNT / 2..COUNT, 0);
    running.start("c", &[]);
    wait_until("c has copied what it lacked", || {
        let status = place.run(&["status", "--json"]).json();
        let is_up = status["servers"].as_array().is_some_and(|all| all.iter().all(|server| server["state"] == "up"));
        is_up && bytes(&place, "c", "values-") >= COUNT * VALUE_BYTES
    });
    drop(running);
    for server in ["a", "b", "c"] {
        let written = ["values-", "log-", "star-"].map(|prefix| bytes(&place, server, prefix));
        assert!(written.iter().sum::<usize>() < COUNT * VALUE_BYTES * 115 / 100, "{server}: {written:?}");
        assert!(
            place.run(&["store", "verify", "--json", &journal(&place, server)]).expect(0).json()["objects"] == COUNT
        );
    }
    let _running = Cluster::serve(&place);
    check(&place, 2, 0..COUNT, 0);
}

#[test]
fn overwritten_values_leave_the_disk_although_the_log_stays_short() {
    let place = Place::new(1);
    let serve = || {
        Cluster::serve_with(&place, |_, command| {
            command.env("TEST_STAR_SEGMENT_BYTES", "4194304");
        })
    };
    let running = serve();
    write(&place, 4..6, 0);
    (0..16).for_each(|round| write(&place, 0..4, round));
    wait_until("most garbage is removed", || bytes(&place, "a", "values-") < 28 * VALUE_BYTES);
    drop(running);
    let _running = serve();
    check(&place, 0, 0..4, 15);
    check(&place, 0, 4..6, 0);
}

#[test]
fn damaged_and_missing_values_that_only_the_log_references_come_from_other_journals() {
    let place = Place::new(3);
    let mut running = Cluster::serve(&place);
    write(&place, 0..6, 0);
    // The batch of this write records that the others are committed.
    place.run(&["set", "small", "value"]).expect(0);
    running.stop_in_turn(Signal::KILL);
    damage(&place, "a", 1);
    damage(&place, "b", 2);
    files(&place, "c", "values-").iter().for_each(|path| fs::remove_file(path).expect("a file"));

    let [a, b, c] = ["a", "b", "c"].map(|server| journal(&place, server));
    let verified = place.run(&["store", "verify", "--json", &a]).expect(1).json();
    assert_eq!(verified["damaged_values"], serde_json::json!(["key-1"]), "{verified}");
    place.run(&["store", "dump", &a]).expect(1);
    let salvaged = place.run(&["store", "salvage", "--json", &a, &c, "saved.bak"]).expect(1).json();
    assert_eq!(salvaged["unreadable_keys"], serde_json::json!(["key-1"]), "{salvaged}");
    let new = Place::new(1);
    let _new_server = Cluster::serve(&new);
    new.run(&["restore", &c, &a, &b]).expect(0);
    check(&new, 0, 0..6, 0);

    let _running = Cluster::serve(&place);
    (0..3).for_each(|server| check(&place, server, 0..6, 0));
}
