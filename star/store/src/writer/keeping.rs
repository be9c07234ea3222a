//! A store whose server keeps a journal: what is written to that, and snapshots of the stars.
//!
//! A snapshot has each object as it was at the end of one turn, but is taken little by little. So what changes meanwhile, and was
//! not taken yet, is taken right before.

use std::{collections::BTreeSet, ops::Bound, thread, time::Duration};

use compact_str::CompactString;
use star_core::{
    Key, StarId, Time, Version,
    collections::Set,
    store::{Encoding, JournalUsage, NoSpace, Store},
};

use super::MappedStore;
use crate::journal::{Body, Engine, Entry, Event, Journal, JournalError, Piece, Spot, VALUE_BYTES_MIN};
use crate::{checksum, index::Slot};

/// For each byte that is written so many bytes of a snapshot are taken: so the log does not outgrow the snapshots.
const TAKEN_PER_WRITTEN: u64 = 4;

/// The least of it in one turn while files of values are to go.
const TAKEN_BYTES_MIN: u64 = 32 << 10;

/// The most of it in one turn.
const TAKEN_BYTES_MAX: u64 = 512 << 10;

/// So many objects are looked at together.
const TAKEN_AT_ONCE: usize = 128;

/// So many objects are put into the store together.
const AHEAD: usize = 16;

/// How an object came in, and its version.
type Told = (Encoding, Version);

/// So many bytes of objects go to the disk together.
const PIECE_BYTES: usize = 256 << 10;

/// The journal of a store's server.
#[derive(Debug)]
pub(super) struct Keeping {
    threads: Engine,
    last_turn: u64,
    /// Other servers keep no journal, so this one counts for nothing either: the store has the objects.
    is_idle: bool,
    /// So many bytes of the snapshot are to be taken.
    owed_bytes: u64,
    taking: Option<Taking>,
    /// The files with the values that the last snapshot names, which may still be written.
    named: BTreeSet<u32>,
}

/// A snapshot that is being taken.
#[derive(Debug)]
struct Taking {
    star: StarId,
    /// Every key up to this one is taken.
    after: Option<CompactString>,
    /// Later keys that are taken, or that were not there.
    done: Set<CompactString>,
    objects: Vec<u8>,
    /// The files with the values that it names, and the last place in them.
    values: BTreeSet<u32>,
    last: Option<Spot>,
}

impl Taking {
    /// Whether the snapshot still lacks what this key's object was.
    fn lacks(&self, key: &str) -> bool {
        self.after.as_deref().is_none_or(|after| key > after) && !self.done.contains(key)
    }
}

impl Keeping {
    pub(super) fn usage(&self) -> JournalUsage {
        self.threads.usage()
    }

    pub(super) fn trouble(&self) -> Option<Time> {
        if self.is_idle { None } else { self.threads.trouble() }
    }

    pub(super) fn has_room(&self) -> bool {
        self.is_idle || self.threads.has_room()
    }
}

impl MappedStore {
    /// Puts the objects of a journal's snapshots into this store, which is empty.
    pub fn restore(&mut self, journal: &Journal) -> Result<(), JournalError> {
        self.have_values(journal.values());
        self.index.make_ready_for(&*self.memory, journal.count());
        let mut files = vec![BTreeSet::new(); self.keys.len()];
        let mut keys = vec![BTreeSet::new(); self.keys.len()];
        thread::scope(|scope| {
            let mut sorting = Vec::new();
            for (star, entries) in journal.objects() {
                // More stars than the cluster has are refused with the log.
                let Some(files) = files.get_mut(usize::from(star.0)) else { break };
                let names = self.restore_star(journal, entries, files)?;
                self.objects += names.len() as u64;
                // Made at once from names that are nearly in order, which takes much less time than one by one.
                sorting.push((star, scope.spawn(|| BTreeSet::from_iter(names))));
            }
            for (star, names) in sorting {
                keys[usize::from(star.0)] = names.join().expect("sorting does not fail");
            }
            Ok(())
        })?;
        (self.named, self.keys) = (files, keys);
        Ok(())
    }

