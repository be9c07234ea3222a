//! Tiering of large values between memory and the value log on disk: tracks which values are evicted, and where their copies are.
//!
//! Eviction uses a two-handed CLOCK. The front hand hides a value from readers of the mapped file, so the next read reaches the server
//! and marks the value as used. The back hand evicts values that are still hidden. A *stub* replaces each, and holds its disk location.
//!
//! The types here own the state and make the decisions. None of them knows the store: the files `value_*.rs` beside this one pass facts
//! in, and change blocks and slots.

mod census;
pub(super) mod clock;
mod cold_values;
pub(super) mod compaction;
mod complete_flags;
pub(super) mod copies;
pub(super) mod damaged_values;
mod fetch_cache;
mod file_table;
pub(super) mod in_flight;
mod probation;
mod ranges;
mod scrub;
mod search;
pub(super) mod verification;
pub(super) mod walk;

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use star_core::{
    Clock, Key, Time,
    memory::{Budget, Consumer},
};

use self::{
    clock::ClockHands,
    compaction::Compaction,
    complete_flags::CompleteStars,
    copies::Copies,
    damaged_values::Faults,
    fetch_cache::FetchCache,
    in_flight::{InFlight, Purpose},
    probation::Probation,
    ranges::Ranges,
    scrub::Scrubber,
    search::Search,
    verification::Verification,
    walk::{Reach, Step, Walk},
};
use super::{cold::ColdKeys, keys::SortedKeys};
use crate::{
    alloc::Allocator,
    block::Block,
    journal::{
        IoPool, JournalOptions, ValueRead,
        pause::{PausePoints, Point},
    },
};

/// The time between two reviews of the disk's free space and of the value files.
const REVIEW_EVERY: Duration = Duration::from_millis(100);

/// The number of keys that one step of the warm-up after a start visits.
pub(super) const WARM_UP_KEYS: usize = 64;

/// The warm-up starts a read only while fewer bytes are in flight, because each read has a buffer on the heap.
const WARM_UP_BYTES: u64 = 16 << 20;

/// Returns the most bytes of long reads in flight, and again of the cache. Short reads get a quarter of that, and the digests of blocks half.
fn disk_read_bytes_max() -> usize {
    (Budget::current().share(Consumer::DiskReads) as usize * 4 / 11).min(64 << 20)
}

/// The state of eviction and of the value log. Each visible field is a part that keeps its own state private.
#[derive(Default)]
pub(super) struct Tiering {
    pub(super) copies: Copies,
    pub(super) clock: ClockHands,
    pub(super) probation: Probation,
    pub(super) compaction: Compaction,
    pub(super) scrubber: Scrubber,
    pub(super) verification: Verification,
    pub(super) faults: Faults,
    pub(super) search: Search,
    /// Values that were fetched from disk, but not loaded into the store.
    pub(super) fetch_cache: FetchCache,
    pub(super) in_flight: RefCell<InFlight>,
    pub(super) ranges: Ranges,
    pub(super) complete_stars: CompleteStars,
    /// The number of objects that are hidden from readers of the mapped file: eviction candidates and evicted objects. Each key
    /// index counts as one more.
    hidden: Cell<u64>,
    evicted: u64,
    /// Bytes of blocks whose values are large enough to be evicted.
    large_bytes: u64,
    /// Bytes of all other objects' blocks, including stubs. Only a key index frees them.
    key_bytes: u64,
    next_review: Time,
    /// The progress of reloading evicted values after a start.
    warming: Option<Walk>,
    pause_points: PausePoints,
}

impl Tiering {
    /// Hands reads and writes of the value log to the I/O threads, and starts the background work.
    pub(super) fn start(&mut self, io_pool: IoPool, options: &JournalOptions, stars: u16) {
        self.compaction.configure(options);
        self.pause_points = PausePoints::of(&options.directory);
        let position = io_pool.scrub_position().map(|key| Walk::after(&key, stars));
        self.copies.start(io_pool, options);
        self.scrubber = Scrubber::new(Clock.now(), options, position.unwrap_or_default());
        self.warming = self.has_evicted().then(Walk::default);
    }

