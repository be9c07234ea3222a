//! Test helper: a minimal server that writes log records, snapshots and values through the journal, and checks them after a crash.
//!
//! Its objects are computed from the number of its latest write. It registers what it has acknowledged with the simulated file system, so
//! that every crash can be checked against that.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use star_core::{
    Key, StarId, Version,
    store::{Object, StoredEncoding},
};

use super::{TIMEOUT, open, options, sim_fs::SimFs, wait_until};
use crate::{Body, Engine, Entry, IoPool, Job, Journal, JournalOptions, Piece, Spot, Stored, Stripes, batch::word};

pub(super) const STARS: u16 = 2;
const KEYS: u64 = 14;

/// The engine has failed, or refused to start.
#[derive(Debug)]
pub(super) struct Stopped;

/// How a server logs the values of its writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Logging {
    Inline,
    ByReference,
    /// A planted bug: the batch does not wait for its values.
    LogSyncedFirst,
    /// A planted bug: a value file is removed although the log references it.
    FileNotRetained,
}

/// The guarantees that a server has given so far, which must hold after a crash.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Promise {
    /// The latest write that was begun, that was acknowledged, and that is durable.
    written: u64,
    acknowledged: u64,
    durable: u64,
    may_lack_end: bool,
    may_be_incomplete: bool,
    /// The server shut down cleanly, so the checkpoint covers every batch.
    is_closed: bool,
}

fn key(write: u64) -> Key {
    Key::new(format!("key-{}", write % KEYS).as_str())
}

fn value(write: u64) -> Vec<u8> {
    write.to_le_bytes().repeat(if write.is_multiple_of(3) { 5 } else { 150 })
}

fn records(write: u64) -> Vec<u8> {
    write.to_le_bytes().repeat(if write.is_multiple_of(4) { 700 } else { 100 })
}

fn large_value(write: u64) -> Vec<u8> {
    write.to_le_bytes().repeat(1_100)
}

fn star_of(write: u64) -> StarId {
    StarId((write % u64::from(STARS)) as u16)
}

/// Returns the writes that reference a value, each with the location that follows its records.
fn references(journal: &Journal) -> impl Iterator<Item = (u64, Stored)> {
    journal.batches().filter(|batch| !batch.is_empty()).filter_map(|batch| {
        let write = word(batch, 0);
        Some((write, Stored::from_bytes(batch.strip_prefix(&records(write)[..])?)?))
    })
}

/// Returns the writes whose objects a star has after write `last`.
fn live(star: StarId, last: u64) -> impl Iterator<Item = u64> {
    (last.saturating_sub(KEYS) + 1..=last).filter(move |write| write % u64::from(STARS) == u64::from(star.0))
}

impl Promise {
    /// Checks that a journal has no damage, and every promised write. Returns the last write that it has.
    fn verify(&self, journal: &Journal) -> Result<u64, String> {
        let require = |holds: bool, what: &str| if holds { Ok(()) } else { Err(format!("{what}; promised {self:?}")) };
        require(journal.damage().is_empty(), &format!("false damage: {:?}", journal.damage()))?;
        if journal.is_incomplete() {
            return require(self.may_be_incomplete, "it does not count").map(|()| 0);
        }
        let mut snapshots = BTreeMap::new();
        for (state, (star, objects)) in journal.states().zip(journal.objects_outside_indexes()) {
            let read = |entry: Entry<'_>| (entry.version.0, journal.value_of(&entry).map(Vec::from));
            let expected = live(star, word(state, 0)).map(|write| (write, Ok(value(write))));
            require(objects.flatten().map(read).eq(expected), "a snapshot has wrong objects")?;
            snapshots.insert(star, word(state, 0));
        }
        let has_all = snapshots.len() == usize::from(STARS);
        require(journal.log().skip(has_all.into()).all(|records| records.is_some()), "the log has a gap")?;
        let mut last = snapshots.values().copied().min().filter(|_| has_all).unwrap_or_default();
        let mut log_end = 0;
        for batch in journal.batches().filter(|batch| !batch.is_empty()) {
            log_end = word(batch, 0);
            let is_intact =
                batch.strip_prefix(&records(log_end)[..]).is_some_and(|rest| [0, Stored::BYTES].contains(&rest.len()));
            require(is_intact && log_end <= last + 1, "a write is missing")?;
            last = last.max(log_end);
        }
        for (write, stored) in references(journal).filter(|(write, _)| snapshots.get(&star_of(*write)) < Some(write)) {
            let value = journal.values().read(&key(write), Version(write), StoredEncoding::Raw, stored);
            require(value == Ok(large_value(write)), "a referenced value is lost")?;
        }
        require(snapshots.values().all(|write| *write <= log_end), "a snapshot is ahead of the log")?;
        require(self.may_lack_end || !journal.lacks_end(), "it doubts its end")?;
        require(!self.is_closed || journal.checkpoint.watermark == journal.log.last, "the checkpoint is stale")?;
        let promised = if journal.lacks_end() { self.durable } else { self.acknowledged };
        require((promised..=self.written).contains(&last), &format!("it ends with write {last}")).map(|()| last)
    }

