//! Tests of a store that has several times more keys than fit into its memory.

mod damage;
mod deletes;
mod lost_values;

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
};

use star_core::{
    Key, StarId,
    storage::KeyIndexStatus,
    store::{Availability, KeyIndex, KeyScan, ValueFault, prelude::*},
};
use star_journal::{Journal, JournalOptions};
use star_test_support::wait_until;

use crate::{
    beyond_memory::server::{Server, Settings, Stopped, VALUE_BYTES},
    common::{STARS, mix},
};

const KEYS: u64 = 4_000;

fn few_entries() -> Stopped {
    Stopped::new(Settings { entries_max: Some(1_024), ..Settings::default() })
}

fn start(stopped: Stopped) -> Server {
    let mut server = stopped.start();
    server.store.enable_key_index();
    server
}

fn name(number: u64) -> String {
    format!("key-{number:05}")
}

impl Server {
    fn index(&self) -> KeyIndexStatus {
        self.store.storage().unwrap().key_index
    }

    fn fetch(&mut self, key: &str, by_client: bool) -> Availability {
        let mut availability = Availability::Pending;
        self.idle_until("a key arrives", |server| {
            availability = server.store.fetch_key(&Key::new(key), by_client);
            availability != Availability::Pending
        });
        availability
    }

    /// Writes as a server does: it waits for the key, and for a flush if memory is full.
    fn write(&mut self, key: &str, version: u64, bytes: usize) {
        self.idle_until("a flush frees memory", |server| {
            server.store.fetch_key(&Key::new(key), false) != Availability::Pending
                && server.try_set(key, version, bytes)
        });
    }

    fn write_all(&mut self, version: u64, bytes: usize) {
        for number in 0..KEYS {
            self.write(&name(number), version, bytes);
        }
    }

    fn delete_all_but(&mut self, count: u64) {
        for key in (count..KEYS).map(name) {
            self.fetch(&key, false);
            self.delete(&key);
        }
    }

    fn flush_all(&mut self) {
        for star in (0..STARS).map(StarId) {
            self.store.request_snapshot(star);
            self.idle_until("a flush", |server| server.store.has_requested_snapshot(star));
        }
    }

    fn check_key(&mut self, key: &str, by_client: bool) {
        self.idle_until("a value arrives", |server| {
            let name = Key::new(key);
            server.store.fetch_key(&name, by_client) == Availability::Ready
                && server.store.missing_bytes(&name, by_client) == 0
        });
        self.read(key);
    }

