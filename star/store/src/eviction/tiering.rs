//! Tiering of large values between memory and the value log on disk: tracks which values are evicted, and where their copies are.
//!
//! Eviction uses a two-handed CLOCK. The front hand hides a value from readers of the mapped file, so the next read reaches the server
//! and marks the value as used. The back hand evicts values that are still hidden. A *stub* replaces each, and holds its disk location.
//!
//! [`Tiering`] changes the blocks and slots of the table. The types in its folder own its state, and make the decisions.

pub(crate) mod clock;
pub(crate) mod copies;
pub(crate) mod damaged_values;
pub(crate) mod in_flight;
pub(crate) mod scrub;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    ops::Range,
    time::Duration,
};

use star_core::{
    Clock, Key, StarId, Time, Version,
    memory::{Budget, Consumer},
    planted::is_planted,
    store::{self, Modified, Object, StoredEncoding, Summary},
};
use star_journal::{
    IoPool, JournalOptions, Record, Spot, Stored, Totals, VALUE_BYTES_MIN, ValueLog, ValueRead, WHOLE_READ_BYTES_MAX,
    pause::PausePoints,
};
use xxhash_rust::xxh3::xxh3_64;

use self::{
    clock::{ClockHands, ClockStep, PAGE_COST, Probation},
    copies::{Compaction, Copies},
    damaged_values::{CompleteStars, Faults, Search},
    in_flight::{FetchCache, InFlight, Purpose, Ranges},
    scrub::{Scrubber, Step, Verification, Walk},
};
use super::cold::{ColdKeys, cache::Occupancy};
use crate::{
    block::{Block, CHANGING, EVICTED, EVICTION_CANDIDATE, Shape},
    index::{Index, Position, Slot},
    table::{BlockTracker, Table},
};

/// About how much longer an object's entry is than its block, because of the trailer with its time.
const ENTRY_EXTRA_BYTES: u64 = 16;

/// The most stubs that are remembered for a move into the area. Further ones stay among the dirty marks.
const DISPLACED_STUBS_MAX: usize = 4096;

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
pub(crate) struct Tiering {
    pub(crate) copies: Copies,
    pub(crate) clock: ClockHands,
    pub(super) probation: Probation,
    pub(crate) compaction: Compaction,
    pub(crate) scrubber: Scrubber,
    pub(crate) verification: Verification,
    pub(crate) faults: Faults,
    pub(crate) search: Search,
    /// Values that were fetched from disk, but not loaded into the store.
    pub(super) fetch_cache: FetchCache,
    pub(crate) in_flight: RefCell<InFlight>,
    pub(crate) ranges: Ranges,
    pub(crate) complete_stars: CompleteStars,
    /// The number of objects that are hidden from readers of the mapped file: eviction candidates and evicted objects. Each key
    /// index counts as one more.
    hidden: Cell<u64>,
    evicted: u64,
    /// Bytes of blocks whose values are large enough to be evicted. A snapshot references such values instead of containing them.
    pub(crate) large_bytes: u64,
    /// Bytes of all other objects' blocks, including stubs. Only a key index frees them.
    pub(super) key_bytes: u64,
    /// The keys whose stubs may be in the space for dirty marks, because the area was full.
    displaced_stubs: Vec<Key>,
    next_review: Time,
    /// The progress of reloading evicted values after a start.
    pub(super) warming: Option<Walk>,
    pub(super) pause_points: PausePoints,
}

