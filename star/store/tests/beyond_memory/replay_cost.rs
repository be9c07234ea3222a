//! Tests that a replay and a burst of writes sweep the store in proportion to their bytes, and that a discarded replay leaves no files.

use std::{collections::BTreeMap, error::Error, path::Path};

use star_core::{Key, store::prelude::*};
use star_journal::{Journal, JournalOptions};
use star_objstore::{MappedStore, Options, Reader};

use crate::{
    beyond_memory::server::{Server, Settings, Stopped},
    common::{self, mix},
};

const PAGE_BYTES: u64 = 64 << 10;

/// Writes `count` values without ending a turn, as a replay or a large part of a catch-up does. Returns their bytes.
fn write_burst(store: &mut MappedStore, count: u64, length_of: impl Fn(u64) -> usize) -> Result<u64, &'static str> {
    let value = vec![7; 8_000];
    (0..count).try_fold(0, |bytes, number| {
        let length = length_of(number);
        let is_set = common::set(store, &Key::new(format!("photos/{number:040}").as_str()), 1, &value[..length]);
        is_set.then_some(bytes + length as u64).ok_or("the store refuses a value")
    })
}

fn open_journal(directory: &Path) -> Journal {
    Journal::open(JournalOptions::new(directory.join("journal"))).unwrap()
}

#[test]
fn a_replay_of_several_stores_of_values_needs_one_attempt() {
    let mixed = |number| [100, 1_100, 2_000, 4_000][mix(number) as usize % 4] + mix(!number) as usize % 200;
    let lengths: [&dyn Fn(u64) -> usize; 4] = [&|_| 1_100, &|_| 2_000, &|_| 4_000, &mixed];
    for length_of in lengths {
        let directory = tempfile::tempdir().unwrap();
        let options = common::options(&directory.path().join("store"), 4 << 20);
        let mut attempts = 0;
        let (bytes, swept) = MappedStore::rebuild(&options, &open_journal(directory.path()), |mut store| {
            attempts += 1;
            let bytes = write_burst(&mut store, 8_000, length_of)?;
            Ok::<_, Box<dyn Error>>((bytes, store.swept_pages()))
        })
        .unwrap();
        assert_eq!(attempts, 1);
        assert!(swept > 0 && swept < 3 * bytes / PAGE_BYTES, "{swept} pages for {bytes} bytes");
    }
}

#[test]
fn a_running_store_takes_a_burst_of_several_times_its_size() {
    let mut server = Stopped::new(Settings { capacity_bytes: 4 << 20, ..Settings::default() }).start();
    for number in 0..8_000 {
        // A refusal may only mean that the disk is slow.
        let key = format!("photos/{number:040}");
        if !server.try_set(&key, 1, 2_000) {
            server.idle_until("the value is accepted", |server| server.try_set(&key, 1, 2_000));
        }
    }
    assert!(server.store.swept_pages() < 3 * 8_000 * 2_000 / PAGE_BYTES, "{}", server.store.swept_pages());
    let keys: Vec<String> = server.state.known.keys().step_by(7).cloned().collect();
    assert!(keys.iter().filter(|key| server.read(key)).count() > 500);
}

#[test]
fn refused_writes_do_not_each_sweep_the_store() {
    const PAGES: u64 = 1024;
    let mut server = Stopped::new(Settings { capacity_bytes: PAGES * PAGE_BYTES, ..Settings::default() }).start();
    let reader = Reader::open(server.store.path()).unwrap();
    let keys: Vec<Key> = (0..7).map(|number| Key::new(format!("held-{number}").as_str())).collect();
    let value = vec![1; 8 << 20];
    assert!(keys.iter().all(|key| common::set(&mut server.store, key, 1, &value)));
    let held: Vec<_> = keys.iter().map(|key| reader.get_ref(key).unwrap().unwrap()).collect();
    let large = vec![2; 10 << 20];
    let set_large = |server: &mut Server| common::set(&mut server.store, &Key::new("large"), 1, &large);
    assert!((0..50).all(|_| !set_large(&mut server)));
    assert!(server.store.swept_pages() <= 4 * PAGES + 50 * 256, "{}", server.store.swept_pages());
    drop(held);
    server.idle_until("the values are evicted", set_large);
}

/// Returns the value files in the journal's directory with their lengths.
fn value_files(stopped: &Stopped) -> BTreeMap<u32, u64> {
    open_journal(stopped.directory.path()).values().lengths()
}

#[test]
fn a_discarded_replay_removes_its_own_value_files_and_no_others() {
    let mut server = Server::new();
    assert!(server.try_set("referenced", 1, 100_000));
    let stopped = server.stop();
    let before = value_files(&stopped);
    assert!(!before.is_empty());
    let journal = open_journal(stopped.directory.path());
    let options =
        Options { entries_max: Some(1_024), ..common::options(&stopped.directory.path().join("store"), 1 << 20) };
    let mut attempts = 0;
    let result = MappedStore::rebuild(&options, &journal, |mut store| -> Result<(), Box<dyn Error>> {
        attempts += 1;
        assert_eq!(journal.values().lengths(), before);
        let written = write_burst(&mut store, 3_000, |_| 2_000);
        assert_ne!(journal.values().lengths(), before);
        written?;
        Err("the last attempt fails for another reason".into())
    });
    assert!(result.is_err() && attempts > 1);
    drop(journal);
    assert_eq!(value_files(&stopped), before);
    stopped.start().read_all();
}

#[test]
fn a_store_that_is_far_too_small_costs_a_few_replays() {
    const COUNT: u64 = 12_000;
    let directory = tempfile::tempdir().unwrap();
    let options = Options { entries_max: Some(COUNT * 2), ..common::options(&directory.path().join("store"), 1 << 20) };
    let mut written = 0;
    MappedStore::rebuild(&options, &open_journal(directory.path()), |mut store| {
        let result = write_burst(&mut store, COUNT, |_| 900);
        written += store.usage().objects;
        assert_eq!(store.swept_pages(), 0, "nothing can be evicted");
        Ok::<_, Box<dyn Error>>(result?)
    })
    .unwrap();
    assert!((COUNT + 1..5 * COUNT).contains(&written), "{written}");
}
