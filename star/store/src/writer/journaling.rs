//! Connects the store to its journal (write-ahead log and snapshots): loads the snapshots' objects at startup, starts the journal, forwards
//! the server's log records, and reports what is durable and how full the disk is.

use std::{collections::BTreeSet, sync::Arc, thread, time::Duration};

use compact_str::CompactString;
use star_core::{
    Key, StarId, Time, Version,
    ids::Seq,
    note::Note,
    storage::StorageStatus,
    store::{self, JournalUsage, Modified, NoSpace, Objects, Place, StoredEncoding, ValueFault, ValueFiles, ValueRef},
};
use star_journal::{Body, Engine, Entry, Event, Journal, JournalError, Progress, Spot};

use super::{
    MappedStore,
    snapshots::{ActiveSnapshot, COPIED_PER_WRITTEN},
};
use crate::{
    block::Block,
    checksum,
    index::{KEYS_PER_BUCKET, Slot},
    notes::{Applying, Notes},
};

/// The number of objects whose buckets are prefetched together during a restore.
const PREFETCH_OBJECTS: usize = 16;

/// Space is reclaimed early when no more than this is free beside the journal's reserve.
const LOW_MARGIN_BYTES: u64 = 64 << 20;

/// The running journal of a store, and the state of its current snapshot.
pub(super) struct Journaling {
    /// Makes the server end another turn soon, also if it is idle.
    pub(super) request_turn: Box<dyn Fn() + Send + Sync>,
    pub(super) engine: Engine,
    pub(super) last_turn: u64,
    /// Another server has no journal, so this one is not written either, and a restart recovers from the store file.
    pub(super) is_idle: bool,
    /// The bytes that the current snapshot must still copy to keep pace with the log.
    pub(super) owed_bytes: u64,
    pub(super) snapshot: Option<ActiveSnapshot>,
    /// The value files that the last snapshot references. That snapshot may not be on disk yet.
    pub(super) referenced_files: BTreeSet<u32>,
    /// The values that the records of the current turn reference.
    pub(super) logged: Vec<(StarId, Spot)>,
    /// While the disk is nearly full: the bytes of all objects when that began.
    pub(super) bytes_when_full: Option<u64>,
}

impl Journaling {
    pub(super) fn has_space(&self) -> bool {
        self.is_idle || self.engine.has_space()
    }
}

impl MappedStore {
    /// Puts the objects of a journal's snapshots into this store, which is empty.
    pub fn restore(&mut self, journal: &Journal) -> Result<(), JournalError> {
        self.tiering.copies.attach(journal.values(), journal.options());
        while self.index.reserved().homes * KEYS_PER_BUCKET < journal.count() && self.grow_index() {}
        self.index.make_ready_for(&*self.memory, journal.count());
        let mut files = vec![BTreeSet::new(); self.keys.len()];
        let mut keys = vec![BTreeSet::new(); self.keys.len()];
        let mut progress = journal.snapshot_progress();
        thread::scope(|scope| {
            let mut sorting = Vec::new();
            for (star, entries) in journal.objects_outside_indexes() {
                // More stars than the cluster has are refused with the log.
                let Some(files) = files.get_mut(usize::from(star.0)) else { break };
                let names = self.restore_star(journal, entries, files, &mut progress)?;
                self.objects += names.len() as u64;
                // Building the set in bulk from nearly sorted keys is much faster than inserting them one by one.
                sorting.push((star, scope.spawn(|| BTreeSet::from_iter(names))));
            }
            for (star, names) in sorting {
                keys[usize::from(star.0)] = names.join().expect("sorting does not fail");
            }
            Ok(())
        })?;
        for (tree, catalog) in journal.indexes() {
            if let Some(files) = files.get_mut(usize::from(tree.star().0)) {
                self.restore_index(tree, catalog, files);
            }
        }
        self.referenced_files = files;
        self.keys = keys;
        self.count_key_heap();
        Ok(())
    }