impl Tiering {
    /// Hands reads and writes of the value log to the I/O threads, and starts the background work.
    pub(crate) fn start(&mut self, io_pool: IoPool, options: &JournalOptions, stars: u16) {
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
    pub(crate) fn unstored_bytes(&self) -> u64 {
        self.large_bytes.saturating_sub(self.copies.stored_bytes())
    }

    /// Returns the bytes that reads from disk take on the heap.
    pub(crate) fn heap_bytes(&self) -> u64 {
        (self.fetch_cache.heap_bytes() + self.ranges.heap_bytes() + self.in_flight.borrow().submitted_bytes()) as u64
    }

    pub(crate) fn has_hidden(&self) -> bool {
        self.hidden.get() > 0
    }

    pub(crate) fn has_evicted(&self) -> bool {
        self.evicted > 0
    }

    /// Counts an object's block. `is_large`: its value can be evicted.
    #[inline]
    pub(crate) fn count_block(&mut self, block: Block, is_large: bool) {
        *(if is_large { &mut self.large_bytes } else { &mut self.key_bytes }) += block.shape.total() as u64;
    }

    #[inline]
    pub(crate) fn uncount_block(&mut self, block: Block, is_large: bool) {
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

    pub(super) fn uncount_hidden(&self) {
        self.hidden.update(|hidden| hidden - 1);
    }

    /// Starts to read a value or a range of it, unless the key is being read already.
    pub(crate) fn start_read(&self, read: ValueRead, purpose: Purpose) {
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
    pub(crate) fn forget_cold_values(&mut self, star: StarId, cold: &Totals) {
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
    pub(crate) fn mark_damaged(&mut self, key: &Key, stored: Stored) {
        self.faults.damaged.insert(key.as_str().into());
        let has_unused_copies = self.copies.files().is_some_and(ValueLog::has_unused_copies);
        self.search.add(key, stored, has_unused_copies);
    }

    /// Returns whether the value of a cold key is known to be unreadable.
    pub(super) fn is_lost(&self, key: &Key, record: &Record) -> bool {
        record.stored().is_some_and(|stored| self.is_copy_lost(key, stored))
    }

    /// Returns whether the value of a stub is marked as damaged, or will be by the current walk.
    pub(super) fn is_stub_lost(&self, key: &Key, stored: Stored) -> bool {
        self.faults.is_damaged(key) || self.faults.is_marking() && self.is_copy_lost(key, stored)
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
    fn on_files_lost(&mut self, files: &BTreeSet<u32>, resident: u64, stars: u16) {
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

    // Counts the bytes of objects.

    /// Counts a newly published block as evictable, if its value is large enough.
    #[inline]
    pub(crate) fn count_published(&mut self, table: &Table, block: Block) {
        self.count_block(block, is_evictable(table, block));
    }

    /// Recounts the bytes of a store that was reopened instead of rebuilt.
    pub(crate) fn count_block_bytes(&mut self, table: &Table) {
        let (mut large_bytes, mut key_bytes) = (0, 0);
        for (_, slot, block) in table.keys.iter().flatten().filter_map(|key| table.find(&Key::new(key.as_str()))) {
            let sum = if slot.has_object() && is_evictable(table, block) { &mut large_bytes } else { &mut key_bytes };
            *sum += block.shape.total() as u64;
        }
        self.large_bytes = large_bytes;
        self.key_bytes = key_bytes;
    }

    /// Counts one more object that readers of the mapped file do not see.
    pub(super) fn count_hidden(&mut self, table: &mut Table) {
        if !self.has_hidden() {
            self.complete_stars.set_flags(&table.memory, &table.geometry, false);
        }
        self.hidden.update(|hidden| hidden + 1);
    }

    #[inline]
    pub(super) fn occupancy(&self, table: &Table) -> Occupancy {
        Occupancy {
            key_bytes: self.key_bytes,
            limit_bytes: table.allocator.limit_bytes(),
            reserve_bytes: table.memory_reserve(),
            objects: table.objects,
            placed: table.placed,
            entries_limit: table.index.entries_limit(),
        }
    }

    /// Estimates the bytes of the objects that have no copy in the value log.
    pub(super) fn unstored_object_bytes(&self, table: &Table) -> u64 {
        table.allocator.used_bytes().saturating_sub(self.copies.stored_bytes() + table.placed_bytes())
    }

    /// Estimates the disk space that all objects need.
    pub(crate) fn object_bytes(&self, table: &Table) -> u64 {
        self.unstored_object_bytes(table) + self.copies.live_total_bytes()
    }

    /// Estimates the file size of one star's snapshot.
    pub(super) fn snapshot_bytes_estimate(&self, table: &Table) -> u64 {
        let block_bytes = table.allocator.used_bytes().saturating_sub(self.large_bytes);
        (block_bytes + table.objects * ENTRY_EXTRA_BYTES) / u64::from(table.geometry.stars)
    }

    // Gives values a copy on disk.

    /// Ensures that a value in memory has a copy on disk, in a file that stays. `None` if it cannot be written.
    /// `is_logged`: the log's next batch waits for the copy.
    pub(crate) fn store_value(
        &mut self,
        table: &Table,
        cold: &mut ColdKeys,
        block: Block,
        is_logged: bool,
    ) -> Option<Stored> {
        let known = self.copies.of(block);
        if known.is_some_and(|stored| !self.compaction.empties(stored.spot.file)) {
            return known;
        }
        if !self.copies.has_disk_space(block.shape.total()) {
            return known;
        }
        let digest = digest_of(table, block);
        let stored = self.copies.lend(&table.memory, block, digest, is_logged).or_else(|| {
            let record = [table.key_of(block), table.value_of(block)].concat();
            self.copies.append(record, block.key_range().1, digest)
        });
        let Some(stored) = stored else { return known };
        self.forget_copy(table, cold, block);
        self.copies.add_copy(block, stored);
        cold.record_relocation(table, block);
        Some(stored)
    }

    /// Stops relying on the disk copy of a value in memory.
    pub(super) fn forget_copy(&mut self, table: &Table, cold: &mut ColdKeys, block: Block) {
        if self.copies.forget(block) {
            cold.record_relocation(table, block);
        }
    }

    /// Writes an evicted value to a new location. Returns false, and changes nothing, if it cannot be written.
    pub(super) fn rewrite_evicted(
        &mut self,
        table: &mut Table,
        cold: &mut ColdKeys,
        key: &Key,
        block: Block,
        value: &[u8],
    ) -> bool {
        if !self.copies.has_disk_space(key.len() + value.len()) {
            return false;
        }
        let before = location_of(table, block);
        let record = [key.as_str().as_bytes(), value].concat();
        let Some(stored) = self.copies.append(record, key.len(), before.digest) else { return false };
        table.memory.write(block.value_at(), &stored.to_bytes());
        self.copies.remove_live(before, key.len());
        cold.record_relocation(table, block);
        true
    }

    /// Returns the disk copy of a key's value, whether or not the value is in memory.
    pub(super) fn disk_copy(&self, table: &Table, key: &Key) -> Option<(Block, Stored)> {
        let (.., block) = table.find(key)?;
        let stored = if block.is_evicted() { location_of(table, block) } else { self.copies.of(block)? };
        Some((block, stored))
    }

    // Evicts values.

    /// Advances the clock hands until `budget` is spent. Fails with the location of a candidate that is not on disk yet.
    pub(super) fn sweep(&mut self, table: &mut Table, cold: &mut ColdKeys, budget: usize) -> Result<(), Spot> {
        let pages = table.pages();
        let mut spent = 0;
        while spent < budget {
            let step = self.clock.next(pages);
            spent += match step {
                ClockStep::Hide(page) => self.hide_page(table, cold, page),
                ClockStep::Evict(page) => self.evict_page(table, cold, page)?,
            };
            spent += PAGE_COST;
            self.clock.advance(step);
            if matches!(step, ClockStep::Evict(_)) {
                self.move_displaced_stubs(table);
            }
        }
        Ok(())
    }

    /// Runs the front hand over a page: writes its clean, unpinned large values to disk and hides them. Returns their bytes.
    fn hide_page(&mut self, table: &mut Table, cold: &mut ColdKeys, page: usize) -> usize {
        let blocks = large_blocks(table, page);
        let pinned = table.pinned_among(&blocks);
        let hidden = blocks.into_iter().filter(|block| !pinned.contains(&block.at) && self.hide(table, cold, *block));
        hidden.map(|block| block.shape.value_bytes()).sum()
    }

    /// Runs the back hand over a page: replaces each value that is still hidden with a stub. Returns their bytes.
    fn evict_page(&mut self, table: &mut Table, cold: &mut ColdKeys, page: usize) -> Result<usize, Spot> {
        large_blocks(table, page)
            .into_iter()
            .filter(|block| block.is_hidden())
            .map(|block| self.evict(table, cold, block))
            .sum()
    }

    /// Evicts a value without regard to the clock. Returns false if it is pinned, dirty, or not on disk yet.
    pub(super) fn evict_now(&mut self, table: &mut Table, cold: &mut ColdKeys, block: Block) -> bool {
        let is_written = |stored: Stored| self.copies.is_written(stored.spot);
        if table.rooms.holds(block.at) || !self.copies.of(block).is_some_and(is_written) {
            return false;
        }
        (block.is_hidden() || self.hide(table, cold, block))
            && table
                .block_at(block.at)
                .is_some_and(|hidden| self.evict(table, cold, hidden).is_ok_and(|bytes| bytes > 0))
    }

    /// Writes a clean value to disk, and hides it from readers of the mapped file. Returns false if it cannot, or if the value is pinned.
    fn hide(&mut self, table: &mut Table, cold: &mut ColdKeys, block: Block) -> bool {
        let Some((position, slot)) = table.slot_of(block).filter(|(_, slot)| slot.has_object() && !slot.is_dirty())
        else {
            return false;
        };
        if self.store_value(table, cold, block, false).is_none() {
            return false;
        }
        self.count_hidden(table);
        // A reader may pin the block until the slot changes, and then reads its head in place. The scan of the pins begins with
        // a fence: either it finds that pin, or the reader finds the changed slot and drops the pin.
        Index::replace(&*table.memory, position, slot.without_object().with_dirty(true));
        if table.limbo.is_pinned(&table.memory, block) {
            Index::replace(&*table.memory, position, slot);
            self.uncount_hidden();
            return false;
        }
        block.mark(&table.memory, EVICTION_CANDIDATE);
        true
    }

    /// Makes an eviction candidate visible again, so that the back hand skips it.
    pub(super) fn unhide(&self, table: &Table, position: Position, block: Block) {
        let hash = xxh3_64(table.key_of(block));
        block.mark(&table.memory, 0);
        Index::replace(&*table.memory, position, Slot::new(hash, block.at, true, block.is_changing()));
        self.uncount_hidden();
    }

    /// Replaces a hidden value with a stub. Returns its bytes, or 0 if it stays. Fails with its location if it is not on disk yet.
    fn evict(&mut self, table: &mut Table, cold: &mut ColdKeys, block: Block) -> Result<usize, Spot> {
        let Some((position, _)) = table.slot_of(block) else { return Ok(0) };
        // The copy that the front hand wrote may have been found damaged since.
        let Some(stored) = self.store_value(table, cold, block, false) else { return Ok(0) };
        if self.copies.files().is_some_and(|files| !files.is_written(stored.spot)) {
            return Err(stored.spot);
        }
        if self.copies.files().is_some_and(ValueLog::has_lost) {
            // The record may have been discarded with its disk.
            return Ok(0);
        }
        let Ok(name) = str::from_utf8(table.key_of(block)) else { return Ok(0) };
        let key = Key::new(name);
        let written = block.written(&table.memory);
        let trailer = table.trailer_at(block).to_vec();
        let shape = Shape::new(key.len(), Stored::BYTES + trailer.len())
            .expect("a stub is shorter than the value that it replaces");
        let in_area =
            table.allocator.allocate_beyond_limit(shape.total()).map(|offset| table.geometry.area_at + offset);
        // The area may be completely full, so the stub can fall back to the space for dirty marks.
        let at = in_area.or_else(|| Some(table.geometry.marks_at + table.marks.allocate(shape.total())?));
        let Some(at) = at else { return Ok(0) };
        let stub = Block::create(&table.memory, at, &key, block.told_encoding(), shape);
        fill_stub(table, stub, &key, written, (stored, &trailer), if block.is_changing() { CHANGING } else { 0 });
        Index::replace(&*table.memory, position, Slot::new(key.hash(), stub.at, false, true));
        if in_area.is_none() && self.displaced_stubs.len() < DISPLACED_STUBS_MAX {
            self.displaced_stubs.push(key);
        }
        self.clock.record_evicted(block.shape.total());
        self.copies.take_copy(block);
        self.uncount_block(block, true);
        self.count_stub(stub);
        table.free_block(&mut self.copies, block);
        Ok(stored.value_bytes as usize)
    }

    /// Moves stubs from the space for dirty marks into the area, before new values take what eviction has freed there.
    ///
    /// Otherwise they would fill that space, and no further value could be evicted from a full area.
    pub(super) fn move_displaced_stubs(&mut self, table: &mut Table) {
        if is_planted("stubs-stay-displaced") {
            return;
        }
        while let Some(key) = self.displaced_stubs.last() {
            let found = table.find(key).filter(|(.., block)| block.is_evicted() && block.at < table.geometry.area_at);
            if let Some((position, slot, stub)) = found {
                let hash = key.hash();
                let Some(offset) = table.allocator.allocate_beyond_limit(stub.shape.total()) else { return };
                let at = table.geometry.area_at + offset;
                table.memory.copy_within(stub.at, at, stub.shape.total());
                Index::replace(&*table.memory, position, Slot::new(hash, at, slot.has_object(), slot.is_dirty()));
                table.free_block(&mut self.copies, stub);
            }
            self.displaced_stubs.pop();
        }
    }

    /// Evicts values on probation beyond their part of the store, until `free_bytes` are free. Returns whether they are.
    pub(super) fn evict_on_probation(&mut self, table: &mut Table, cold: &mut ColdKeys, free_bytes: u64) -> bool {
        let store_bytes = table.allocator.limit_bytes();
        let mut skipped = Vec::new();
        while table.allocator.free_bytes() < free_bytes
            && let Some(entry) = self.probation.next(store_bytes, skipped.len())
        {
            let found = table.find(&entry.key).map(|(.., block)| block);
            match found.filter(|block| !block.is_evicted() && block.version(&table.memory) == entry.version) {
                Some(block) if !self.evict_now(table, cold, block) => skipped.push(entry),
                _ => self.probation.add_ghost(&entry, store_bytes),
            }
        }
        skipped.into_iter().for_each(|entry| self.probation.put_back(entry));
        table.allocator.free_bytes() >= free_bytes
    }

    // Reads values.

    /// Returns the object that a slot leads to, also if it is hidden from readers. An evicted value must have been fetched.
    pub(crate) fn object_at<'a>(&'a self, table: &'a Table, key: &Key, slot: Slot, block: Block) -> Option<Object<'a>> {
        let version = table.version_at(slot, block)?;
        let value = if block.is_evicted() { self.fetched_value(key, version) } else { table.value_of(block) };
        Some(Object { value, encoding: block.told_encoding(), version })
    }

    #[inline(never)]
    pub(super) fn fetched_value(&self, key: &Key, version: Version) -> &[u8] {
        self.fetch_cache.get(key, version).expect("a value is used only after it was fetched: see `missing_bytes`")
    }

    /// Returns the summary of an object in the table.
    pub(crate) fn summary_of(&self, table: &Table, key: &Key) -> Option<Summary> {
        let (_, slot, block) = table.find(key)?;
        if block.is_evicted() {
            let Stored { value_bytes, digest, .. } = location_of(table, block);
            return Some(Summary { version: block.version(&table.memory), value_bytes: value_bytes as usize, digest });
        }
        let object = self.object_at(table, key, slot, block)?;
        Some(Summary { version: object.version, value_bytes: object.value.len(), digest: object.digest() })
    }

    /// Starts to read the disk copy of a block's value, unless the key is being read already.
    pub(crate) fn read_value(&self, table: &Table, key: &Key, block: Block, stored: Stored, purpose: Purpose) {
        self.start_read(read_of(table, key.clone(), block, stored), purpose);
    }

    /// Returns the block that a read was for, unless its version or disk location has changed meanwhile.
    pub(super) fn block_of_read(&self, table: &Table, key: &Key, version: Version, stored: Stored) -> Option<Block> {
        let (block, now) = self.disk_copy(table, key)?;
        (now == stored && block.version(&table.memory) == version).then_some(block)
    }

    /// Returns the stub of a long, readable value that is only on disk, if `range` is at most half of it. An empty range requests a load.
    pub(crate) fn stub_for_range(&self, table: &Table, key: &Key, range: &Range<usize>) -> Option<(Block, Stored)> {
        if !self.has_evicted() || range.is_empty() || self.faults.of(key).is_some() {
            return None;
        }
        let (block, stored) = self.disk_copy(table, key).filter(|(block, _)| block.is_evicted())?;
        let value_bytes = stored.value_bytes as usize;
        let is_part = value_bytes > WHOLE_READ_BYTES_MAX && range.len() <= value_bytes / 2 && range.end <= value_bytes;
        (is_part && self.fetch_cache.get(key, block.version(&table.memory)).is_none()).then_some((block, stored))
    }

    /// Returns the check of a visited key's value, if that has a copy on disk.
    pub(super) fn check_of(&self, table: &Table, step: Step) -> Option<ValueRead> {
        match step {
            Step::Resident(key) => {
                let (block, stored) = self.disk_copy(table, &key)?;
                Some(read_of(table, key, block, stored))
            }
            Step::Cold(key, record) => {
                Some(ValueRead::new(key, record.version(), record.header().encoding, record.stored()?))
            }
            Step::Pending | Step::End => None,
        }
    }

    // Handles lost and found copies.

    /// Handles the value files that another program has removed, replaced or truncated, and those of a failed disk.
    #[inline]
    pub(crate) fn handle_lost_files(&mut self, table: &Table, cold: &mut ColdKeys) {
        if let Some(files) = self.copies.files().filter(|files| files.has_lost()) {
            self.found_lost(table, cold, &files.take_lost().into_iter().collect());
        }
    }

    #[cold]
    fn found_lost(&mut self, table: &Table, cold: &mut ColdKeys, files: &BTreeSet<u32>) {
        let offsets = self.copies.close_lost(files).into_iter();
        let blocks: Vec<Block> = offsets.filter_map(|at| table.block_at(at)).collect();
        blocks.iter().for_each(|block| self.forget_copy(table, cold, *block));
        self.on_files_lost(files, blocks.len() as u64, table.geometry.stars);
    }

    pub(super) fn count_repair(&mut self, table: &Table, key: &Key) {
        self.faults.count_repair(table.star_of(key));
    }

    /// Gives an object the location at which its value was found, unless it has changed meanwhile.
    pub(super) fn set_found_location(
        &mut self,
        table: &mut Table,
        cold: &mut ColdKeys,
        ValueRead { key, version, stored, .. }: &ValueRead,
    ) {
        let before = Stored::without_bytes(stored.value_bytes, stored.digest);
        let Some(block) = self.block_of_read(table, key, *version, before).filter(|block| block.is_evicted()) else {
            return;
        };
        table.memory.write(block.value_at(), &stored.to_bytes());
        self.copies.remove_live(before, key.len());
        self.copies.add_live(*stored, key.len());
        cold.record_relocation(table, block);
        self.faults.found_intact(key);
        self.count_repair(table, key);
    }
}

// Reads and writes stubs, the blocks that hold the disk location of an evicted value, and describes the values that can get one.
//
// The write-ahead log only references the longest values. Each is written once, and a replay turns its reference into a stub.

/// Returns whether a block's value is large enough for the value log. Its trailer does not count, because the stub keeps it.
#[inline]
pub(crate) fn is_evictable(table: &Table, block: Block) -> bool {
    let bytes = block.shape.value_bytes();
    bytes >= VALUE_BYTES_MIN && bytes - table.trailer_at(block).len() >= VALUE_BYTES_MIN
}

/// Writes a value's disk location and its trailer into a stub, and returns the marked block.
pub(super) fn fill_stub(
    table: &mut Table,
    block: Block,
    key: &Key,
    written: (Version, Modified),
    (stored, trailer): (Stored, &[u8]),
    flags: u8,
) -> Block {
    table.memory.write(block.value_at() + Stored::BYTES, trailer);
    table.memory.write(block.value_at(), &stored.to_bytes());
    block.seal(&table.memory, written, key.hash(), 0);
    block.mark(&table.memory, EVICTED | flags);
    table.block_at(block.at).expect("the stub was just written")
}

/// Returns the disk location that a stub holds.
pub(crate) fn location_of(table: &Table, block: Block) -> Stored {
    Stored::from_bytes(&table.value_of(block)[..Stored::BYTES]).expect("a stub holds a disk location")
}

/// Returns the header of the object that a block or a stub holds.
pub(crate) fn object_header(table: &Table, block: Block) -> store::Header<'_> {
    let mut header = table.header_at(block);
    if block.is_evicted() {
        header.value_bytes = location_of(table, block).value_bytes as usize;
    }
    header
}

/// Describes the read of a block's value from the value log.
pub(crate) fn read_of(table: &Table, key: Key, block: Block, stored: Stored) -> ValueRead {
    ValueRead::new(key, block.version(&table.memory), block.told_encoding(), stored)
}

/// Returns the digest of a value in memory. That of a raw value is the hash that was computed while it arrived.
fn digest_of(table: &Table, block: Block) -> u64 {
    let value = table.value_of(block);
    let encoding = block.told_encoding();
    let known = table.arriving.hash(block.at as u64, value.len()).filter(|_| encoding == StoredEncoding::Raw);
    known.unwrap_or_else(|| Object { value, encoding, version: Version(0) }.digest())
}

fn large_blocks(table: &Table, page: usize) -> Vec<Block> {
    table.blocks_of_page(page, VALUE_BYTES_MIN).into_iter().filter(|block| is_evictable(table, *block)).collect()
}
