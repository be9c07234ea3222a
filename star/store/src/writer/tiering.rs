//! Tiering of large values between memory and the value log on disk: tracks which values are evicted, and where their copies are.
//!
//! Eviction uses a two-handed CLOCK. The front hand hides a value from readers of the mapped file, so the next read reaches the server
//! and marks the value as used. The back hand evicts values that are still hidden. A *stub* replaces each, and holds its disk location.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use star_core::{
    Clock, Key, StarId, Time,
    collections::Map,
    memory::{Budget, Consumer},
    store::{Object, Summary},
};
use xxhash_rust::xxh3::xxh3_64;

use super::MappedStore;
use crate::{
    block::Block,
    index::{Index, Position, Slot},
    journal::pause::PausePoints,
    journal::{IoPool, Job, JournalOptions, Stored, Stripes, ValueLog},
};

mod append;
mod census;
mod cold_values;
mod compaction;
mod complete_flags;
mod damaged_values;
mod eviction;
mod fetch;
mod fetch_cache;
mod file_table;
mod in_flight;
mod loans;
mod probation;
mod ranges;
mod references;
mod replaced;
mod scrub;
mod search;
mod stubs;
mod verification;
mod walk;

pub(super) use append::LOG_RESERVE_BYTES;
use compaction::Compaction;
use damaged_values::Faults;
use fetch_cache::FetchCache;
use file_table::FileTable;
use in_flight::{InFlight, Purpose};
use loans::Loan;
use probation::Probation;
use ranges::Ranges;
use replaced::ReplacedRun;
use scrub::Scrubber;
use search::Search;
use verification::Verification;
pub(super) use walk::{Reach, Step, Walk};

/// The time between two reviews of the disk's free space and of the value files.
const REVIEW_EVERY: Duration = Duration::from_millis(100);

/// Returns the most bytes of long reads in flight, and again of the cache. Short reads get a quarter of that, and the digests of blocks half.
fn disk_read_bytes_max() -> usize {
    (Budget::current().share(Consumer::DiskReads) as usize * 4 / 11).min(64 << 20)
}

/// The store's access to the value log.
#[derive(Default)]
enum Disk {
    /// There is no value log: all values are in memory.
    #[default]
    None,
    /// Synchronous writes, during a replay.
    Files(Arc<ValueLog>),
    /// Background reads and writes, while the server runs.
    IoPool(IoPool),
}

impl Disk {
    fn files(&self) -> Option<&ValueLog> {
        match self {
            Self::None => None,
            Self::Files(files) => Some(files),
            Self::IoPool(io_pool) => Some(io_pool.files()),
        }
    }
}

/// The state of eviction and of the value log.
#[derive(Default)]
pub(super) struct Tiering {
    disk: Disk,
    stripes: Stripes,
    /// The disk copies of values that are also in memory, by block offset.
    stored: Map<usize, Stored>,
    /// The blocks that the I/O thread writes from, oldest first.
    loans: VecDeque<Loan>,
    file_table: FileTable,
    /// This journal's share of the free space for values at the last review, less what was submitted since.
    disk_free_bytes: u64,
    /// Its share of the log's disk at the last review, if values go to other disks.
    log_free_bytes: Option<u64>,
    compaction: Compaction,
    pub(super) scrubber: Scrubber,
    pub(super) verification: Verification,
    pub(super) faults: Faults,
    search: Search,
    /// Keys that became readable since the server last asked for fetched keys.
    repaired: Vec<Key>,
    /// The number of objects that are hidden from readers of the mapped file: eviction candidates and evicted objects. Each key
    /// index counts as one more.
    hidden: Cell<u64>,
    evicted: u64,
    /// Bytes of blocks whose values are large enough to be evicted.
    large_bytes: u64,
    /// Bytes of all other objects' blocks, including stubs. Only a key index frees them.
    pub(super) key_bytes: u64,
    /// Bytes of the blocks in `stored`.
    stored_bytes: u64,
    /// Bytes placed since the clock hands last moved.
    placed_bytes: usize,
    /// The number of pages that each clock hand has passed.
    front_hand: u64,
    back_hand: u64,
    /// The pages that allocations have swept since the last review, less those that evictions have paid for.
    sweep_debt: u64,
    /// The keys whose stubs may be in the space for dirty marks, because the area was full.
    displaced_stubs: Vec<Key>,
    /// Values that were fetched from disk, but not loaded into the store.
    fetch_cache: FetchCache,
    in_flight: RefCell<InFlight>,
    ranges: Ranges,
    probation: Probation,
    replaced: VecDeque<ReplacedRun>,
    next_review: Time,
    /// The progress of reloading evicted values after a start.
    warming: Option<Walk>,
    pause_points: PausePoints,
    /// The stars that the server has recorded as complete.
    complete_stars: BTreeSet<StarId>,
}