    /// Inserts the objects of one star. Returns their keys, and adds the value files that they reference to `files`.
    fn restore_star<'j>(
        &mut self,
        journal: &Journal,
        mut entries: impl Iterator<Item = Result<Entry<'j>, JournalError>>,
        files: &mut BTreeSet<u32>,
        progress: &mut Progress,
    ) -> Result<Vec<CompactString>, JournalError> {
        let mut names = Vec::new();
        let lengths = journal.values().lengths();
        loop {
            let chunk = entries.by_ref().take(PREFETCH_OBJECTS).collect::<Result<Vec<_>, _>>()?;
            if chunk.is_empty() {
                return Ok(names);
            }
            progress.advance(chunk.len() as u64);
            // For a small object, the cache miss on its bucket costs more than all other work.
            chunk.iter().for_each(|entry| self.index.table.prefetch(&self.memory, entry.key.hash()));
            for entry in &chunk {
                let key = &entry.key;
                names.push(CompactString::new(key.as_str()));
                let block = self.insert_entry(entry).map_err(|_| journal.no_room(self.usage().capacity_bytes))?;
                self.add_to_catalog(key, block);
                if let Body::Stored(stored) = entry.body {
                    files.insert(stored.spot.file);
                    self.tiering.copies.add_live(stored, key.len());
                    if lengths.get(&stored.spot.file).is_none_or(|end| stored.end(key.len()) > *end) {
                        self.tiering.mark_damaged(key, stored);
                    }
                }
            }
        }
    }

    /// Inserts an entry under a new key. The caller adds it to the sorted keys, to the catalog, and to the live values.
    pub(super) fn insert_entry(&mut self, entry: &Entry<'_>) -> Result<Block, NoSpace> {
        let Entry { key, encoding, .. } = entry;
        let (modified, trailer) = Modified::split_trailer(*encoding, entry.trailer);
        let written = (entry.version, modified);
        match entry.body {
            Body::Here(value) => {
                if !self.has_entry_for(key) {
                    return Err(self.no_space(value.len()));
                }
                let block = self.new_block(key, *encoding, value.len())?;
                self.memory.write(block.value_at(), value);
                block.seal(&self.memory, written, key.hash(), checksum::of_value(value));
                self.insert(key, Slot::new(key.hash(), block.at, true, false));
                self.count_published(block);
                Ok(block)
            }
            Body::Stored(stored) => {
                let block = self.new_stub(key, *encoding, trailer.len())?;
                let block = self.fill_stub(block, key, written, (stored, trailer), 0);
                self.count_hidden();
                self.tiering.count_stub(block);
                self.insert(key, Slot::new(key.hash(), block.at, false, true));
                Ok(block)
            }
        }
    }

    /// Starts the journal's threads, and sends all further records there. These threads call `notify` with each event.
    pub fn start_journal(
        &mut self,
        journal: Journal,
        notify: impl Fn(Event) + Send + Sync + 'static,
    ) -> Result<(), JournalError> {
        self.end_rebuild();
        self.tiering.faults.log_start();
        let options = journal.options().clone();
        let notify = Arc::new(notify);
        let engine_notify = Arc::clone(&notify);
        let engine = journal.start(self.geometry.stars, std::mem::take(&mut self.referenced_files), move |event| {
            engine_notify(event);
        })?;
        self.suspended.iter().for_each(|star| engine.suspend_snapshots(*star));
        self.requested.iter().for_each(|star| engine.request_snapshot(*star));
        self.tiering.start(engine.io_pool(), &options, self.geometry.stars);
        self.cold.reader = Some(engine.index_reader());
        let request_turn = Box::new(move || notify(Event::Kept));
        let is_idle = engine.is_incomplete();
        if is_idle {
            self.count_block_bytes();
        }
        self.journaling = Some(Journaling {
            request_turn,
            engine,
            last_turn: 0,
            is_idle,
            owed_bytes: 0,
            snapshot: None,
            referenced_files: BTreeSet::new(),
            logged: Vec::new(),
            bytes_when_full: None,
        });
        Ok(())
    }

    /// Waits until all records so far are on disk. Returns false after the timeout, or if the journal has failed.
    pub fn wait_for_journal(&self, timeout: Duration) -> bool {
        self.journaling.as_ref().is_none_or(|journaling| journaling.engine.wait_for(journaling.last_turn, timeout))
    }

    /// Returns whether the journal has everything in this store, so that the store can be rebuilt from it.
    pub fn is_in_journal(&self) -> bool {
        self.journaling.as_ref().is_some_and(|journaling| !journaling.engine.is_incomplete())
    }

    /// Returns whether a restart would recover from the journal.
    pub(super) fn recovers_from_journal(&self) -> bool {
        self.journaling.as_ref().is_some_and(|journaling| !journaling.is_idle && !journaling.engine.is_incomplete())
    }

    /// Returns those of the value files that neither the log nor a snapshot references, including snapshots in flight.
    pub(super) fn unreferenced_value_files(&self, files: impl Iterator<Item = u32>) -> Vec<u32> {
        let Some(Journaling { engine, snapshot, referenced_files, .. }) = &self.journaling else { return Vec::new() };
        let is_referenced = |file: &u32| {
            referenced_files.contains(file) || snapshot.iter().any(|snapshot| snapshot.values.contains(file))
        };
        engine.unreferenced(files.filter(|file| !is_referenced(file)))
    }

    /// Makes the server end another turn soon, so that background work continues on an idle server.
    pub(super) fn request_turn(&self) {
        if let Some(journaling) = &self.journaling {
            (journaling.request_turn)();
        }
    }

    /// Returns whether the disk is nearly full, or close to that. Space is then reclaimed as early as possible.
    pub(super) fn is_disk_low(&self) -> bool {
        self.journaling.as_ref().is_some_and(|journaling| {
            journaling.engine.is_low(self.tiering.copies.least_free_bytes(), LOW_MARGIN_BYTES)
        })
    }
}

