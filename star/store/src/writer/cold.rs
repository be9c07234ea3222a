//! Values on disk: which ones are evicted, and where their copies are in the value log.
//!
//! Eviction uses a two-handed CLOCK. The front hand hides a value from readers of the mapped file, so the next read reaches the server
//! and marks the value as used. The back hand evicts values that are still hidden. A *stub* replaces each, and holds its place on disk.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use compact_str::CompactString;
use star_core::{
    Clock, Key, StarId, Time, Version,
    collections::Map,
    note::Note,
    store::{Encoding, NoSpace, Object, Summary},
};
use tracing::warn;
use xxhash_rust::xxh3::xxh3_64;

use super::MappedStore;
use crate::{
    block::{AWAY, Block},
    index::{Index, Position, Slot},
    journal::{Cursor, IoPool, Job, JournalOptions, Stored, VALUE_BYTES_MIN, ValueLog},
    notes::Notes,
};

mod compaction;
mod faults;
mod files;
mod leaving;
mod returning;
mod scrub;
mod search;
mod walk;

use compaction::Compaction;
use faults::Faults;
pub(super) use files::LOG_RESERVE_BYTES;
use returning::{AtHand, InFlight, Purpose};
use scrub::Scrubber;
use search::Search;
use walk::Walk;

/// The time between two reviews of the disk's free space and of the value files.
const REVIEW_EVERY: Duration = Duration::from_millis(100);

/// Where the values are that are not in memory.
#[derive(Default)]
enum Disk {
    /// Nowhere: all are in memory.
    #[default]
    None,
    /// While a server begins.
    Files(Arc<ValueLog>),
    IoPool(IoPool),
}

/// The state of eviction and of the value log.
#[derive(Default)]
pub(super) struct Cold {
    disk: Disk,
    cursor: Cursor,
    /// Where the values in memory are that are on disk as well, by their blocks.
    stored: Map<usize, Stored>,
    /// Bytes of the files that are needed.
    needed: BTreeMap<u32, u64>,
    /// The garbage that the value log may hold, beside a share of its live values.
    slack_bytes: u64,
    /// This journal's share of the disk's free space at the last review, less what was submitted since.
    pub(super) disk_free_bytes: u64,
    compaction: Compaction,
    pub(super) scrubber: Scrubber,
    pub(super) faults: Faults,
    search: Search,
    /// Keys that became readable since the server last asked for fetched keys.
    repaired: Vec<Key>,
    /// Objects that readers do not see: those that rest, and those that are away.
    hidden: Cell<u64>,
    away: u64,
    /// Bytes of blocks whose values may leave.
    large_bytes: u64,
    /// Bytes of the blocks in `stored`.
    stored_bytes: u64,
    /// Bytes placed since the hands have moved.
    placed_bytes: usize,
    /// How many pages the two have passed.
    rests: u64,
    leaves: u64,
    /// Values that were fetched, and have no room in memory.
    at_hand: AtHand,
    in_flight: RefCell<InFlight>,
    next_review: Time,
    /// After a start: how far values have been loaded again.
    warming: Option<Walk>,
    /// The stars whose objects are all here, as the server says.
    whole: BTreeSet<StarId>,
}

impl Cold {
    /// A value is to be at this place from now on.
    fn need(&mut self, stored: Stored, key_bytes: usize) {
        *self.needed.entry(stored.spot.file).or_default() += stored.record_bytes(key_bytes) as u64;
    }

    /// Nobody needs it there any more.
    fn spend(&mut self, stored: Stored, key_bytes: usize) {
        let needed = self.needed.entry(stored.spot.file).or_default();
        *needed = needed.saturating_sub(stored.record_bytes(key_bytes) as u64);
        if *needed == 0 {
            self.needed.remove(&stored.spot.file);
        }
    }

    fn needed_of(&self, file: u32) -> u64 {
        self.needed.get(&file).copied().unwrap_or_default()
    }

