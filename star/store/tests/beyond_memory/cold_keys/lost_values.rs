//! Tests that the values of lost files are counted exactly, although only few of their keys fit into memory.

use std::{collections::BTreeSet, fs, time::Duration};

use star_core::{
    Key, Version,
    store::{ValueFault, prelude::*},
};
use star_journal::Journal;

use super::{KEYS, few_entries, name, start};
use crate::beyond_memory::{
    damage::usage,
    server::{NEVER, Server, value},
};

const BYTES: usize = 1_100;

/// Twice an eighth of the entries.
const MARKS_MAX: usize = 256;

/// Returns a server that has lost all value files, and whose log has no values.
fn without_value_files(is_running: bool, idle_after: Duration) -> Server {
    let mut server = start(few_entries());
    server.write_all(1, BYTES);
    // These displace the large values from memory.
    (KEYS..KEYS + 1_024).for_each(|number| server.write(&name(number), 1, 100));
    server.flush_all();
    let mut server = start(server.stop());
    let remove = |files: Vec<_>| files.into_iter().for_each(|path| fs::remove_file(path).unwrap());
    if is_running {
        remove(server.state.files("values-"));
        return server;
    }
    server.flush_all();
    let mut stopped = server.stop();
    stopped.settings.idle_after = idle_after;
    remove(stopped.files("values-"));
    start(stopped)
}

/// Returns the number of objects that are damaged, or that the server has repaired from its own log.
fn affected(server: &Server) -> u64 {
    usage(server).damaged_values + usage(server).repairs
}

fn follow_the_count(is_running: bool) {
    let mut server = without_value_files(is_running, NEVER);
    let mut left = KEYS;
    server.idle_until("all are counted", |server| {
        assert!(affected(server) <= left);
        affected(server) == left
    });
    for number in (0..KEYS).step_by(101) {
        let key = name(number);
        server.fetch(&key, true);
        server.idle_until("it is loaded", |server| {
            server.store.missing_bytes(&Key::new(&*key), true) == 0
                || server.store.value_fault(&Key::new(&*key)).is_some()
        });
        if number % 2 == 0 && server.store.value_fault(&Key::new(&*key)) == Some(ValueFault::Damaged) {
            server.write(&key, 2, 100);
            left -= 1;
        }
        assert_eq!(affected(&server), left, "{key}");
    }
    server.idle_until("all are repaired", |server| {
        let keys = server.store.damaged_keys(None, MARKS_MAX);
        for key in &keys {
            if server.store.accepts_repairs() {
                server.store.repair_value(key, Version(1), &value(key.as_str(), 1, BYTES));
            }
        }
        assert!(affected(server) <= left + 1);
        usage(server).damaged_values == 0
    });
    assert_eq!(usage(&server).repairs, left);
}

#[test]
fn the_count_follows_reads_writes_and_repairs_after_a_start() {
    follow_the_count(false);
}

#[test]
fn the_count_follows_reads_writes_and_repairs_after_a_loss_while_it_runs() {
    follow_the_count(true);
}

#[test]
fn keys_that_change_during_the_count_are_not_counted() {
    let mut server = without_value_files(false, NEVER);
    let repairs_before = usage(&server).repairs;
    for number in (0..KEYS).step_by(4) {
        server.write(&name(number), 2, 100);
    }
    let left = KEYS - KEYS / 4;
    let mut marks = 0;
    server.idle_until("all are counted", |server| {
        marks = server.store.damaged_keys(None, usize::MAX).len();
        usage(server).damaged_values == left
    });
    assert!(marks <= MARKS_MAX && usage(&server).repairs == repairs_before, "{marks}");
}

#[test]
fn the_journal_is_intact_once_the_last_lost_value_is_replaced() {
    let mut server = without_value_files(false, NEVER);
    server.idle_until("all are counted", |server| affected(server) == KEYS);
    let last = KEYS / 2;
    (0..KEYS).filter(|number| *number != last).for_each(|number| server.write(&name(number), 2, 100));
    server.flush_all();
    server.write(&name(last), 2, 100);
    server.idle_until("no damage is left", |server| usage(server).damaged_values + usage(server).damaged_files == 0);
    let stopped = server.stop();
    let (_, damage) = Journal::open_to_read(&stopped.journal_path(), &[]).unwrap();
    assert!(damage.is_empty(), "{damage:?}");
}

#[test]
fn values_without_a_copy_do_not_keep_the_others_from_their_repair() {
    let mut server = without_value_files(false, Duration::from_millis(20));
    let mut offered = BTreeSet::new();
    server.idle_until("each is offered for a repair", |server| {
        let keys = server.store.damaged_keys(None, usize::MAX);
        assert!(keys.len() <= MARKS_MAX && affected(server) <= KEYS);
        offered.extend(keys);
        offered.len() as u64 + usage(server).repairs >= KEYS
    });
    server.idle_until("all are still counted", |server| affected(server) == KEYS);
    let first = Key::new(name(0));
    server.idle_until("an earlier one is offered again", |server| {
        server.store.damaged_keys(None, usize::MAX).contains(&first)
    });
}

#[test]
fn corrupt_values_stay_counted_when_their_keys_leave_memory() {
    let mut server = start(few_entries());
    server.write_all(1, BYTES);
    server.flush_all();
    let mut stopped = server.stop();
    for path in stopped.files("values-") {
        fs::write(&path, vec![0; fs::metadata(&path).unwrap().len() as usize]).unwrap();
    }
    stopped.settings.scrub_rate = 1 << 30;
    let mut server = start(stopped);
    server.idle_until("all are found", |server| {
        assert!(affected(server) <= KEYS);
        affected(server) == KEYS
    });
    assert!(usage(&server).damaged_values > 1_024, "they do not fit into memory");
}