impl store::Journal for MappedStore {
    fn note(&mut self, star: StarId, note: &Note) {
        let has_hidden = self.tiering.has_hidden();
        self.tiering.complete_stars.write(Notes::new(&self.memory, &self.geometry), star, note, has_hidden);
    }

    fn note_progress(&mut self, star: StarId, ready: Seq, committed: Seq) {
        Notes::new(&self.memory, &self.geometry).set_progress(star, ready, committed);
    }

    #[inline]
    fn note_applying(&mut self, star: StarId, seq: Seq, key: &Key, version: Option<Version>) {
        let next = Applying { seq, key_hash: key.hash(), version };
        self.memory.with_alias(|memory| Notes::new(memory, &self.geometry).set_applying(star, next));
    }

    fn note_version_floor(&mut self, star: StarId, version_floor: Version) {
        Notes::new(&self.memory, &self.geometry).set_version_floor(star, version_floor);
    }

    fn noted(&self, star: StarId) -> Option<Note> {
        self.tiering.complete_stars.read(Notes::new(&self.memory, &self.geometry), star)
    }

    fn write_journal(&mut self, number: u64, records: &mut Vec<u8>, count: usize) {
        if let Some(journaling) = self.journaling.as_mut().filter(|journaling| !journaling.is_idle) {
            journaling.owed_bytes = journaling.owed_bytes.saturating_add(records.len() as u64 * COPIED_PER_WRITTEN);
            journaling.last_turn = number;
            let last_value = journaling.logged.iter().map(|(_, spot)| *spot).max();
            journaling.logged.clear();
            journaling.engine.write_after(last_value, number, records, count);
        }
        records.clear();
    }

    fn log_placed(&mut self, place: Place) -> Option<ValueRef> {
        self.log_value(self.block_of(place))
    }

    fn log_object(&mut self, key: &Key) -> Option<ValueRef> {
        self.log_value(self.find(key)?.2)
    }

    fn place_reference(&mut self, key: &Key, encoding: StoredEncoding, value: &ValueRef) -> Result<Place, NoSpace> {
        self.place_stub(key, encoding, value)
    }