    /// Records the disk copy of a value in memory.
    fn add_copy(&mut self, block: Block, stored: Stored) {
        self.stored.insert(block.at, stored);
        self.stored_bytes += block.shape.total() as u64;
    }

    fn take_copy(&mut self, block: Block) -> Option<Stored> {
        let stored = self.stored.remove(&block.at)?;
        self.stored_bytes -= block.shape.total() as u64;
        Some(stored)
    }

    /// Bytes of large values that only the log has on disk. Snapshots must write them before the log can get shorter.
    pub(super) fn unstored_bytes(&self) -> u64 {
        self.large_bytes.saturating_sub(self.stored_bytes)
    }

    /// Bytes of blocks whose values snapshots do not hold themselves.
    pub(super) fn large_bytes(&self) -> u64 {
        self.large_bytes
    }

    fn has_disk_space(&self, bytes: usize) -> bool {
        self.disk_free_bytes >= LOG_RESERVE_BYTES + bytes as u64
    }

    fn measure_disk(&mut self) {
        self.disk_free_bytes = match &self.disk {
            Disk::None => 0,
            Disk::Files(files) => files.available_bytes(),
            Disk::IoPool(io_pool) => io_pool.available_bytes(),
        };
    }

    fn files(&self) -> Option<&ValueLog> {
        match &self.disk {
            Disk::None => None,
            Disk::Files(files) => Some(files),
            Disk::IoPool(io_pool) => Some(io_pool.files()),
        }
    }

    /// Whether the disk is behind with values.
    pub(super) fn is_behind(&self) -> bool {
        matches!(&self.disk, Disk::IoPool(io_pool) if io_pool.is_behind())
    }

    fn submit(&self, job: Job) -> bool {
        match (&self.disk, job) {
            (Disk::IoPool(io_pool), job) => io_pool.submit(job),
            (Disk::Files(files), Job::Write(spot, record)) => return files.write(spot, &record).is_ok(),
            _ => return false,
        }
        true
    }

    /// A block lies elsewhere.
    pub(super) fn moved(&mut self, from: usize, to: usize) {
        if let Some(stored) = self.stored.remove(&from) {
            self.stored.insert(to, stored);
        }
    }

    /// A value was placed.
    pub(super) fn placed(&mut self, bytes: usize) {
        self.placed_bytes += bytes;
    }

    /// An object has come to memory that may leave it again.
    pub(super) fn published(&mut self, block: Block) {
        if block.shape.value_bytes() >= VALUE_BYTES_MIN {
            self.large_bytes += block.shape.total() as u64;
        }
    }

    pub(super) fn hides_any(&self) -> bool {
        self.hidden.get() > 0
    }

    pub(super) fn has_any_away(&self) -> bool {
        self.away > 0
    }
}

impl MappedStore {
    /// Uses the value log during a replay, on this thread.
    pub(super) fn have_values(&mut self, files: &Arc<ValueLog>, options: &JournalOptions) {
        self.cold.cursor = Cursor::after(files.last()).with_file_bytes(options.segment_bytes);
        self.cold.disk = Disk::Files(Arc::clone(files));
        self.cold.measure_disk();
    }

    /// Hands reads and writes of the value log to the I/O threads, and starts the background work.
    pub(super) fn start_background_io(&mut self, io_pool: IoPool, options: &JournalOptions) {
        let cold = &mut self.cold;
        cold.cursor = Cursor::after(io_pool.files().last()).with_file_bytes(options.segment_bytes);
        cold.slack_bytes = options.slack_bytes;
        cold.disk = Disk::IoPool(io_pool);
        cold.measure_disk();
        cold.warming = cold.has_any_away().then(Walk::default);
        cold.scrubber = Scrubber::new(Clock.now(), options);
    }