    /// Checks a journal after a crash.
    pub(super) fn check(&self, fs: &SimFs) -> Result<(), String> {
        self.verify(&open(fs).map_err(|error| error.to_string())?).map(drop)
    }
}

/// The state that survives a restart of the test server: its file system and its guarantees.
pub(super) struct Machine {
    pub(super) fs: SimFs,
    pub(super) promise: Promise,
}

pub(super) struct Server<'m> {
    machine: &'m mut Machine,
    pub(super) pool: IoPool,
    pub(super) engine: Engine,
    stripes: Stripes,
    /// The locations of values, by their writes.
    pub(super) stored: BTreeMap<u64, Stored>,
    turn: u64,
    is_soon: bool,
    pub(super) logging: Logging,
}

impl Machine {
    pub(super) fn new(fs: SimFs) -> Self {
        Self { fs, promise: Promise::default() }
    }

    /// Continues with whatever a crash has left.
    pub(super) fn after_crash(fs: SimFs) -> Self {
        let promise = Promise { written: u64::MAX, may_lack_end: true, may_be_incomplete: true, ..Promise::default() };
        Self { fs, promise }
    }

    fn promise(&mut self, change: impl FnOnce(&mut Promise)) {
        change(&mut self.promise);
        let promise = self.promise;
        self.fs.promise(move |fs| promise.check(fs));
    }

    pub(super) fn start(&mut self, sync_within: Option<Duration>) -> Result<Server<'_>, Stopped> {
        self.start_with(JournalOptions { sync_within, ..options() }, None)
    }

    /// Starts a server. With `imported`, an empty journal begins with a store that has that number of writes.
    pub(super) fn start_with(&mut self, options: JournalOptions, imported: Option<u64>) -> Result<Server<'_>, Stopped> {
        let is_soon = options.sync_within.is_some();
        let mut journal = Journal::open_on(Arc::new(self.fs.clone()), options).map_err(|_| Stopped)?;
        // The check reads through a copy, so that an injected error hits the engine and not the test.
        let mut last = self.promise.verify(&open(&self.fs.crash(super::sim_fs::Crash::Kill)).unwrap()).unwrap();
        let lacks_end = journal.lacks_end();
        self.promise(|promise| {
            promise.is_closed = false;
            promise.may_lack_end = promise.may_lack_end || is_soon;
        });
        if let Some(imported) = imported.filter(|_| journal.is_empty()) {
            self.promise(|promise| promise.may_be_incomplete = true);
            journal.import().map_err(|_| Stopped)?;
            last = imported;
        } else if journal.is_incomplete() {
            self.promise(|promise| {
                promise.written = 0;
                promise.acknowledged = 0;
                promise.durable = 0;
            });
            journal.begin().map_err(|_| Stopped)?;
        }
        let mut named = vec![BTreeSet::new(); STARS.into()];
        let mut stored = BTreeMap::new();
        for (star, entry) in journal
            .objects_outside_indexes()
            .flat_map(|(star, objects)| objects.flatten().map(move |entry| (star, entry)))
        {
            if let Body::Stored(location) = entry.body {
                named[usize::from(star.0)].insert(location.spot.file);
                stored.insert(entry.version.0, location);
            }
        }
        for (write, location) in references(&journal) {
            named[usize::from(star_of(write).0)].insert(location.spot.file);
        }
        let engine = journal.start(STARS, named, |_| {}).map_err(|_| Stopped)?;
        let stripes = Stripes::new(&engine.shared.values, u64::MAX);
        // A server acts on everything that it has recovered.
        self.promise(|promise| {
            promise.written = last;
            promise.acknowledged = last;
            promise.durable = last;
        });
        if lacks_end {
            engine.settle();
            wait_until(|| {
                is_soon
                    || !engine.shared.gauges.lacks_end.load(std::sync::atomic::Ordering::Relaxed)
                    || engine.shared.has_failed()
            });
        } else {
            self.promise(|promise| promise.may_lack_end = is_soon);
        }
        Ok(Server {
            machine: self,
            pool: engine.io_pool(),
            engine,
            stripes,
            stored,
            turn: 0,
            is_soon,
            logging: Logging::Inline,
        })
    }
}

