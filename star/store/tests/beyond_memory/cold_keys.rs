//! Tests of a store that has several times more keys than fit into its memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
    sync::{atomic::Ordering::Relaxed, mpsc},
};

use star_core::{
    Key, StarId, Version,
    storage::KeyIndexStatus,
    store::{Availability, KeyIndex, KeyScan, Store},
};
use star_objstore::journal::{Journal, JournalOptions, KeyRange};

use crate::{
    beyond_memory::server::{Server, Settings, Stopped, VALUE_BYTES},
    common::{STARS, mix},
};

const KEYS: u64 = 4_000;

fn few_entries() -> Stopped {
    Stopped::new(Settings { entries_max: Some(1_024), ..Settings::default() })
}

fn start(stopped: Stopped) -> Server {
    let server = stopped.start();
    server.store.key_index_switch().store(true, Relaxed);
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

    /// Writes as a server does: it waits for the key, and for a checkpoint if memory is full.
    fn write(&mut self, key: &str, version: u64, bytes: usize) {
        self.idle_until("a checkpoint frees memory", |server| {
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

    fn checkpoint_all(&mut self) {
        for star in (0..STARS).map(StarId) {
            self.store.request_snapshot(star);
            self.idle_until("a checkpoint", |server| server.store.has_requested_snapshot(star));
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
fn without_the_switch_a_full_store_refuses_keys_and_creates_no_index() {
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
    assert!(Journal::open_to_read(&stopped.journal_path()).unwrap().0.indexes().next().is_none());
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
        server.checkpoint_all();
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
    server.checkpoint_all();
    let stopped = server.stop();
    flip_bit(&stopped.files("values-")[0], VALUE_BYTES as u64 / 2);
    let mut server = start(stopped);
    server.idle_until("a pass", |server| server.store.journal_usage().unwrap().scrub_passes > 1);
    assert_eq!(server.store.damaged_keys(None, 9), [Key::new("key-large")]);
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
fn with_checkpoints() -> Stopped {
    let mut server = start(few_entries());
    server.write_all(1, 100);
    server.checkpoint_all();
    server.stop()
}

#[test]
fn a_damaged_table_reads_as_damage_and_never_as_absent() {
    let stopped = with_checkpoints();
    let tables = files_in(&index_directories(&stopped)[0].join("tables"));
    flip_bit(tables.iter().max_by_key(|table| table.metadata().unwrap().len()).unwrap(), 100);
    let mut server = start(stopped);
    let mut damaged = 0;
    for key in (0..KEYS).map(name) {
        if server.fetch(&key, true) == Availability::Damaged {
            damaged += 1;
        } else {
            server.read(&key);
        }
    }
    assert!((1..200).contains(&damaged), "{damaged} keys are unreadable");
    assert_eq!(server.index().damaged_stars.len(), 1);
}

#[test]
fn read_ahead_ends_with_the_replay_and_leaves_damage_to_it() {
    let stopped = with_checkpoints();
    for index in index_directories(&stopped) {
        let tables = files_in(&index.join("tables"));
        flip_bit(tables.iter().max_by_key(|table| table.metadata().unwrap().len()).unwrap(), 100);
    }
    let (journal, _) = Journal::open_to_read(&stopped.journal_path()).unwrap();
    let (sender, taken) = mpsc::channel();
    let endless = (0..KEYS).cycle().map(|number| Key::new(name(number))).map(|key| (key.star(STARS), key));
    let keys = endless.inspect(move |_| sender.send(()).unwrap());
    assert_eq!(journal.with_read_ahead(keys, || taken.iter().nth(2 * KEYS as usize)), Some(()));
    assert!(journal.indexes().all(|(tree, _)| tree.damaged_since().is_none()));
}

/// What a tool reads of the index of star 0.
struct Salvaged {
    versions: BTreeMap<Key, Version>,
    gaps: Vec<KeyRange>,
}

impl Salvaged {
    /// `None` if the tool cannot open the index. Checks that it has every object that a lookup finds.
    fn read(stopped: &Stopped) -> Option<Self> {
        let (journal, ..) = Journal::open_to_read(&stopped.journal_path()).unwrap();
        let (index, _) = journal.indexes().find(|(index, _)| index.star() == StarId(0))?;
        let mut versions = BTreeMap::new();
        let gaps = index.salvage(&KeyRange::new("", None), |key, record| _ = versions.insert(key, record.version()));
        for key in (0..KEYS).map(name) {
            if let Ok(found) = index.get(&key) {
                assert_eq!(versions.get(&Key::new(&key)).copied(), found.map(|record| record.version()), "{key}");
            }
        }
        Some(Self { versions, gaps: gaps.unwrap() })
    }

    /// Counts the keys that differ from those of the intact index. Checks that each is in a gap.
    fn count_losses(&self, intact: &Self) -> usize {
        let keys: BTreeSet<&Key> = self.versions.keys().chain(intact.versions.keys()).collect();
        let lost: Vec<_> = keys.into_iter().filter(|key| self.versions.get(key) != intact.versions.get(key)).collect();
        for key in &lost {
            assert!(self.gaps.iter().any(|gap| gap.contains(key.as_str().as_bytes())), "{key} is lost silently");
        }
        lost.len()
    }
}

/// Returns a stopped server whose tables overlap, and have replaced and deleted each other's keys. Also returns those of star 0.
fn with_overlapping_tables() -> (Stopped, Vec<PathBuf>) {
    let mut server = start(few_entries());
    server.write_all(1, 100);
    // The compactor merges a few checkpoints at a time, so one of these rounds leaves several tables.
    for round in 2.. {
        for number in (round..KEYS).step_by(9) {
            server.write(&name(number), round, 100);
        }
        server.fetch(&name(round * 7), false);
        server.delete(&name(round * 7));
        server.checkpoint_all();
        let stopped = server.stop();
        // A start removes the tables of an interrupted compaction.
        drop(Journal::open(JournalOptions::new(stopped.journal_path())).unwrap());
        let tables = files_in(&index_directories(&stopped).into_iter().min().unwrap().join("tables"));
        if tables.len() > 1 {
            return (stopped, tables);
        }
        server = start(stopped);
    }
    unreachable!("the rounds do not end")
}

#[test]
fn salvage_loses_only_the_damaged_block_wherever_it_is() {
    let (stopped, tables) = with_overlapping_tables();
    let table = tables.into_iter().max_by_key(|table| table.metadata().unwrap().len()).unwrap();
    let intact = Salvaged::read(&stopped).unwrap();
    let mut losses = Vec::new();
    for offset in (100..table.metadata().unwrap().len() * 3 / 4).step_by(4_000) {
        flip_bit(&table, offset);
        losses.extend(Salvaged::read(&stopped).map(|salvaged| salvaged.count_losses(&intact)));
        flip_bit(&table, offset);
    }
    // A block has about 30 objects.
    assert!(losses.iter().any(|lost| *lost > 0) && losses.iter().all(|lost| *lost < 45), "{losses:?}");
}

#[test]
fn salvage_loses_nothing_with_the_metadata_of_a_table() {
    let (stopped, tables) = with_overlapping_tables();
    let intact = Salvaged::read(&stopped).unwrap();
    for table in &tables {
        for from_end in [10, 100, 600] {
            let offset = table.metadata().unwrap().len() - from_end;
            flip_bit(table, offset);
            let damaged = fs::read(table).unwrap();
            let salvaged = Salvaged::read(&stopped).expect("a tool opens it");
            assert!(salvaged.versions == intact.versions && salvaged.gaps.is_empty(), "{table:?} at {offset}");
            assert!(fs::read(table).unwrap() == damaged, "a tool changes nothing");

            let (_, errors) = Journal::open_to_read(&stopped.journal_path()).unwrap();
            let named = format!("tables/{} is missing or not intact", table.file_name().unwrap().display());
            assert!(matches!(&errors[..], [error] if error.to_string().contains(&named)), "{errors:?}");
            let of_server = Journal::open(JournalOptions::new(stopped.journal_path())).unwrap();
            assert!(of_server.indexes().all(|(index, _)| index.star() != StarId(0)));
            assert!(of_server.damage()[0].what.contains(&named));
            flip_bit(table, offset);
        }
    }
}

#[test]
fn salvage_reports_the_range_of_a_truncated_or_missing_table_and_reads_the_others() {
    let (stopped, tables) = with_overlapping_tables();
    let intact = Salvaged::read(&stopped).unwrap();
    let mut in_first_halves = 0;
    let mut in_other_tables = 0;
    for table in &tables {
        let bytes = fs::read(table).unwrap();
        fs::write(table, &bytes[..bytes.len() / 2]).unwrap();
        let truncated = Salvaged::read(&stopped).expect("a tool opens it");
        fs::remove_file(table).unwrap();
        let missing = Salvaged::read(&stopped).expect("a tool opens it");
        let losses = [&truncated, &missing].map(|salvaged| salvaged.count_losses(&intact));
        assert!(losses[0] <= losses[1], "{losses:?}");
        in_first_halves += losses[1] - losses[0];
        in_other_tables += missing.versions.len();
        fs::write(table, bytes).unwrap();
    }
    assert!(in_first_halves > 0 && in_other_tables > intact.versions.len() / 2);
}

#[test]
fn a_damaged_index_is_kept_until_its_star_is_served_again() {
    let mut stopped = with_checkpoints();
    stopped.settings.scrub_rate = 1 << 30;
    let directory = index_directories(&stopped).into_iter().min().unwrap();
    let table = files_in(&directory.join("tables")).into_iter().max_by_key(|table| table.metadata().unwrap().len());
    flip_bit(table.as_ref().unwrap(), 100);
    let kept = stopped.journal_path().join("index-0-0/tables").join(table.unwrap().file_name().unwrap());
    let mut server = start(stopped);
    (0..KEYS).for_each(|number| _ = server.fetch(&name(number), false));
    assert_eq!(server.index().damaged_stars, [StarId(0)]);

    server.store.set_serving(StarId(0), false);
    server.store.drop_cold_keys(StarId(0));
    assert_eq!(server.store.journal_usage().unwrap().repairs, 1);
    server.idle_until("a snapshot replaces the index", |_| !directory.exists());
    let passes = server.store.journal_usage().unwrap().scrub_passes;
    server
        .idle_until("the files are checked", |server| server.store.journal_usage().unwrap().scrub_passes > passes + 1);
    assert!(kept.exists());
    server.store.set_serving(StarId(0), true);
    server.idle_until("the damaged index is removed", |_| !kept.exists());
}

#[test]
fn an_index_that_returns_after_a_power_cut_is_ignored_and_removed() {
    let stopped = with_checkpoints();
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
    server.checkpoint_all();
    server.idle_until("the index is removed again", |server| index_directories(&server.state).is_empty());
}

#[test]
fn a_damaged_or_lost_manifest_is_reported_and_the_tables_stay() {
    let stopped = with_checkpoints();
    let directory = &index_directories(&stopped)[0];
    let tables = files_in(&directory.join("tables")).len();
    let damage = || {
        let journal = Journal::open(JournalOptions::new(stopped.journal_path())).unwrap();
        assert_eq!(files_in(&directory.join("tables")).len(), tables);
        (journal.damage().len(), journal.indexes().count())
    };
    let current = directory.join("current");
    let intact = fs::read(&current).unwrap();
    let manifest = directory.join(format!("v{}", u64::from_le_bytes(intact[..8].try_into().unwrap())));
    for offset in (0..manifest.metadata().unwrap().len()).step_by(13) {
        flip_bit(&manifest, offset);
        assert_eq!(damage(), (1, usize::from(STARS) - 1), "offset {offset}");
        flip_bit(&manifest, offset);
    }
    fs::remove_file(&current).unwrap();
    assert_eq!(damage(), (1, usize::from(STARS) - 1));
    fs::write(&current, intact).unwrap();
    start(stopped).read_all();
}

#[test]
fn an_index_replaces_its_lost_snapshot_file() {
    let stopped = with_checkpoints();
    stopped.files("star-").iter().for_each(|file| fs::remove_file(file).unwrap());
    start(stopped).read_all();
}

#[test]
fn a_repair_that_never_ends_leaves_the_snapshot_as_it_was() {
    let mut server = start(few_entries());
    (0..600).for_each(|number| server.write(&name(number), 1, VALUE_BYTES));
    (600..KEYS).for_each(|number| server.write(&name(number), 1, 100));
    server.checkpoint_all();
    (0..STARS).for_each(|star| server.store.suspend_snapshots(StarId(star)));
    // A copy from another server is not in the log.
    for key in (0..KEYS).map(|number| Key::new(name(number))) {
        server.idle_until("a checkpoint frees memory", |server| {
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
