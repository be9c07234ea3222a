//! Tests that deletes reach the key index, and that long scans delay neither single keys nor themselves.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use star_core::Clock;
use star_journal::{IndexJob, IndexResult, RemovedKeys};
use star_test_support::wait_until;

use super::*;

impl Server {
    fn pending_deletes(&self) -> u64 {
        self.index().compaction.unwrap().pending_deletes
    }
}

#[test]
fn a_server_that_is_never_idle_gets_the_space_of_deletes_back() {
    let mut stopped = few_entries();
    // Neither the log's length nor the memory asks for a flush.
    stopped.settings.slack_bytes = 64 << 20;
    let mut server = start(stopped);
    server.write_all(1, 500);
    server.flush_all();
    let before = server.index().bytes;
    for key in (0..KEYS).filter(|number| mix(*number).is_multiple_of(2)).map(name) {
        server.delete(&key);
    }
    let mut version = 1;
    server.idle_until("the space returns", |server| {
        version += 1;
        server.try_set("busy", version, 1);
        server.index().bytes < before * 6 / 10 && server.pending_deletes() == 0
    });
    start(server.stop()).read_all();
}

#[test]
fn a_requested_compaction_includes_the_deletes_that_are_only_in_memory() {
    let mut server = start(few_entries());
    server.write_all(1, 900);
    server.flush_all();
    let before = server.index().bytes;
    (0..KEYS).step_by(200).for_each(|number| server.delete(&name(number)));
    server.store.key_index_compaction_request().store(7, Relaxed);
    server.idle_until("the compaction ends", |server| server.index().compaction.unwrap().finished_request == 7);
    assert_eq!(server.pending_deletes() + server.index().compaction.unwrap().reclaimable_bytes, 0);
    assert!(server.index().bytes <= before - KEYS / 200 * 900);
    server.read_all();
}

#[test]
fn a_scan_ends_although_flushes_are_faster() {
    let mut server = start(few_entries());
    server.write_all(1, 100);
    server.flush_all();
    let star = StarId(0);
    let scan = KeyScan::of_star(star, "key-", None, 40);
    let mut keys = (0..KEYS).map(name).filter(|key| Key::new(key.as_str()).star(STARS) == star);
    for round in 0..4 {
        server.delete(&keys.next().unwrap());
        if server.store.fetch_scan(&scan) == Availability::Ready {
            assert!(round > 1, "the first result is outdated");
            return server.check_page(star, "");
        }
        // A whole flush passes before the result is taken.
        server.store.request_snapshot(star);
        let mut durable_since = None;
        wait_until("a flush", || {
            server.end_turn_without_reads();
            let is_held = round > 0
                && server.store.has_requested_snapshot(star)
                && Clock.now().since(*durable_since.get_or_insert(Clock.now())) > Duration::from_millis(500);
            server.pending_deletes() == 0 || is_held
        });
        wait_until("the scan's result", || !server.store.take_fetched().is_empty());
    }
    panic!("the scan starts again at each flush");
}

#[test]
fn scans_that_do_not_end_leave_threads_for_single_keys() {
    let stopped = with_flushes();
    let journal = Journal::open(JournalOptions::new(stopped.journal_path())).unwrap();
    let tree = Arc::clone(journal.indexes().next().unwrap().0);
    let engine = journal.start(STARS, vec![BTreeSet::new(); STARS.into()], drop).unwrap();
    let reader = engine.index_reader();
    let removed = RemovedKeys::default();
    // Each scan waits for this at its first key.
    let blocked = removed.lock();
    for limit in 1..=10 {
        let scan = KeyScan::of_star(tree.star(), "", None, limit);
        reader.submit(0, IndexJob::Scan(scan, vec![(Arc::clone(&tree), Arc::clone(&removed))]));
    }
    reader.submit(0, IndexJob::Get(tree, Key::new(name(0))));
    wait_until("the key is read", || matches!(reader.take_results()[..], [(_, IndexResult::Key(..))]));
    drop(blocked);
    let mut scans = 0;
    wait_until("the scans end", || {
        scans += reader.take_results().len();
        scans == 10
    });
}
