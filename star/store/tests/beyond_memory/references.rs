//! Tests of values that the write-ahead log only references: lent blocks, the files that must stay, and the replay of a reference.

use std::fs;

use star_core::{
    Key, Version,
    store::{Encoding, REFERENCED_BYTES_MIN, StoredEncoding, ValueFault, prelude::*},
};

use crate::beyond_memory::server::{Server, Settings, Stopped, value};

const BYTES: usize = 2 * REFERENCED_BYTES_MIN;

#[test]
fn a_block_is_not_reused_before_its_value_is_written() {
    let mut server = Server::new();
    let key = Key::new("key");
    let log_and_discard = |version: u64| {
        let place = server.store.place_value(&key, Encoding::Raw, &value("key", version, BYTES)).unwrap();
        let reference = server.store.log_placed(place).expect("a reference");
        server.store.discard(place);
        (version, reference)
    };
    let references: Vec<_> = (1..=40).map(log_and_discard).collect();
    for (version, reference) in references {
        let mut read = Err(ValueFault::Damaged);
        server.idle_until("the value is written", |server| {
            read = server.store.read_reference(&key, StoredEncoding::Raw, &reference);
            read.is_ok()
        });
        assert!(read == Ok(value("key", version, BYTES)));
    }
    server.idle_until("the blocks are free", |server| server.store.usage().used_bytes == 0);
}

#[test]
fn referenced_values_survive_restarts_while_overwritten_ones_are_removed() {
    let mut server = Stopped::new(Settings { commit_lag: 3, ..Settings::default() }).start();
    for round in 1..=4 {
        for number in 0..100 {
            // Half of the keys are written only once, so compaction must move their values.
            if round == 1 || number % 2 == 0 {
                assert!(server.try_set(&format!("key-{number}"), round, BYTES));
                server.end_turn();
            }
        }
        server = server.stop().start();
        assert!(server.read_all() > 0);
    }
    server.idle_until("the garbage is removed", |server| server.disk_bytes() < 160 * BYTES as u64);
    server.stop().start().read_all();
}

#[test]
fn a_missing_file_costs_only_its_values_and_keeps_its_number() {
    let mut server = Server::new();
    assert!(server.try_set("first", 1, BYTES));
    let mut server = server.stop().start();
    assert!(server.try_set("lost", 1, BYTES));
    let stopped = server.stop();
    let newest = stopped.files("values-").pop().expect("a file");
    fs::remove_file(&newest).unwrap();
    let mut server = stopped.start();
    assert_eq!(server.try_read("lost"), Err(ValueFault::Damaged));
    assert!(server.store.repair_value(&Key::new("lost"), Version(1), &value("lost", 1, BYTES)));
    server.idle_until("the value is written again", |server| server.state.files("values-").len() == 2);
    assert!(!newest.exists());
    server.read_all();
}

#[test]
fn a_value_that_compaction_has_moved_is_found_after_its_snapshot_is_lost() {
    let mut server = Server::new();
    for number in 0..100 {
        assert!(server.try_set(&format!("key-{number}"), 1, BYTES));
        server.end_turn();
    }
    server.idle_until("the values are written", |server| server.state.files("values-").len() > 10);
    let first = server.state.files("values-").remove(0);
    // Every file but the first keeps two values, so the first is the emptiest.
    let is_kept = |number: &usize| *number == 0 || (*number > 8 && number.is_multiple_of(3));
    (0..100).filter(|number| !is_kept(number)).for_each(|number| server.delete(&format!("key-{number}")));
    server.idle_until("the first file is removed", |_| !first.exists());
    let stopped = server.stop();
    stopped.files("star-").iter().for_each(|snapshot| fs::remove_file(snapshot).unwrap());
    let mut server = stopped.start();
    server.idle_until("the search ends", |server| server.store.damaged_keys(None, 1).is_empty());
    server.read_all();
}