    fn placed_reference(&self, place: Place) -> Option<ValueRef> {
        let block = self.block_of(place);
        block.is_evicted().then(|| self.location_of(block).to_reference(self.trailer_at(block)))
    }

    fn read_reference(&self, key: &Key, encoding: StoredEncoding, value: &ValueRef) -> Result<Vec<u8>, ValueFault> {
        self.tiering.copies.files().ok_or(ValueFault::Damaged)?.read_value(key, encoding, value)
    }

    fn synced_journal(&self) -> u64 {
        self.journaling
            .as_ref()
            .map_or(0, |journaling| if journaling.is_idle { u64::MAX } else { journaling.engine.ackable_turn() })
    }

    fn settle_journal(&mut self) {
        self.journaling.iter().for_each(|journaling| journaling.engine.settle());
    }

    fn journal_usage(&self) -> Option<JournalUsage> {
        let mut usage = self.journaling.as_ref()?.engine.usage();
        usage.damaged_values = self.tiering.faults.damaged_count();
        usage.damaged_files += self.cold.damaged_stars().count() as u64 + self.outdated_snapshots();
        usage.repairs += self.tiering.faults.repairs;
        self.tiering.scrubber.report(&mut usage);
        Some(usage)
    }

    fn storage(&self) -> Option<StorageStatus> {
        let mut storage = self.journaling.as_ref()?.engine.storage();
        storage.key_index = self.key_index_status();
        storage.is_memory_full = !self.cold.is_enabled && self.is_close_to_reserve();
        self.tiering.faults.describe(&mut storage.disks);
        Some(storage)
    }

    fn journal_blocked_since(&self) -> Option<Time> {
        self.journaling.as_ref().filter(|journaling| !journaling.is_idle)?.engine.blocked_since()
    }

    fn disk_trouble(&self) -> Option<Time> {
        self.journaling.as_ref().filter(|journaling| !journaling.is_idle)?.engine.degraded_since()
    }

    fn rely_on_journal(&mut self, relies: bool) {
        if self.journaling.as_ref().is_none_or(|journaling| journaling.is_idle != relies) {
            return;
        }
        if !relies && !self.try_unhide_all() {
            // Only the journal has the evicted keys and values, so a restart must still recover from it.
            return;
        }
        let Some(journaling) = &mut self.journaling else { return };
        if !relies {
            journaling.snapshot = None;
            journaling.engine.mark_incomplete();
        }
        journaling.is_idle = !relies;
    }

    fn wants_snapshot(&mut self) -> Option<StarId> {
        self.maintain_snapshots()
    }

    fn begin_snapshot(&mut self, star: StarId, state: &[u8]) {
        self.start_snapshot(star, Some(state));
    }

    fn checkpoint_journal(&mut self, number: u64, records: &[u8]) {
        if let Some(journaling) = self.journaling.as_ref().filter(|journaling| !journaling.is_idle) {
            journaling.engine.checkpoint(number, records);
        }
    }

    fn suspend_snapshots(&mut self, star: StarId) {
        self.suspended.insert(star);
        self.requested.remove(&star);
        self.abandon_snapshot_of(star);
        if let Some(journaling) = &self.journaling {
            journaling.engine.suspend_snapshots(star);
        }
    }

    fn request_snapshot(&mut self, star: StarId) {
        self.suspended.remove(&star);
        self.requested.insert(star);
        if let Some(journaling) = &self.journaling {
            journaling.engine.request_snapshot(star);
            (journaling.request_turn)();
        }
    }

    fn has_requested_snapshot(&self, star: StarId) -> bool {
        if self.suspended.contains(&star) {
            return false;
        }
        // An idle journal takes no snapshots, and no restart relies on it.
        let journaling =
            self.journaling.as_ref().filter(|journaling| !journaling.is_idle && self.requested.contains(&star));
        journaling.is_none_or(|journaling| journaling.engine.has_requested_snapshot(star))
    }
}
