//! Tiering of large values between memory and the value log on disk: tracks which values are evicted, and where their copies are.
//!
//! Eviction uses a two-handed CLOCK. The front hand hides a value from readers of the mapped file, so the next read reaches the server
//! and marks the value as used. The back hand evicts values that are still hidden. A *stub* replaces each, and holds its disk location.
//!
//! The types here own the state and make the decisions. None of them knows the store: the files `value_*.rs` beside this one pass facts
//! in, and change blocks and slots.

mod census;
pub(super) mod clock;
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
    collections::BTreeSet,
    time::Duration,
};

use star_core::{
    Clock, Key, StarId, Time,
    memory::{Budget, Consumer},
};
use star_journal::{IoPool, JournalOptions, Record, Stored, Totals, ValueLog, ValueRead, pause::PausePoints};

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
    walk::Walk,
};
use crate::block::Block;

/// The time between two reviews of the disk's free space and of the value files.
const REVIEW_EVERY: Duration = Duration::from_millis(100);

/// The marks of damaged values make way for others if less than this fraction of them is repaired in a period.
const STALLED_DIVISOR: usize = 16;

/// Returns the most bytes of long reads in flight, and again of the cache. Short reads get a quarter of that, and the digests of blocks half.
fn disk_read_bytes_max() -> usize {
    (Budget::current().share(Consumer::DiskReads) as usize * 4 / 11).min(64 << 20)
}

/// The state of eviction and of the value log.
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
    /// Bytes of blocks whose values are large enough to be evicted. A snapshot references such values instead of containing them.
    pub(super) large_bytes: u64,
    /// Bytes of all other objects' blocks, including stubs. Only a key index frees them.
    pub(super) key_bytes: u64,
    next_review: Time,
    /// The progress of reloading evicted values after a start.
    pub(super) warming: Option<Walk>,
    pub(super) pause_points: PausePoints,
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

    /// Starts to read a value or a range of it, unless the key is being read already.
    pub(super) fn start_read(&self, read: ValueRead, purpose: Purpose) {
        let Some(io_pool) = self.copies.io_pool() else { return };
        let mut in_flight = self.in_flight.borrow_mut();
        in_flight.add(read, purpose);
        in_flight.submit(io_pool);
    }

    /// Counts the values of an index that a start has opened. If a file lacks some, a walk finds their keys.
    pub(super) fn count_cold_values(&mut self, cold: &Totals) {
        let lengths = self.copies.files().map_or_default(|files| files.lengths());
        for (file, (live_bytes, end)) in &cold.files {
            self.copies.file_table.add_live(*file, *live_bytes);
            if lengths.get(file).is_none_or(|length| length < end) {
                self.faults.start_marking();
            }
            // An index keeps a file's greatest length while it references the file. Once that is emptied, no start walks again.
            if lengths.get(file).is_some_and(|length| length < end)
                && self.copies.files().is_some_and(|files| !files.may_return(*file))
            {
                self.compaction.add_sources(&[*file].into());
            }
        }
    }

    /// Counts the values of an index that is dropped as garbage.
    pub(super) fn forget_cold_values(&mut self, star: StarId, cold: &Totals) {
        cold.files.iter().for_each(|(file, (live_bytes, _))| self.copies.file_table.remove_live(*file, *live_bytes));
        // A star that begins again may give these keys the same versions.
        self.fetch_cache = FetchCache::default();
        self.ranges = Ranges::default();
        self.faults.census.clear(star);
    }

    /// Counts an evicted value as garbage, because its object is replaced or removed.
    pub(super) fn forget_evicted(&mut self, key: &Key, stored: Stored) {
        self.copies.remove_live(stored, key.len());
        self.faults.clear(key);
        self.fetch_cache.remove(key);
        self.ranges.remove(key);
    }

    // Values whose copy on disk is damaged.

    /// Marks an evicted value as damaged, and searches this server's files for another copy.
    pub(super) fn mark_damaged(&mut self, key: &Key, stored: Stored) {
        self.faults.damaged.insert(key.as_str().into());
        let has_unused_copies = self.copies.files().is_some_and(ValueLog::has_unused_copies);
        self.search.add(key, stored, has_unused_copies);
    }

    /// Returns whether the value of a cold key is known to be unreadable.
    pub(super) fn is_lost(&self, key: &Key, record: &Record) -> bool {
        record.stored().is_some_and(|stored| self.is_copy_lost(key, stored))
    }

    fn is_copy_lost(&self, key: &Key, stored: Stored) -> bool {
        !self.copies.has_record(key, stored) || self.faults.corrupt.contains(stored)
    }

    /// Lets the key of a stub leave memory, and counts it if its value is lost. Returns false if a read or a repair still needs it.
    pub(super) fn release_stub(&mut self, star: StarId, key: &Key, stored: Stored, marks_max: usize) -> bool {
        let was_marked = self.faults.is_damaged(key);
        if self.in_flight.get_mut().contains(key) || !self.faults.release(key, marks_max) {
            return false;
        }
        if self.faults.census.is_active {
            if was_marked && self.copies.has_record(key, stored) {
                self.faults.corrupt.insert(stored);
            }
            if self.is_copy_lost(key, stored) {
                self.faults.census.adjust(star, key, 1);
            }
        }
        true
    }

    /// Stops counting a cold key, because it is loaded or replaced. Returns whether its value is lost.
    pub(super) fn uncount_cold(&mut self, star: StarId, key: &Key, stored: Stored) -> bool {
        let is_lost = self.is_copy_lost(key, stored);
        if is_lost {
            self.faults.corrupt.remove(stored);
            self.faults.census.adjust(star, key, -1);
        }
        is_lost
    }

    /// Records that files are lost. `resident` of their values are in memory, and the next snapshots write those again.
    pub(super) fn on_files_lost(&mut self, files: &BTreeSet<u32>, resident: u64, stars: u16) {
        self.faults.repairs += resident;
        self.faults.outdated_snapshots.extend((0..stars).map(StarId));
        self.faults.next_snapshots = Time::ZERO;
        self.faults.start_marking();
        self.verification.forget_all();
        // Compaction saves the evicted ones that are still readable.
        self.compaction.add_sources(files);
    }

    /// Returns the marked keys if hardly any is being repaired. They may leave memory until [`Faults::end_release`]. Otherwise values
    /// without a copy would keep all later ones from their repair.
    pub(super) fn release_stalled_marks(&mut self, now: Time, marks_max: usize) -> Vec<Key> {
        let faults = &mut self.faults;
        if !faults.is_full(marks_max) {
            return Vec::new();
        }
        let (since, repairs) = *faults.paused.get_or_insert((now, faults.repairs));
        if now.since(since) < self.compaction.idle_after || self.search.is_pending() {
            return Vec::new();
        }
        faults.paused = None;
        faults.is_releasing = faults.repairs - repairs <= (marks_max / STALLED_DIVISOR) as u64;
        if faults.is_releasing { faults.damaged_keys(None, marks_max) } else { Vec::new() }
    }
}
