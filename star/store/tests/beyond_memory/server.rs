//! Test helper: a minimal server that drives a real store and its write-ahead log. It writes, deletes and reads objects, and replays its
//! own simple log records at a restart.

use std::{
    collections::{BTreeMap, VecDeque},
    error::Error,
    fs,
    path::{Path, PathBuf},
    thread::sleep,
    time::{Duration, Instant},
};

use star_core::{
    Key, StarId, Version,
    store::{
        Commit, Encoding, Place, REFERENCED_BYTES_MIN, StoredEncoding, ValueFault, ValueRef, first_keys, prelude::*,
    },
};
use star_journal::{Event, Journal, JournalOptions};
use star_objstore::{MappedStore, Options};
use star_test_support::time_limit;
use tempfile::TempDir;

use crate::common::{self, STARS};

pub(crate) const CAPACITY_BYTES: u64 = 8 << 20;
pub(crate) const VALUE_BYTES: usize = 20_000;
pub(crate) const NEVER: Duration = Duration::MAX;

/// The sizes of a server's store and journal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) capacity_bytes: u64,
    pub(crate) entries_max: Option<u64>,
    pub(crate) slack_bytes: u64,
    /// A replay commits a write only after this many later ones, as if the log had recorded the commit late.
    pub(crate) commit_lag: usize,
    /// The scrubber's rate; 0 turns it off.
    pub(crate) scrub_rate: u64,
    pub(crate) idle_after: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            capacity_bytes: CAPACITY_BYTES,
            entries_max: None,
            slack_bytes: 2 << 20,
            commit_lag: 0,
            scrub_rate: 0,
            idle_after: NEVER,
        }
    }
}

/// A server that is not running.
pub(crate) struct Stopped {
    pub(crate) directory: TempDir,
    pub(crate) settings: Settings,
    /// The version and length of each object that must exist.
    pub(crate) known: BTreeMap<String, (u64, usize)>,
    /// The number of the last record.
    written: u64,
}

pub(crate) struct Server {
    pub(crate) store: MappedStore,
    pub(crate) state: Stopped,
    turn: u64,
    records: Vec<u8>,
}

pub(crate) fn value(key: &str, version: u64, bytes: usize) -> Vec<u8> {
    let unit = format!("<{key} {version}>");
    let mut value = unit.repeat(bytes / unit.len() + 1).into_bytes();
    value.truncate(bytes);
    value
}

impl Stopped {
    pub(crate) fn new(settings: Settings) -> Self {
        Self { directory: tempfile::tempdir().expect("a directory"), settings, known: BTreeMap::new(), written: 0 }
    }

    pub(crate) fn journal_path(&self) -> PathBuf {
        self.directory.path().join("journal")
    }

    /// The journal's files whose names begin with `prefix`, in the order of their numbers.
    pub(crate) fn files(&self, prefix: &str) -> Vec<PathBuf> {
        let number = |path: &Path| path.file_name()?.to_str()?.strip_prefix(prefix)?.parse::<u64>().ok();
        let paths = fs::read_dir(self.journal_path()).expect("a journal").map(|entry| entry.expect("a file").path());
        paths.filter_map(|path| Some((number(&path)?, path))).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    pub(crate) fn start(self) -> Server {
        let Settings { capacity_bytes, entries_max, slack_bytes, commit_lag, scrub_rate, idle_after } = self.settings;
        let options = Options { entries_max, ..common::options(&self.directory.path().join("store"), capacity_bytes) };
        let mut journal = JournalOptions::new(self.journal_path());
        journal.segment_bytes = slack_bytes / 2;
        journal.slack_bytes = slack_bytes;
        journal.scrub_bytes_per_second = scrub_rate;
        journal.idle_after = idle_after;
        journal.scrub_interval = Duration::from_millis(200);
        let journal = Journal::open(journal).expect("its own journal");
        let mut store = MappedStore::rebuild(&options, &journal, |store| replay(store, &journal, commit_lag))
            .expect("a server that ran starts again");
        store.start_journal(journal, |event| assert_eq!(event, Event::Kept)).expect("a disk");
        common::allow(&mut store);
        Server { store, state: self, turn: 0, records: Vec::new() }
    }
}

/// Applies the records that the snapshots lack. A record is a line of number, key, version and length; version 0 deletes.
/// The location and digest of a referenced value follow.
fn replay(mut store: MappedStore, journal: &Journal, commit_lag: usize) -> Result<MappedStore, Box<dyn Error>> {
    let mut covered = [0; STARS as usize];
    for state in journal.states() {
        let (star, written) = str::from_utf8(state)?.split_once(' ').ok_or("a state has two words")?;
        covered[star.parse::<usize>()?] = written.parse()?;
    }
    let mut pending: VecDeque<(Key, Option<(Place, u64)>)> = VecDeque::new();
    let commit_down_to = |store: &mut MappedStore, pending: &mut VecDeque<(Key, Option<(Place, u64)>)>, left| {
        while pending.len() > left {
            match pending.pop_front().expect("more than none") {
                (key, Some((place, version))) => store.publish(Commit::new(&key, place, Version(version))),
                (key, None) => store.remove(&key, false),
            }
        }
    };
    for line in journal.batches().flat_map(|batch| str::from_utf8(batch).expect("text").lines()) {
        let words: Vec<&str> = line.splitn(5, ' ').collect();
        let key = Key::new(words[1]);
        let version = words[2].parse()?;
        if words[0].parse::<u64>()? <= covered[usize::from(key.star(STARS).0)] {
            continue;
        }
        let value = value(words[1], version, words[3].parse()?);
        let place = match words[4].split_once(' ') {
            Some((location, digest)) => {
                let reference = ValueRef::new(location.parse()?, value.len() as u32, digest.parse()?, &[]);
                Some(store.place_reference(&key, StoredEncoding::Raw, &reference)?)
            }
            None => (version > 0).then(|| store.place_value(&key, Encoding::Raw, &value)).transpose()?,
        };
        pending.push_back((key, place.map(|place| (place, version))));
        commit_down_to(&mut store, &mut pending, commit_lag);
    }
    commit_down_to(&mut store, &mut pending, 0);
    Ok(store)
}

impl Server {
    pub(crate) fn new() -> Self {
        Stopped::new(Settings::default()).start()
    }