impl Tiering {
    /// Counts a record of the value log as live.
    fn add_live(&mut self, stored: Stored, key_bytes: usize) {
        self.file_table.add_live(stored.spot.file, stored.record_bytes(key_bytes) as u64);
    }

    /// Counts a record of the value log as garbage.
    fn remove_live(&mut self, stored: Stored, key_bytes: usize) {
        self.file_table.remove_live(stored.spot.file, stored.record_bytes(key_bytes) as u64);
    }

    fn live_bytes_of(&self, file: u32) -> u64 {
        self.file_table.live_bytes_of(file)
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

    /// Returns the bytes of large values that only the write-ahead log has on disk.
    /// Snapshots must write them before the log can get shorter.
    pub(super) fn unstored_bytes(&self) -> u64 {
        self.large_bytes.saturating_sub(self.stored_bytes)
    }

    /// Returns the bytes of blocks in memory whose values have a copy in the value log.
    pub(super) fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    /// Returns the bytes of all live records in the value log.
    pub(super) fn live_total_bytes(&self) -> u64 {
        self.file_table.live_bytes()
    }

    /// Returns the bytes of blocks whose values a snapshot references instead of containing them.
    pub(super) fn large_bytes(&self) -> u64 {
        self.large_bytes
    }

    fn has_disk_space(&self, bytes: usize) -> bool {
        self.disk_free_bytes >= LOG_RESERVE_BYTES + bytes as u64
    }

    pub(super) fn measure_disk(&mut self) {
        self.disk_free_bytes = match &self.disk {
            Disk::None => 0,
            Disk::Files(files) => files.available_bytes(),
            Disk::IoPool(io_pool) => io_pool.available_bytes(),
        };
        if let Disk::IoPool(io_pool) = &self.disk {
            self.log_free_bytes = io_pool.available_log_bytes();
            self.stripes.measure(io_pool.files());
        }
    }

    /// Returns this journal's share of the free space for snapshots.
    pub(super) fn snapshot_free_bytes(&self) -> u64 {
        self.log_free_bytes.unwrap_or(self.disk_free_bytes)
    }

    /// Returns the free space for values or for snapshots, whichever is less.
    pub(super) fn least_free_bytes(&self) -> u64 {
        self.disk_free_bytes.min(self.snapshot_free_bytes())
    }

    fn files(&self) -> Option<&ValueLog> {
        self.disk.files()
    }

    /// Returns whether too many value writes are queued for the disk.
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

    /// Records that a block has moved to another offset.
    pub(super) fn record_move(&mut self, from: usize, to: usize) {
        if let Some(stored) = self.stored.remove(&from) {
            self.stored.insert(to, stored);
        }
    }

    /// Counts newly placed bytes, which set the pace of eviction.
    pub(super) fn record_placed(&mut self, bytes: usize) {
        self.placed_bytes += bytes;
    }

    /// Returns the bytes that reads from disk take on the heap.
    pub(super) fn heap_bytes(&self) -> u64 {
        (self.fetch_cache.heap_bytes() + self.ranges.heap_bytes() + self.in_flight.borrow().submitted_bytes()) as u64
    }

    pub(super) fn has_hidden(&self) -> bool {
        self.hidden.get() > 0
    }

    pub(super) fn has_evicted(&self) -> bool {
        self.evicted > 0
    }
}

impl MappedStore {
    /// Counts a newly published block as evictable, if its value is large enough.
    #[inline]
    pub(super) fn count_published(&mut self, block: Block) {
        if self.is_evictable(block) {
            self.tiering.large_bytes += block.shape.total() as u64;
        } else {
            self.tiering.key_bytes += block.shape.total() as u64;
        }
    }