impl Server<'_> {
    /// Makes `count` writes, each in a batch of its own.
    pub(super) fn write(&mut self, count: usize) -> Result<(), Stopped> {
        for _ in 0..count {
            self.turn += 1;
            self.machine.promise(|promise| promise.written += 1);
            let write = self.machine.promise.written;
            let mut records = records(write);
            let last_value = self.log_value(write, &mut records);
            self.engine.write_after(last_value, self.turn, &mut records, 1);
            if write.is_multiple_of(5) {
                self.engine.checkpoint(self.turn, &[]);
            }
            wait_until(|| self.engine.ackable_turn() == self.turn || self.engine.shared.has_failed());
            if self.engine.ackable_turn() < self.turn {
                return Err(Stopped);
            }
            let is_durable = self.engine.wait_for(self.turn, Duration::ZERO);
            assert!(is_durable || self.is_soon);
            self.machine.promise(|promise| {
                promise.acknowledged = write;
                promise.durable = if is_durable { write } else { promise.durable };
            });
        }
        Ok(())
    }

    /// Puts further values into new files.
    fn end_value_files(&mut self) {
        let files: Vec<u32> = self.stripes.files().collect();
        files.into_iter().for_each(|file| self.stripes.skip_past(file));
    }

    /// Writes a value into a file of its own, and adds its location to `records`. Returns what the batch must wait for.
    fn log_value(&mut self, write: u64, records: &mut Vec<u8>) -> Option<Spot> {
        if self.logging == Logging::Inline {
            return None;
        }
        let value = Bytes::from(large_value(write));
        let digest = Object { value: &value, encoding: StoredEncoding::Raw, version: Version(write) }.digest();
        self.end_value_files();
        let record = self.stripes.lend(self.pool.files(), key(write).as_str().as_bytes(), (&value, digest), true);
        let stored = Stored { spot: record.spot(), value_bytes: value.len() as u32, digest };
        self.pool.submit(Job::WriteLent(record));
        if self.logging != Logging::FileNotRetained {
            self.engine.retain_value(star_of(write), stored);
        }
        records.extend(stored.to_bytes());
        (self.logging != Logging::LogSyncedFirst).then_some(stored.spot)
    }

    /// Makes one write with a snapshot of a star. It compacts the oldest value file, and removes unused ones.
    pub(super) fn snapshot(&mut self, star: StarId) -> Result<(), Stopped> {
        let last = self.machine.promise.written + 1;
        self.engine.begin_snapshot(star, last.to_le_bytes().to_vec(), self.turn + 1);
        self.write(1)?;
        self.end_value_files();
        let mut files = BTreeSet::new();
        let mut last_spot = None;
        let leaving = self.pool.files().lengths().into_keys().next();
        for write in live(star, last) {
            let key = key(write);
            let value = value(write);
            let version = Version(write);
            let encoding = StoredEncoding::Raw;
            let mut body = Body::Here(&value);
            if value.len() > 1_000 {
                let digest = Object { value: &value, encoding, version }.digest();
                let mut record = [key.as_str().as_bytes(), &value].concat();
                let known = self
                    .stored
                    .get(&write)
                    .copied()
                    .filter(|known| self.pool.files().lengths().contains_key(&known.spot.file));
                let stored = known.filter(|known| Some(known.spot.file) != leaving).unwrap_or_else(|| {
                    let spot = self.stripes.place(self.pool.files(), &mut record, key.len(), digest);
                    self.pool.submit(Job::Write(spot, record));
                    Stored { spot, value_bytes: value.len() as u32, digest }
                });
                self.stored.insert(write, stored);
                files.insert(stored.spot.file);
                body = Body::Stored(stored);
                last_spot = last_spot.max(Some(stored.spot));
            }
            let mut objects = Vec::new();
            Entry { trailer: &[], key, encoding, version, body }.write(&mut objects);
            self.engine.add_to_snapshot(Piece::Objects(objects));
        }
        self.engine.add_to_snapshot(Piece::End(files, last_spot));
        wait_until(|| !self.engine.shared.is_taking_snapshot());
        wait_until(|| {
            last_spot.is_none_or(|spot| self.pool.files().is_written(spot)) || self.engine.shared.has_failed()
        });
        if self.engine.shared.has_failed() {
            return Err(Stopped);
        }
        for file in self.engine.unreferenced(self.pool.files().lengths().into_keys()) {
            // Not as a job of the pool, whose end nothing shows. Like that job, this ignores an error.
            let _ = self.pool.files().remove(file);
        }
        let is_incomplete = self.engine.is_incomplete();
        self.machine.promise(|promise| promise.may_be_incomplete = is_incomplete);
        Ok(())
    }

    /// Takes snapshots until none is due, and returns their stars.
    pub(super) fn take_wanted_snapshots(&mut self) -> Result<Vec<u16>, Stopped> {
        let mut stars = Vec::new();
        while let Some(star) = self.engine.wants_snapshot(0, &BTreeSet::new()) {
            self.snapshot(star)?;
            stars.push(star.0);
            assert!(stars.len() < 50, "snapshots never end");
        }
        Ok(stars)
    }

    /// Stops relying on the journal, and makes `count` writes that only the store has.
    pub(super) fn write_without_journal(&mut self, count: u64) -> Result<(), Stopped> {
        self.machine.promise(|promise| promise.may_be_incomplete = true);
        self.engine.mark_incomplete();
        if self.engine.shared.has_failed() {
            return Err(Stopped);
        }
        let last = self.machine.promise.written + count;
        self.machine.promise(|promise| {
            promise.written = last;
            promise.acknowledged = last;
            promise.durable = last;
        });
        Ok(())
    }

    /// Deletes the current log file as another program would, and makes one write. Crashes in between are not checked.
    pub(super) fn lose_log(&mut self) {
        let shared = &self.engine.shared;
        let path = shared.directory.path_of(crate::directory::Name::Log(shared.retention.lock().current));
        self.machine.fs.state().check = None;
        shared.directory.remove(&path).unwrap();
        self.turn += 1;
        self.engine.write(self.turn, &mut records(self.machine.promise.written + 1), 1);
        assert!(self.engine.wait_for(self.turn, TIMEOUT));
        let last = self.machine.promise.written + 1;
        self.machine.promise(|promise| {
            promise.written = last;
            promise.acknowledged = last;
            promise.durable = last;
        });
    }

    /// Deletes the newest value file as another program would, and lets the engine detect that. Crashes in between are not checked.
    pub(super) fn lose_values(&mut self) {
        let shared = &self.engine.shared;
        self.machine.fs.state().check = None;
        shared
            .directory
            .remove(&shared.directory.path_of(crate::directory::Name::Values(shared.values.last())))
            .unwrap();
        crate::scrubber::check_files(shared);
        self.machine.promise(|_| ());
    }

    pub(super) fn stop(self) {
        let Self { machine, pool, engine, .. } = self;
        drop((pool, engine));
        if !machine.fs.state().has_injected() {
            machine.promise(|promise| {
                promise.may_lack_end = false;
                promise.is_closed = true;
            });
        }
    }

    pub(super) fn kill(self) {
        self.machine.fs.kill((self.pool, self.engine));
    }
}