    /// Does the background work of one turn. Returns whether it was time for a review.
    pub(super) fn tend_values(&mut self, now: Time) -> bool {
        self.evict_if_low();
        self.warm_up();
        self.compact();
        self.scrub(now);
        let is_due = now >= self.cold.next_review;
        if is_due {
            self.cold.next_review = now + REVIEW_EVERY;
            self.cold.faults.expire(now);
            self.cold.measure_disk();
            for file in self.cold.files().map(ValueLog::take_lost).unwrap_or_default() {
                self.found_lost(file);
            }
            self.search_values();
            if !self.cold.search.is_pending() {
                self.review_files(now);
            }
        }
        is_due
    }

    /// Counts what may leave of a store that was opened as it was left.
    pub(super) fn count_large(&mut self) {
        let sizes = self.keys.iter().flatten().filter_map(|key| {
            let (_, slot, block) = self.find(&Key::new(key.as_str()))?;
            let is_large = slot.has_object() && block.shape.value_bytes() >= VALUE_BYTES_MIN;
            is_large.then_some(block.shape.total() as u64)
        });
        self.cold.large_bytes = sizes.sum();
    }

    /// Whether values may leave memory: not while the store itself is what a start goes on with.
    fn may_leave(&self) -> bool {
        match self.cold.disk {
            Disk::None => false,
            Disk::Files(_) => true,
            Disk::IoPool(_) => self.is_kept_by_journal(),
        }
    }

    /// What could be free if values left.
    pub(super) fn could_leave_bytes(&self) -> u64 {
        if self.may_leave() { self.cold.large_bytes } else { 0 }
    }

    /// Adds an evicted object of a snapshot; the caller records its name. `is_missing`: its file is absent or too short.
    pub(super) fn insert_away(
        &mut self,
        key: &Key,
        (encoding, version): (Encoding, Version),
        stored: Stored,
        is_missing: bool,
    ) -> Result<(), NoSpace> {
        let block = self.new_stub(key, encoding)?;
        self.fill_away(block, key, version, stored, 0);
        self.count_evicted(key, stored);
        self.insert(key, Slot::new(key.hash(), block.at, false, true));
        if is_missing {
            self.cold.faults.mark_damaged(key);
        }
        Ok(())
    }

    fn new_stub(&mut self, key: &Key, encoding: Encoding) -> Result<Block, NoSpace> {
        if !self.has_entry_for(key) {
            return Err(self.no_space(Stored::BYTES));
        }
        self.new_block(key, encoding, Stored::BYTES)
    }

    /// Counts an object that enters the store as a stub.
    fn count_evicted(&mut self, key: &Key, stored: Stored) {
        self.count_hidden();
        self.cold.need(stored, key.len());
        self.cold.search.add(key, stored);
        self.cold.away += 1;
    }

    /// Counts one more object that readers of the mapped file do not see.
    fn count_hidden(&mut self) {
        if !self.cold.hides_any() {
            self.note_all(false);
        }
        self.cold.hidden.update(|hidden| hidden + 1);
    }

    fn fill_away(&self, block: Block, key: &Key, version: Version, stored: Stored, flags: u8) {
        self.memory.write(block.value_at(), &stored.to_bytes());
        block.seal(&self.memory, version, key.hash(), 0);
        block.mark(&self.memory, AWAY | flags);
    }

    /// Where the value of an object is that is away.
    pub(super) fn whereabouts(&self, block: Block) -> Stored {
        Stored::from_bytes(self.value_of(block)).expect("a block that says where its value is")
    }

    /// See [`star_core::store::Store::missing_bytes`].
    pub(super) fn missing(&self, key: &Key, by_client: bool) -> usize {
        if !self.cold.hides_any() {
            return 0;
        }
        let Some((position, _, block)) = self.find(key).filter(|(.., block)| block.is_hidden()) else { return 0 };
        if !block.is_away() {
            if by_client {
                self.wake(position, block);
            }
            return 0;
        }
        let (stored, version) = (self.whereabouts(block), block.version(&self.memory));
        if self.cold.faults.of(key).is_none() {
            if self.cold.at_hand.get(key, version).is_some() {
                return 0;
            }
            self.read_value(key, block, stored, if by_client { Purpose::Client } else { Purpose::Server });
        }
        (stored.value_bytes as usize).max(1)
    }