    /// Returns whether it is time for a review, and if so does the part that needs no store.
    #[inline]
    pub(super) fn begin_review(&mut self, now: Time) -> bool {
        let is_due = now >= self.next_review;
        if is_due {
            self.next_review = now + REVIEW_EVERY;
            self.clock.clear_debt();
            self.faults.expire(now);
            self.fetch_cache.review();
            self.copies.measure_disk();
        }
        is_due
    }

    /// Returns the bytes of large values that only the write-ahead log has on disk.
    /// Snapshots must write them before the log can get shorter.
    pub(super) fn unstored_bytes(&self) -> u64 {
        self.large_bytes.saturating_sub(self.copies.stored_bytes())
    }

    /// Returns the bytes of blocks whose values a snapshot references instead of containing them.
    pub(super) fn large_bytes(&self) -> u64 {
        self.large_bytes
    }

    pub(super) fn key_bytes(&self) -> u64 {
        self.key_bytes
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

    /// Counts an object's block. `is_large`: its value can be evicted.
    #[inline]
    pub(super) fn count_block(&mut self, block: Block, is_large: bool) {
        *(if is_large { &mut self.large_bytes } else { &mut self.key_bytes }) += block.shape.total() as u64;
    }

    #[inline]
    pub(super) fn uncount_block(&mut self, block: Block, is_large: bool) {
        let bytes = if is_large { &mut self.large_bytes } else { &mut self.key_bytes };
        *bytes = bytes.saturating_sub(block.shape.total() as u64);
    }

    pub(super) fn set_block_bytes(&mut self, large_bytes: u64, key_bytes: u64) {
        self.large_bytes = large_bytes;
        self.key_bytes = key_bytes;
    }

    pub(super) fn count_stub(&mut self, stub: Block) {
        self.evicted += 1;
        self.count_block(stub, false);
    }

    pub(super) fn uncount_stub(&mut self, stub: Block) {
        self.evicted -= 1;
        self.uncount_block(stub, false);
    }

    pub(super) fn count_hidden(&self) {
        self.hidden.update(|hidden| hidden + 1);
    }

    pub(super) fn uncount_hidden(&self) {
        self.hidden.update(|hidden| hidden - 1);
    }

    pub(super) fn is_compaction_paused(&self) -> bool {
        self.pause_points.is_paused(Point::ValueCompaction)
    }

    /// Starts to read a value or a range of it, unless the key is being read already.
    pub(super) fn start_read(&self, read: ValueRead, purpose: Purpose) {
        let Some(io_pool) = self.copies.io_pool() else { return };
        let mut in_flight = self.in_flight.borrow_mut();
        in_flight.add(read, purpose);
        in_flight.submit(io_pool);
    }

    /// Returns how many more bytes the warm-up after a start may read now. It keeps a quarter of the store free.
    #[inline]
    pub(super) fn warm_up_bytes(&mut self, allocator: &Allocator) -> u64 {
        let reads = self.in_flight.get_mut();
        if self.warming.is_none() || reads.len() >= WARM_UP_KEYS / 2 || self.pause_points.is_paused(Point::WarmUp) {
            return 0;
        }
        let spare_bytes = allocator.free_bytes().saturating_sub(allocator.limit_bytes() / 4);
        spare_bytes.min(WARM_UP_BYTES).saturating_sub(reads.wanted_bytes())
    }

    /// Returns the next key of the warm-up, which ends after the last one.
    pub(super) fn next_to_warm_up(&mut self, keys: &SortedKeys, cold: &ColdKeys) -> Option<Key> {
        let mut walk = self.warming.take()?;
        let Step::Resident(key) = walk.next(keys, cold, Reach::Resident) else { return None };
        self.warming = Some(walk);
        Some(key)
    }
}