    /// Uses the value log during a replay, on this thread.
    pub(super) fn attach_value_log(&mut self, files: &Arc<ValueLog>, options: &JournalOptions) {
        self.tiering.stripes = Stripes::new(files, options.segment_bytes);
        self.tiering.disk = Disk::Files(Arc::clone(files));
        self.tiering.measure_disk();
    }

    /// Hands reads and writes of the value log to the I/O threads, and starts the background work.
    pub(super) fn start_background_io(&mut self, io_pool: IoPool, options: &JournalOptions) {
        let tiering = &mut self.tiering;
        tiering.stripes = Stripes::new(io_pool.files(), options.segment_bytes);
        tiering.compaction.configure(options);
        tiering.pause_points = PausePoints::of(&options.directory);
        // The lengths include all changes so far.
        io_pool.files().take_changed();
        for (file, length) in io_pool.files().lengths() {
            tiering.file_table.set_length(file, Some(length));
        }
        let position = io_pool.scrub_position().map(|key| Walk::after(&key, self.geometry.stars));
        tiering.scrubber = Scrubber::new(Clock.now(), options, position.unwrap_or_default());
        tiering.disk = Disk::IoPool(io_pool);
        tiering.measure_disk();
        tiering.warming = tiering.has_evicted().then(Walk::default);
    }

    /// Does the background work of one turn. Returns whether it was time for a review.
    pub(super) fn maintain_values(&mut self, now: Time) -> bool {
        self.end_loans();
        self.handle_lost_files();
        if !self.tiering.replaced.is_empty() {
            self.evict_replaced();
        }
        self.evict_if_low();
        self.warm_up();
        self.compact();
        self.scrub(now);
        self.continue_census();
        self.continue_marking();
        self.continue_verification(now);
        let is_due = now >= self.tiering.next_review;
        if is_due {
            self.tiering.next_review = now + REVIEW_EVERY;
            self.tiering.sweep_debt = 0;
            self.tiering.faults.expire(now);
            self.tiering.fetch_cache.review();
            self.tiering.measure_disk();
            self.search_values();
            if !self.tiering.search.is_pending() {
                self.review_files(now);
            }
        }
        is_due
    }

    /// Makes compaction leave little garbage, even if the server is busy.
    pub(super) fn compact_thoroughly(&mut self) {
        self.tiering.compaction.is_thorough = true;
    }

    /// Recounts the bytes of a store that was reopened instead of rebuilt.
    pub(super) fn count_block_bytes(&mut self) {
        let (mut large_bytes, mut key_bytes) = (0, 0);
        for (_, slot, block) in self.keys.iter().flatten().filter_map(|key| self.find(&Key::new(key.as_str()))) {
            let sum = if slot.has_object() && self.is_evictable(block) { &mut large_bytes } else { &mut key_bytes };
            *sum += block.shape.total() as u64;
        }
        self.tiering.large_bytes = large_bytes;
        self.tiering.key_bytes = key_bytes;
    }

    /// Returns whether values may be evicted. They may not while a restart would recover from the store file instead of the journal.
    pub(super) fn can_evict(&self) -> bool {
        match self.tiering.disk {
            Disk::None => false,
            Disk::Files(_) => true,
            Disk::IoPool(_) => self.recovers_from_journal(),
        }
    }