    /// A value that rests is read: it stays.
    fn wake(&self, position: Position, block: Block) {
        let hash = xxh3_64(self.key_of(block));
        block.mark(&self.memory, 0);
        Index::replace(&*self.memory, position, Slot::new(hash, block.at, true, block.is_changing()));
        self.cold.hidden.update(|hidden| hidden - 1);
    }

    /// An object that readers do not see.
    pub(super) fn hidden_object(&self, key: &Key, block: Block) -> Object<'_> {
        let version = block.version(&self.memory);
        let value = if block.is_away() {
            self.cold.at_hand.get(key, version).expect("a value is used only when it is at hand: see `missing_bytes`")
        } else {
            self.value_of(block)
        };
        Object { value, encoding: block.told_encoding(), version }
    }

    pub(super) fn summary_of(&self, key: &Key, slot: Slot, block: Block) -> Option<Summary> {
        if block.is_away() {
            let Stored { value_bytes, digest, .. } = self.whereabouts(block);
            return Some(Summary { version: block.version(&self.memory), value_bytes: value_bytes as usize, digest });
        }
        let object = self.object_at(key, slot, block)?;
        Some(Summary { version: object.version, value_bytes: object.value.len(), digest: object.digest() })
    }

    /// The object in a block is replaced or removed.
    pub(super) fn forget_value(&mut self, key: &Key, block: Block) {
        if block.is_away() {
            self.cold.away -= 1;
            self.cold.spend(self.whereabouts(block), key.len());
            self.cold.faults.clear(key);
            self.cold.at_hand.remove(key);
        } else if block.shape.value_bytes() >= VALUE_BYTES_MIN {
            self.cold.large_bytes = self.cold.large_bytes.saturating_sub(block.shape.total() as u64);
            self.forget_copy(block);
        }
        if block.is_hidden() {
            self.cold.hidden.update(|hidden| hidden - 1);
        }
    }

    /// The store itself is what a start goes on with from now on. False if it does not have everything in memory.
    pub(super) fn has_all_in_memory(&mut self) -> bool {
        if self.cold.has_any_away() {
            warn!(
                "the cluster has a server without a journal, but this server has evicted values, so it still relies on its own journal. \
                 Set [journal] sync = \"always\" on the other server"
            );
            return false;
        }
        if self.cold.hides_any() {
            let keys: Vec<CompactString> = self.keys.iter().flatten().cloned().collect();
            for key in &keys {
                self.missing(&Key::new(key.as_str()), true);
            }
        }
        self.note_all(true);
        true
    }

    /// Notes what the server says of a star. While readers do not see all objects, a program that knows of no journals must not take
    /// the file for whole.
    pub(super) fn write_note(&mut self, star: StarId, note: &Note) {
        if note.whole {
            self.cold.whole.insert(star);
        } else {
            self.cold.whole.remove(&star);
        }
        let whole = note.whole && !self.cold.hides_any();
        Notes::new(&self.memory, &self.geometry).write(star, &Note { whole, ..*note });
    }

    /// Returns what the server recorded of a star. The file's own flag is off while values are hidden.
    pub(super) fn read_note(&self, star: StarId) -> Option<Note> {
        let note = Notes::new(&self.memory, &self.geometry).read(star)?;
        Some(Note { whole: note.whole || self.cold.whole.contains(&star), ..note })
    }

    /// Sets the flag in the file for all stars that the server recorded as complete, also in an earlier run.
    fn note_all(&mut self, is_whole: bool) {
        for star in (0..self.geometry.stars).map(StarId) {
            if let Some(note) = self.read_note(star).filter(|note| note.whole) {
                self.cold.whole.insert(star);
                Notes::new(&self.memory, &self.geometry).write(star, &Note { whole: is_whole, ..note });
            }
        }
    }
}