    /// Puts in the objects of one star. Returns their names, and notes the files that have values of them.
    fn restore_star<'j>(
        &mut self,
        journal: &Journal,
        mut entries: impl Iterator<Item = Result<Entry<'j>, JournalError>>,
        files: &mut BTreeSet<u32>,
    ) -> Result<Vec<CompactString>, JournalError> {
        let mut names = Vec::new();
        loop {
            let some = entries.by_ref().take(AHEAD).collect::<Result<Vec<_>, _>>()?;
            if some.is_empty() {
                return Ok(names);
            }
            // To come to the buckets takes longer than all else that is done for a small object.
            some.iter().for_each(|entry| self.index.table.prefetch(&self.memory, entry.key.hash()));
            for Entry { key, encoding, version, body } in some {
                names.push(CompactString::new(key.as_str()));
                let restored = match body {
                    Body::Here(value) => self.insert_whole(&key, (encoding, version), value),
                    Body::Stored(stored) => {
                        files.insert(stored.spot.file);
                        self.insert_away(&key, (encoding, version), stored)
                    }
                };
                restored.map_err(|_| journal.no_room(self.usage().capacity_bytes))?;
            }
        }
    }

    /// Adds an object under a key that has none; its name is still to be noted.
    fn insert_whole(&mut self, key: &Key, (encoding, version): Told, value: &[u8]) -> Result<(), NoSpace> {
        if !self.has_entry_for(key) {
            return Err(self.no_space(value.len()));
        }
        let block = self.new_block(key, encoding, value.len())?;
        self.memory.write(block.value_at(), value);
        block.seal(&self.memory, version, key.hash(), checksum::of_value(value));
        self.insert(key, Slot::new(key.hash(), block.at, true, false));
        self.cold.published(block);
        Ok(())
    }

    /// From now on what the server writes down goes to this journal. `tell` hears of what happens there, on another thread.
    pub fn keep_journal(
        &mut self,
        journal: Journal,
        tell: impl Fn(Event) + Send + Sync + 'static,
    ) -> Result<(), JournalError> {
        self.end_rebuild();
        let threads = journal.start(self.geometry.stars, std::mem::take(&mut self.named), tell)?;
        self.employ(threads.io_pool());
        let is_idle = threads.is_incomplete();
        if is_idle {
            self.count_large();
        }
        self.keeping =
            Some(Keeping { threads, last_turn: 0, is_idle, owed_bytes: 0, taking: None, named: BTreeSet::new() });
        Ok(())
    }

    /// Waits until everything that was written down is on disk. False if that takes too long.
    pub fn wait_for_journal(&self, patience: Duration) -> bool {
        self.keeping.as_ref().is_none_or(|keeping| keeping.threads.wait_for(keeping.last_turn, patience))
    }

    /// Whether everything in this store is in a journal as well, so that it can be made again.
    pub fn is_in_journal(&self) -> bool {
        self.keeping.as_ref().is_some_and(|keeping| !keeping.threads.is_incomplete())
    }

    /// Whether the journal is what a start goes on from.
    pub(super) fn is_kept_by_journal(&self) -> bool {
        self.keeping.as_ref().is_some_and(|keeping| !keeping.is_idle && !keeping.threads.is_incomplete())
    }

    /// Which of these files with values no snapshot names, also none that is being taken or written.
    pub(super) fn unnamed_values(&self, files: &BTreeSet<u32>) -> Vec<u32> {
        let Some(Keeping { threads, taking, named, .. }) = &self.keeping else { return Vec::new() };
        let is_named = |file: &u32| named.contains(file) || taking.iter().any(|taking| taking.values.contains(file));
        threads.unnamed(files.iter().copied().filter(|file| !is_named(file)))
    }

    pub(super) fn write_down(&mut self, turn: u64, records: &mut Vec<u8>, count: usize) {
        if let Some(keeping) = self.keeping.as_mut().filter(|keeping| !keeping.is_idle) {
            keeping.owed_bytes = keeping.owed_bytes.saturating_add(records.len() as u64 * TAKEN_PER_WRITTEN);
            keeping.last_turn = turn;
            keeping.threads.write(turn, records, count);
        }
        records.clear();
    }

    pub(super) fn kept_turn(&self) -> u64 {
        self.keeping.as_ref().map_or(0, |keeping| if keeping.is_idle { u64::MAX } else { keeping.threads.kept() })
    }

    pub(super) fn settle(&self) {
        if let Some(keeping) = &self.keeping {
            keeping.threads.settle();
        }
    }

    /// From now on the journal counts, or the store itself does.
    pub(super) fn now_relies_on_journal(&mut self, relies: bool) {
        if self.keeping.as_ref().is_none_or(|keeping| keeping.is_idle != relies) {
            return;
        }
        if !relies && !self.has_all_in_memory() {
            // The journal stays what a start goes on from: it has more than there is room for here.
            return;
        }
        let Some(keeping) = &mut self.keeping else { return };
        if !relies {
            keeping.taking = None;
            keeping.threads.forget();
        }
        keeping.is_idle = !relies;
    }

    /// Goes on with the snapshot under way, or says of which star one is wanted.
    pub(super) fn tend_snapshots(&mut self) -> Option<StarId> {
        self.tend_memory();
        let Keeping { threads, taking, .. } = self.keeping.as_ref().filter(|keeping| !keeping.is_idle)?;
        if taking.is_none() {
            return threads.wants_snapshot(self.allocator.used_bytes(), self.leaving_files());
        }
        if !threads.is_behind() && !self.cold.is_behind() {
            self.take_objects();
        }
        None
    }

    pub(super) fn take_snapshot(&mut self, star: StarId, state: &[u8]) {
        if let Some(keeping) = &mut self.keeping {
            keeping.threads.begin_snapshot(star, state.to_vec(), keeping.last_turn + 1);
            keeping.owed_bytes = if keeping.threads.is_incomplete() { u64::MAX } else { 0 };
            let (done, objects, values) = (Set::default(), Vec::new(), BTreeSet::new());
            keeping.taking = Some(Taking { star, after: None, done, objects, values, last: None });
        }
    }

    /// Takes the next objects in the order of their keys.
    fn take_objects(&mut self) {
        let Some(mut keeping) = self.keeping.take() else { return };
        if let Some(mut taking) = keeping.taking.take() {
            // Where files of values are to go, also while nobody writes.
            let least = if keeping.threads.holds_writes_up() {
                TAKEN_BYTES_MAX
            } else if self.leaving_files().is_empty() {
                1
            } else {
                TAKEN_BYTES_MIN
            };
            let budget = keeping.owed_bytes.clamp(least, TAKEN_BYTES_MAX);
            let (mut taken, mut is_last) = (0, false);
            while !is_last && taken < budget {
                let begin = taking.after.take().map_or(Bound::Unbounded, Bound::Excluded);
                let names = &self.keys[usize::from(taking.star.0)];
                let some = names.range::<CompactString, _>((begin, Bound::Unbounded)).take(TAKEN_AT_ONCE);
                let some: Vec<CompactString> = some.cloned().collect();
                is_last = some.len() < TAKEN_AT_ONCE;
                for key in some {
                    if !taking.done.remove(&key) {
                        taken += self.take_object(&Key::new(key.as_str()), &mut taking) as u64;
                    }
                    taking.after = Some(key);
                    if taken >= budget {
                        // There may be more.
                        is_last = false;
                        break;
                    }
                }
            }
            keeping.owed_bytes = keeping.owed_bytes.saturating_sub(taken);
            if is_last || taking.objects.len() >= PIECE_BYTES {
                keeping.threads.take(Piece::Objects(std::mem::take(&mut taking.objects)));
            }
            if is_last {
                keeping.named.clone_from(&taking.values);
                keeping.threads.take(Piece::End(taking.values, taking.last));
            } else {
                keeping.taking = Some(taking);
            }
        }
        self.keeping = Some(keeping);
    }

    /// Adds an object, if there is one. Returns the bytes that are written for it.
    fn take_object(&mut self, key: &Key, taking: &mut Taking) -> usize {
        let found = self.find(key).filter(|(_, slot, block)| slot.has_object() || block.is_hidden());
        let Some((.., block)) = found else { return 0 };
        let (encoding, version) = (block.told_encoding(), block.version(&self.memory));
        let is_large = block.shape.value_bytes() >= VALUE_BYTES_MIN;
        let before = taking.objects.len();
        let (stored, mut written) = match (block.is_away(), is_large) {
            (true, _) => (Some(self.settled_place(block)), 0),
            (_, true) => (self.store_value(block), block.shape.value_bytes()),
            _ => (None, 0),
        };
        let body = stored.map_or_else(|| Body::Here(self.value_of(block)), Body::Stored);
        Entry { key: key.clone(), encoding, version, body }.write(&mut taking.objects);
        if let Some(stored) = stored {
            taking.values.insert(stored.spot.file);
            taking.last = taking.last.max(Some(stored.spot));
        }
        written += taking.objects.len() - before;
        written
    }

    /// A key's object is about to change.
    pub(super) fn take_before_change(&mut self, key: &Key) {
        let Some(mut taking) = self.keeping.as_mut().and_then(|keeping| keeping.taking.take()) else { return };
        if key.star(self.geometry.stars) == taking.star && taking.lacks(key.as_str()) {
            self.take_object(key, &mut taking);
            taking.done.insert(key.as_str().into());
        }
        if let Some(keeping) = &mut self.keeping {
            if taking.objects.len() >= PIECE_BYTES {
                keeping.threads.take(Piece::Objects(std::mem::take(&mut taking.objects)));
            }
            keeping.taking = Some(taking);
        }
    }
}