    /// Returns the bytes that eviction could free.
    pub(super) fn evictable_bytes(&self) -> u64 {
        if self.can_evict() { self.tiering.large_bytes } else { 0 }
    }

    /// Counts one more object that readers of the mapped file do not see.
    pub(super) fn count_hidden(&mut self) {
        if !self.tiering.has_hidden() {
            self.set_complete_flags(false);
        }
        self.tiering.hidden.update(|hidden| hidden + 1);
    }

    /// Starts to fetch a key's value if it is evicted. Returns the bytes that are missing, or 0 if the value is available.
    ///
    /// A client's read also unhides an eviction candidate. This implements [`star_core::store::Store::missing_bytes`].
    pub(super) fn fetch_if_evicted(&self, key: &Key, by_client: bool) -> usize {
        if !self.tiering.has_hidden() {
            return 0;
        }
        let found = self.find(key).filter(|(_, slot, block)| slot.has_object() || block.is_hidden());
        let Some((position, _, block)) = found else { return self.missing_cold_bytes(key) };
        if !block.is_hidden() {
            return 0;
        }
        if !block.is_evicted() {
            if by_client {
                self.unhide(position, block);
            }
            return 0;
        }
        let stored = self.location_of(block);
        let version = block.version(&self.memory);
        if self.tiering.faults.of(key).is_none() {
            if self.tiering.fetch_cache.get(key, version).is_some() {
                if by_client {
                    self.load_from_cache_later(key, version);
                }
                return 0;
            }
            self.read_value(key, block, stored, if by_client { Purpose::Client } else { Purpose::Server });
        }
        (stored.value_bytes as usize).max(1)
    }

    /// Makes an eviction candidate visible again, so that the back hand skips it.
    fn unhide(&self, position: Position, block: Block) {
        let hash = xxh3_64(self.key_of(block));
        block.mark(&self.memory, 0);
        Index::replace(&*self.memory, position, Slot::new(hash, block.at, true, block.is_changing()));
        self.tiering.hidden.update(|hidden| hidden - 1);
    }

    /// Returns an object that is hidden from readers of the mapped file. An evicted value must have been fetched.
    pub(super) fn hidden_object(&self, key: &Key, block: Block) -> Object<'_> {
        let version = block.version(&self.memory);
        let value = if block.is_evicted() {
            self.tiering
                .fetch_cache
                .get(key, version)
                .expect("a value is used only after it was fetched: see `missing_bytes`")
        } else {
            self.value_of(block)
        };
        Object { value, encoding: block.told_encoding(), version }
    }

    pub(super) fn summary_of(&self, key: &Key, slot: Slot, block: Block) -> Option<Summary> {
        if block.is_evicted() {
            let Stored { value_bytes, digest, .. } = self.location_of(block);
            return Some(Summary { version: block.version(&self.memory), value_bytes: value_bytes as usize, digest });
        }
        let object = self.object_at(key, slot, block)?;
        Some(Summary { version: object.version, value_bytes: object.value.len(), digest: object.digest() })
    }

    /// Updates the accounting for an object that is being replaced or removed.
    pub(super) fn forget_value(&mut self, key: &Key, block: Block) {
        self.remove_from_catalog(key, block);
        if block.is_evicted() {
            self.tiering.evicted -= 1;
            self.tiering.uncount_key(block);
            self.tiering.forget_evicted(key, self.location_of(block));
        } else if self.is_evictable(block) {
            self.tiering.large_bytes = self.tiering.large_bytes.saturating_sub(block.shape.total() as u64);
            self.forget_copy(block);
        } else {
            self.tiering.uncount_key(block);
        }
        if block.is_hidden() {
            self.tiering.hidden.update(|hidden| hidden - 1);
        }
    }
}