    pub(crate) fn stop(mut self) -> Stopped {
        self.end_turn();
        assert!(self.store.wait_for_journal(time_limit()));
        self.state
    }

    pub(crate) fn set(&mut self, key: &str, version: u64) {
        assert!(self.try_set(key, version, VALUE_BYTES), "eviction makes space for {key}");
    }

    /// Writes an object. Returns false if the store refuses it.
    pub(crate) fn try_set(&mut self, key: &str, version: u64, bytes: usize) -> bool {
        let is_set = common::set(&mut self.store, &Key::new(key), version, &value(key, version, bytes));
        if is_set {
            self.state.known.insert(key.to_owned(), (version, bytes));
            self.record(key, version, bytes);
        }
        is_set
    }

    /// Writes `key-0` and following keys, each in a turn of its own.
    pub(crate) fn fill(&mut self, count: usize, version: u64) {
        for number in 0..count {
            self.set(&format!("key-{number}"), version);
            self.end_turn();
        }
    }

    pub(crate) fn delete(&mut self, key: &str) {
        self.store.remove(&Key::new(key), false);
        self.state.known.remove(key);
        self.record(key, 0, 0);
    }

    /// Adds a record that is as long as a real one.
    fn record(&mut self, key: &str, version: u64, bytes: usize) {
        self.state.written += 1;
        self.records.extend(format!("{} {key} {version} {bytes} ", self.state.written).bytes());
        match (bytes >= REFERENCED_BYTES_MIN).then(|| self.store.log_object(&Key::new(key))).flatten() {
            Some(reference) => self.records.extend(format!("{} {}", reference.location, reference.digest).bytes()),
            None => self.records.resize(self.records.len() + bytes, b'.'),
        }
        self.records.push(b'\n');
    }

    pub(crate) fn end_turn(&mut self) {
        self.store.take_fetched();
        self.end_turn_without_reads();
    }

    /// Ends a turn in which no read of the disk has ended.
    pub(crate) fn end_turn_without_reads(&mut self) {
        if let Some(star) = self.store.wants_snapshot() {
            self.store.begin_snapshot(star, format!("{} {}", star.0, self.state.written).as_bytes());
        } else if self.records.is_empty() {
            return;
        }
        self.turn += 1;
        self.store.write_journal(self.turn, &mut self.records, 1);
        if self.turn.is_multiple_of(16) {
            assert!(self.store.wait_for_journal(time_limit()));
        }
    }

    /// Ends idle turns until `is_done`.
    pub(crate) fn idle_until(&mut self, what: &str, mut is_done: impl FnMut(&mut Self) -> bool) {
        let begin = Instant::now();
        while !is_done(self) {
            assert!(begin.elapsed() < time_limit(), "timed out: {what}");
            self.end_turn();
            sleep(Duration::from_micros(200));
        }
    }

    /// Reads a key, and checks its value. Returns whether it waited for the disk.
    pub(crate) fn try_read(&mut self, key: &str) -> Result<bool, ValueFault> {
        let name = Key::new(key);
        let mut waited = false;
        let begin = Instant::now();
        while self.store.missing_bytes(&name, true) > 0 {
            if let Some(fault) = self.store.value_fault(&name) {
                return Err(fault);
            }
            assert!(begin.elapsed() < time_limit(), "{key} is never fetched");
            waited = true;
            sleep(Duration::from_micros(50));
            self.store.take_fetched();
        }
        let known = self.state.known.get(key).copied();
        let found = self.store.get(&name).object.map(|object| (object.version.0, object.value.to_vec()));
        assert!(found == known.map(|(version, bytes)| (version, value(key, version, bytes))), "{key}");
        assert_eq!(self.store.look_up(&name).0, known.map(|(version, _)| Version(version)));
        Ok(waited)
    }

    pub(crate) fn read(&mut self, key: &str) -> bool {
        self.try_read(key).expect("the value is readable")
    }

    /// Checks all objects. Returns how many came from the disk.
    pub(crate) fn read_all(&mut self) -> usize {
        let keys: Vec<String> = self.state.known.keys().cloned().collect();
        let count = |star| first_keys(&self.store, StarId(star), usize::MAX).len();
        assert_eq!((0..STARS).map(count).sum::<usize>(), keys.len());
        keys.iter().filter(|key| self.read(key)).count()
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        let entries = fs::read_dir(self.state.journal_path()).expect("a directory");
        entries.map(|entry| entry.and_then(|entry| entry.metadata()).map_or(0, |found| found.len())).sum()
    }
}