    fn check_page(&mut self, star: StarId, after: &str) {
        let scan = KeyScan::of_star(star, "key-", Some(after), 40);
        self.idle_until("a scan ends", |server| server.store.fetch_scan(&scan) == Availability::Ready);
        let mut page = Vec::new();
        self.store.list(star, "key-", Some(after), &mut |key| {
            page.push(key.to_owned());
            page.len() < scan.limit
        });
        let later = self.state.known.keys().filter(|key| key.as_str() > after);
        let expected = later.filter(|key| Key::new(key.as_str()).star(STARS) == star).take(scan.limit);
        assert_eq!(page.iter().collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    }

    /// Does random writes, deletes, reads and lists. One value in twenty goes to the value log.
    fn churn(&mut self, steps: std::ops::Range<u64>) {
        for step in steps {
            let pick = |salt: u64, count: u64| mix(step * 8 + salt) % count;
            // Half of the steps use few keys, so that these change while they are being read or written to the index.
            let key = name(pick(0, if pick(1, 2) == 0 { KEYS } else { 50 }));
            match pick(2, 20) {
                0 => self.write(&key, step, VALUE_BYTES),
                1..=8 => self.write(&key, step, pick(3, 300) as usize),
                9..=11 => {
                    self.fetch(&key, false);
                    self.delete(&key);
                }
                12 => self.check_page(StarId(pick(3, STARS.into()) as u16), &key),
                _ => self.check_key(&key, pick(3, 2) == 0),
            }
            if pick(4, 16) == 0 {
                self.end_turn();
            }
        }
    }
}

#[test]
fn random_operations_match_a_model_across_restarts() {
    let few_bytes = Stopped::new(Settings { capacity_bytes: 1 << 20, ..Settings::default() });
    for stopped in [few_entries(), few_bytes] {
        let mut server = start(stopped);
        server.write_all(1, 250);
        for round in 0..3 {
            server.churn(2 + round * 3_000..2 + (round + 1) * 3_000);
            let index = server.index();
            assert!(index.cold_keys > KEYS / 4, "{index:?}");
            assert_eq!(index.cold_keys + index.resident_keys, server.state.known.len() as u64);
            assert_eq!(server.store.usage().objects, server.state.known.len() as u64);
            server = start(server.stop());
            server.read_all();
        }
    }
}

#[test]
fn fetched_keys_and_scans_need_no_blocking_read() {
    let mut server = start(few_entries());
    server.write_all(1, 100);
    let before = server.index().blocking_reads;
    (0..KEYS + 100).step_by(7).for_each(|number| server.check_key(&name(number), true));
    (0..KEYS).step_by(500).for_each(|number| server.check_page(StarId(0), &name(number)));
    assert_eq!((before, server.index().blocking_reads), (0, 0));
}

#[test]
fn a_full_store_that_may_not_use_an_index_refuses_keys_and_creates_none() {
    let mut server = few_entries().start();
    let refused = (0..KEYS).filter(|number| {
        server.end_turn();
        !server.try_set(&name(*number), 1, 100)
    });
    assert!(refused.count() > 2_500);
    assert_eq!(index_directories(&server.stop()), Vec::<PathBuf>::new());
}

#[test]
fn keys_with_large_values_leave_a_store_that_has_memory_but_no_entries() {
    let mut server = start(Stopped::new(Settings { entries_max: Some(256), ..Settings::default() }));
    (0..600).for_each(|number| server.write(&name(number), 1, 2_000));
    (0..600).for_each(|number| server.check_key(&name(number), true));
}

#[test]
fn the_index_is_removed_once_all_keys_fit_again() {
    let mut server = start(few_entries());
    server.write_all(1, 100);
    server.delete_all_but(200);
    server.idle_until("the index is removed", |server| index_directories(&server.state).is_empty());
    assert_eq!(server.index().resident_keys, 200);
    let stopped = server.stop();
    assert!(Journal::open_to_read(&stopped.journal_path(), &[]).unwrap().0.indexes().next().is_none());
    stopped.start().read_all();
}

#[test]
fn values_of_cold_keys_survive_the_compaction_of_their_files() {
    let mut server = start(few_entries());
    let large = |number: u64| format!("key-large-{number}");
    (0..600).for_each(|number| server.write(&large(number), 1, VALUE_BYTES));
    server.write_all(1, 100);
    let files = server.state.files("values-");
    for key in (0..600).filter(|number| number % 10 != 0).map(large) {
        server.fetch(&key, false);
        server.delete(&key);
    }
    let mut version = 1;
    while files[0].exists() {
        version += 1;
        assert!(version < 20, "the first value file is never compacted");
        (0..100).for_each(|number| server.write(&name(number), version, VALUE_BYTES));
        server.flush_all();
    }
    server.write_all(version + 1, 100);
    start(server.stop()).read_all();
}

#[test]
fn the_scrubber_finds_the_damaged_value_of_a_cold_key() {
    let mut stopped = few_entries();
    stopped.settings.scrub_rate = 1 << 30;
    let mut server = start(stopped);
    server.write("key-large", 1, VALUE_BYTES);
    server.write_all(1, 100);
    server.flush_all();
    let stopped = server.stop();
    flip_bit(&stopped.files("values-")[0], VALUE_BYTES as u64 / 2);
    let mut server = start(stopped);
    server.idle_until("a pass", |server| server.store.journal_usage().unwrap().scrub_passes > 1);
    assert_eq!(server.store.damaged_keys(None, 9), [Key::new("key-large")]);
}

#[test]
fn a_read_that_needs_memory_fails_while_no_flush_frees_any() {
    let mut server = start(few_entries());
    server.write("large", 1, VALUE_BYTES);
    server.write_all(1, 100);
    server.flush_all();
    // No turn ends, so no flush begins or ends.
    let mut changed = 0;
    // Soon after a sweep in vain, a write gives up early. The read may then still find an unchanged key to evict.
    wait_until("the read is refused", || {
        changed += (changed..KEYS).take_while(|number| server.try_set(&name(KEYS + number), 1, 100)).count() as u64;
        assert!(changed < KEYS);
        matches!(server.try_read("large"), Err(ValueFault::Inaccessible(_)))
    });
    server.flush_all();
    server.check_key("large", true);
}

fn index_directories(stopped: &Stopped) -> Vec<PathBuf> {
    let paths = files_in(&stopped.journal_path()).into_iter();
    paths.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("index-")).collect()
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn flip_bit(path: &Path, offset: u64) {
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

/// Returns a stopped server whose log has nothing to replay.
fn with_flushes() -> Stopped {
    let mut server = start(few_entries());
    server.write_all(1, 100);
    server.flush_all();
    stop_without_unused_tables(server)
}

/// Stops a server. A stop may interrupt a compaction, whose tables only a start removes.
fn stop_without_unused_tables(server: Server) -> Stopped {
    let stopped = server.stop();
    drop(Journal::open(JournalOptions::new(stopped.journal_path())).unwrap());
    stopped
}

#[test]
fn an_index_that_returns_after_a_power_cut_is_ignored_and_removed() {
    let stopped = with_flushes();
    let saved = stopped.directory.path().join("saved");
    fs::create_dir(&saved).unwrap();
    let copy = |from: &[PathBuf], to: &Path| {
        assert!(Command::new("cp").arg("-r").args(from).arg(to).status().unwrap().success());
    };
    copy(&index_directories(&stopped), &saved);
    let mut server = start(stopped);
    server.delete_all_but(200);
    server.idle_until("the index is removed", |server| index_directories(&server.state).is_empty());
    let stopped = server.stop();
    copy(&files_in(&saved), &stopped.journal_path());

    let mut server = start(stopped);
    assert_eq!(server.store.usage().objects, 200);
    server.read_all();
    server.flush_all();
    server.idle_until("the index is removed again", |server| index_directories(&server.state).is_empty());
}

#[test]
fn a_repair_that_never_ends_leaves_the_snapshot_as_it_was() {
    let mut server = start(few_entries());
    (0..600).for_each(|number| server.write(&name(number), 1, VALUE_BYTES));
    (600..KEYS).for_each(|number| server.write(&name(number), 1, 100));
    server.flush_all();
    (0..STARS).for_each(|star| server.store.suspend_snapshots(StarId(star)));
    // A copy from another server is not in the log.
    for key in (0..KEYS).map(|number| Key::new(name(number))) {
        server.idle_until("a flush frees memory", |server| {
            server.store.fetch_key(&key, false) == Availability::Ready
                && crate::common::set(&mut server.store, &key, 2, b"copied")
        });
    }
    start(server.stop()).read_all();
}

#[test]
fn a_reader_does_not_take_a_cold_key_for_absent() {
    let mut server = start(few_entries());
    server.write_all(1, 100);
    let reader = star_objstore::Reader::open(server.state.directory.path().join("store")).unwrap();
    let results: Vec<_> = (0..KEYS).map(|number| reader.get_ref(&Key::new(name(number)))).collect();
    let hits = results.iter().filter(|result| matches!(result, Ok(Some(_)))).count();
    assert_eq!(hits as u64, server.index().resident_keys);
    assert!(!results.iter().any(|result| matches!(result, Ok(None))));
}
