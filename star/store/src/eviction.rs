//! Moves values and keys between the [`Table`] and the journal's files on disk.
//!
//! [`Tiering`] evicts large values, and [`ColdKeys`] tracks the keys that are only in a key index. [`Eviction`] does what needs both:
//! an allocation may evict values and keys, and whatever is loaded from disk needs an allocation.

pub(crate) mod cold;
pub(crate) mod journaling;
pub(crate) mod tiering;

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use compact_str::CompactString;
use star_core::{
    Clock, Key, StarId, Time, Version,
    object::{Catalog, RunId, Trailer},
    planted::is_planted,
    storage::KeyIndexStatus,
    store::{Modified, NoSpace, Object, Place, StoredEncoding, ValueFault, ValueRef},
};
use star_journal::{
    Body, Entry, IndexResult, IndexTree, Record, Stored, Totals, VALUE_BYTES_MIN, ValueRead, pause::Point,
};
use tracing::{info, warn};

use self::{
    cold::{
        ColdKeys, Load, SnapshotKind,
        cache::{Balance, Lookup, Unreadable},
    },
    journaling::{COPIED_PER_WRITTEN, JournalState},
    tiering::{
        Tiering,
        clock::low_watermark,
        copies::{Conditions, LOG_RESERVE_BYTES},
        damaged_values::marks_max,
        fill_stub,
        in_flight::Purpose,
        is_evictable, location_of, object_header, read_of,
        scrub::{Checker, Reach, Step, Walk},
    },
};
use crate::{
    alloc::Allocator,
    block::{self, Block, CHANGING, Shape, is_mapped_chunk},
    index::{Index, Slot},
    layout::SYSTEM_PAGE_BYTES,
    table::{
        Table,
        growth::AHEAD_BYTES,
        is_cataloged, is_dirty, keys_in_order,
        moving::{Footprint, make_room},
    },
};

/// The most keys that compaction or a verification visits in one turn.
const KEYS_PER_TURN: usize = 512;

/// The most keys that one turn visits to find the values of lost files.
const CENSUS_KEYS_PER_TURN: usize = 2048;

/// A snapshot is abandoned when less than its own size is free on the disk, within these bounds.
const FREE_BYTES_MIN: u64 = 64 << 10;
const FREE_BYTES_MAX: u64 = LOG_RESERVE_BYTES / 4;

/// The most chunks that one turn visits.
const CHUNKS_PER_TURN: usize = 256;

/// The most cold keys that a turn loads in the background.
const LOADS_PER_TURN: usize = 512;

const NO_MEMORY: &str = "its memory is full of changed keys, and no checkpoint of its key index has ended";

/// The space that a store without a key index needs beside its keys and small values: a value of the default limit, and the reserves.
const HEADROOM_BYTES: u64 = 80 << 20;

/// The number of keys that one step of the warm-up after a start visits.
const WARM_UP_KEYS: usize = 64;

/// The warm-up starts a read only while fewer bytes are in flight, because each read has a buffer on the heap.
const WARM_UP_BYTES: u64 = 16 << 20;

/// Space is reclaimed early when no more than this is free beside the journal's reserve.
const LOW_MARGIN_BYTES: u64 = 64 << 20;

/// A run that has lost its last reference.
#[derive(Debug)]
struct ReplacedRun {
    star: StarId,
    run: RunId,
    /// The last chunk that was visited.
    after: Option<Key>,
}

/// The keys and values that a store has on disk, and the journal that keeps them there.
pub(crate) struct Eviction {
    /// Keys that are only on disk.
    pub(crate) cold: ColdKeys,
    /// Values that are only on disk. Ends before the journal does, which waits for what is written there.
    pub(crate) values: Tiering,
    /// The runs whose chunks are yet to be evicted.
    replaced: VecDeque<ReplacedRun>,
    pub(crate) journal: JournalState,
}

impl Eviction {
    pub(crate) fn new(stars: u16) -> Self {
        let cold = ColdKeys::new(stars);
        Self { cold, values: Tiering::default(), replaced: VecDeque::new(), journal: JournalState::default() }
    }

    // Allocates blocks and entries, and evicts what is in the way.

    /// Whether the index has room for one more value that is placed.
    #[inline]
    pub(crate) fn has_entry_for(&mut self, table: &mut Table, key: &Key) -> bool {
        table.reserve_entries(table.placed)
            || table.index.has_room_for_mark(table.placed) && table.find(key).is_some()
            || self.evict_keys_for_entry(table, key)
    }

    /// Fails, as a value of this size would, unless the index has an entry for the key.
    #[inline(always)]
    pub(crate) fn require_entry(&mut self, table: &mut Table, key: &Key, value_bytes: usize) -> Result<(), NoSpace> {
        if self.has_entry_for(table, key) { Ok(()) } else { Err(table.no_space(value_bytes)) }
    }

    /// Returns whether evicting other keys has made space for one more entry.
    #[cold]
    pub(crate) fn evict_keys_for_entry(&mut self, table: &mut Table, key: &Key) -> bool {
        self.evict_keys_for(table, key, |table| table.has_room_for_key().then_some(())).is_some()
    }

    /// Returns a block for a value that comes now. The index is known to have an entry for the key.
    #[inline(always)]
    pub(crate) fn place_with_entry(
        &mut self,
        table: &mut Table,
        key: &Key,
        encoding: StoredEncoding,
        value_bytes: usize,
    ) -> Result<Block, NoSpace> {
        let block = self.new_block(table, key, encoding, value_bytes)?;
        self.values.clock.record_placed(value_bytes);
        table.count_placed(block);
        Ok(block)
    }

    #[inline(always)]
    pub(crate) fn new_block(
        &mut self,
        table: &mut Table,
        key: &Key,
        encoding: StoredEncoding,
        value_bytes: usize,
    ) -> Result<Block, NoSpace> {
        let shape = Shape::new(key.len(), value_bytes).ok_or_else(|| table.no_space(value_bytes))?;
        let at = self.allocate_block(table, key, shape).ok_or_else(|| table.no_space(shape.total()))?;
        Ok(table.create_block(at, key, encoding, shape))
    }

    /// Returns the file offset for a new block. It evicts or moves other blocks if it must.
    #[inline(always)]
    pub(crate) fn allocate_block(&mut self, table: &mut Table, key: &Key, shape: Shape) -> Option<usize> {
        let footprint = Footprint { bytes: shape.total(), is_aligned: is_mapped_chunk(key, shape.value_bytes()) };
        let span = table
            .allocator
            .allocate(footprint.span())
            .or_else(|| self.allocate_when_full(table, key, footprint.span()))?;
        Some(table.position_in(span, footprint))
    }

    #[cold]
    fn allocate_when_full(&mut self, table: &mut Table, key: &Key, bytes: usize) -> Option<usize> {
        self.reclaim_and_allocate(table, bytes, |allocator| allocator.allocate(bytes))
            .or_else(|| table.grow_for_replay(bytes).then(|| table.allocator.allocate(bytes))?)
            .or_else(|| self.evict_keys_for(table, key, |table| table.allocator.allocate(bytes)))
    }

    /// Retries an allocation that has failed: after releasing unpinned blocks, then after evicting or moving values.
    fn reclaim_and_allocate(
        &mut self,
        table: &mut Table,
        bytes: usize,
        allocate: impl Fn(&mut Allocator) -> Option<usize>,
    ) -> Option<usize> {
        if table.release_pinned(&mut self.values.copies)
            && let Some(offset) = allocate(&mut table.allocator)
        {
            return Some(offset);
        }
        let enough = 4 * bytes as u64 + table.allocator.limit_bytes() / 16;
        if let Some(offset) = self.evict_and_allocate(table, (bytes, enough), &allocate) {
            return Some(offset);
        }
        if make_room(table, &mut self.values.copies, bytes)
            && let Some(offset) = allocate(&mut table.allocator)
        {
            return Some(offset);
        }
        self.evict_and_allocate(table, (bytes, u64::MAX), allocate)
    }

    pub(crate) fn room_alone(&mut self, table: &mut Table, bytes: usize) -> Option<usize> {
        let allocate = |allocator: &mut Allocator| allocator.allocate_alone(bytes);
        // With what aligning it may cost.
        allocate(&mut table.allocator)
            .or_else(|| self.reclaim_and_allocate(table, bytes + 2 * SYSTEM_PAGE_BYTES, allocate))
    }

    /// Implements [`star_core::store::Space::reserve_ahead`] for a sparse file.
    #[inline]
    pub(crate) fn grow_ahead(&mut self, table: &mut Table, now: Time) -> bool {
        if table.is_review_due(now) {
            self.review_growth(table, now);
        }
        table.grow_ahead(&mut self.values.copies, now)
            && table.reserved_free_bytes() + self.evictable_bytes() >= AHEAD_BYTES
    }

    /// Tells the store's share how much space the objects need that cannot be evicted, and measures the machine.
    #[cold]
    fn review_growth(&self, table: &mut Table, now: Time) {
        let resident_bytes = if self.cold.may_evict_keys() || table.rebuild.is_some() {
            0
        } else if self.journal.running.is_none() {
            u64::MAX
        } else {
            // Pages of small blocks are partly empty.
            self.values.key_bytes + self.values.key_bytes / 4 + HEADROOM_BYTES
        };
        table.review_growth(now, resident_bytes);
    }

    // Accounts for objects that come and go, and references values in the log.

    /// Inserts an entry under a new key. The caller adds it to the sorted keys, to the catalog, and to the live values.
    pub(crate) fn insert_entry(&mut self, table: &mut Table, entry: &Entry<'_>) -> Result<Block, NoSpace> {
        let Entry { key, encoding, .. } = entry;
        let (modified, trailer) = Modified::split_trailer(*encoding, entry.trailer);
        let written = (entry.version, modified);
        match entry.body {
            Body::Here(value) => {
                self.require_entry(table, key, value.len())?;
                let block = self.new_block(table, key, *encoding, value.len())?;
                table.memory.write(block.value_at(), value);
                block.seal(&table.memory, written, key.hash(), block::of_value(value));
                table.insert(key, Slot::new(key.hash(), block.at, true, false));
                self.values.count_published(table, block);
                Ok(block)
            }
            Body::Stored(stored) => {
                let block = self.new_stub(table, key, *encoding, trailer.len())?;
                let block = fill_stub(table, block, key, written, (stored, trailer), 0);
                self.values.count_hidden(table);
                self.values.count_stub(block);
                table.insert(key, Slot::new(key.hash(), block.at, false, true));
                Ok(block)
            }
        }
    }

    pub(crate) fn new_stub(
        &mut self,
        table: &mut Table,
        key: &Key,
        encoding: StoredEncoding,
        trailer_bytes: usize,
    ) -> Result<Block, NoSpace> {
        self.require_entry(table, key, Stored::BYTES)?;
        self.new_block(table, key, encoding, Stored::BYTES + trailer_bytes)
    }

    /// Places a stub for a referenced value. This implements [`star_core::store::Journal::place_reference`].
    pub(crate) fn place_stub(
        &mut self,
        table: &mut Table,
        key: &Key,
        encoding: StoredEncoding,
        reference: &ValueRef,
    ) -> Result<Place, NoSpace> {
        let mut stored = Stored::of_reference(reference);
        if self.values.copies.reserve(stored.spot.file) {
            self.journal.referenced_files[usize::from(table.star_of(key).0)].insert(stored.spot.file);
        }
        // The file may be on a missing disk, or on the newer copy of a disk. Its number is then not used again.
        if !self.values.copies.has_record(key, stored)
            && !self.values.copies.files().is_some_and(|files| files.may_return(stored.spot.file))
        {
            // Compaction may have moved the value, and only a lost snapshot knew where. Without a location, the search looks for it.
            // The number of a missing file may also be in use again, and a read would wait for a record that is never written.
            stored = Stored::without_bytes(stored.value_bytes, stored.digest);
        }
        let block = self.new_stub(table, key, encoding, reference.trailer.len())?;
        fill_stub(table, block, key, (Version(0), Modified::NONE), (stored, &reference.trailer), 0);
        table.set_placed(table.placed + 1);
        Ok(Place(block.at as u64))
    }

    /// Publishes a placed stub as an evicted object. It is damaged if its file is missing or too short.
    #[cold]
    pub(crate) fn publish_reference(
        &mut self,
        table: &mut Table,
        key: &Key,
        stub: Block,
        written: (Version, Modified),
        dirty: bool,
    ) {
        let stored = location_of(table, stub);
        let trailer = table.trailer_at(stub).to_vec();
        self.publish_stub(table, key, stub, written, (stored, &trailer), dirty);
        table.set_placed(table.placed - 1);
        if !self.values.copies.has_record(key, stored) {
            self.values.mark_damaged(key, stored);
        }
    }

    /// Fills a new stub, and makes it the key's object. `is_changing`: a write to the key is in flight.
    pub(crate) fn publish_stub(
        &mut self,
        table: &mut Table,
        key: &Key,
        stub: Block,
        written: (Version, Modified),
        (stored, trailer): (Stored, &[u8]),
        is_changing: bool,
    ) {
        let old = table.find(key);
        let block = fill_stub(table, stub, key, written, (stored, trailer), if is_changing { CHANGING } else { 0 });
        self.values.count_hidden(table);
        self.values.count_stub(block);
        self.values.copies.add_live(stored, key.len());
        let slot = Slot::new(key.hash(), block.at, false, true);
        if let Some((position, old_slot, old_block)) = old {
            Index::replace(&*table.memory, position, slot);
            if old_slot.has_object() || old_block.is_hidden() {
                self.forget_value(table, key, old_block);
            }
            table.free_block(&mut self.values.copies, old_block);
        } else {
            table.insert(key, slot);
        }
        table.add_key(key);
        table.add_to_catalog(key, block);
    }

    /// Gives a value a disk copy that the next batch references. This implements [`star_core::store::Journal::log_placed`].
    pub(crate) fn log_value(&mut self, table: &Table, block: Block) -> Option<ValueRef> {
        self.journal.in_use()?;
        let star = Key::new(str::from_utf8(table.key_of(block)).ok()?).star(table.geometry.stars);
        let stored = if block.is_evicted() {
            location_of(table, block)
        } else {
            is_evictable(table, block).then(|| self.values.store_value(table, &mut self.cold, block, true))??
        };
        let journaling = self.journal.running.as_mut()?;
        journaling.engine.retain_value(star, stored);
        journaling.logged.push((star, stored.spot));
        // Only snapshots let overwritten values be removed, so they must keep pace with these bytes too.
        journaling.owed_bytes =
            journaling.owed_bytes.saturating_add(u64::from(stored.value_bytes) * COPIED_PER_WRITTEN);
        Some(stored.to_reference(table.trailer_at(block)))
    }

    /// Updates the accounting for an object that is being replaced or removed.
    #[inline]
    pub(crate) fn forget_value(&mut self, table: &mut Table, key: &Key, block: Block) {
        self.remove_from_catalog(table, key, block);
        if block.is_evicted() {
            self.values.uncount_stub(block);
            let stored = location_of(table, block);
            if self.values.is_stub_lost(key, stored) {
                self.values.faults.outdate_snapshot(table.star_of(key));
            }
            self.values.forget_evicted(key, stored);
        } else if is_evictable(table, block) {
            self.values.uncount_block(block, true);
            self.values.forget_copy(table, &mut self.cold, block);
        } else {
            self.values.uncount_block(block, false);
        }
        if block.is_hidden() {
            self.values.uncount_hidden();
        }
    }

    /// Removes an object that is being replaced or removed from its star's catalog.
    #[inline]
    fn remove_from_catalog(&mut self, table: &mut Table, key: &Key, block: Block) {
        if is_cataloged(key, block) {
            let mut runs = Vec::new();
            table.update_catalog(key, block, |catalog, header| {
                runs.extend(header.trailer.into_iter().flat_map(Trailer::runs).map(|run| run.id));
                catalog.remove(key, header.trailer);
            });
            self.on_runs_released(table, table.star_of(key), &runs);
        }
    }

    // Evicts values.

    /// Returns whether values may be evicted. They may not while a restart would recover from the store file instead of the journal.
    #[inline]
    pub(crate) fn can_evict(&self) -> bool {
        let copies = &self.values.copies;
        if copies.io_pool().is_some() { self.journal.recovers_from_journal() } else { copies.files().is_some() }
    }

    /// Returns the bytes that eviction could free.
    #[inline]
    pub(crate) fn evictable_bytes(&self) -> u64 {
        if self.can_evict() { self.values.large_bytes } else { 0 }
    }

    /// Evicts the chunks of replaced objects. If little memory is free, it also evicts in proportion to what was placed in this turn.
    fn evict_in_background(&mut self, table: &mut Table) {
        if !self.replaced.is_empty() {
            self.evict_replaced(table);
        }
        let budget = self.values.clock.take_budget();
        let watermark = low_watermark(table.allocator.limit_bytes());
        let is_low = table.allocator.free_bytes() < watermark;
        if is_low && self.evictable_bytes() > 0 && !self.values.evict_on_probation(table, &mut self.cold, watermark) {
            // A value that is not on disk yet is evicted in a later turn.
            let _ = self.values.sweep(table, &mut self.cold, budget);
        }
    }

    /// Evicts values until `allocate` succeeds, or until `free_bytes` are free. If it still fails then, the free space is fragmented,
    /// and moving objects helps more than evicting.
    fn evict_and_allocate(
        &mut self,
        table: &mut Table,
        (bytes, free_bytes): (usize, u64),
        allocate: impl Fn(&mut Allocator) -> Option<usize>,
    ) -> Option<usize> {
        self.values.handle_lost_files(table, &mut self.cold);
        let bytes = bytes as u64;
        if !self.can_evict() || self.values.large_bytes + table.allocator.free_bytes() < bytes {
            return None;
        }
        while table.allocator.free_bytes() < free_bytes
            && self.values.evict_on_probation(table, &mut self.cold, table.allocator.free_bytes() + bytes)
        {
            self.values.move_displaced_stubs(table);
            if let Some(offset) = allocate(&mut table.allocator) {
                return Some(offset);
            }
        }
        let mut sweep =
            self.values.clock.begin_allocation(bytes, table.pages(), self.journal.degraded_since().is_none());
        while sweep.may_continue() && table.allocator.free_bytes() < free_bytes && self.values.large_bytes > 0 {
            if sweep.should_retry(table.allocator.free_bytes())
                && let Some(offset) = allocate(&mut table.allocator)
            {
                return Some(offset);
            }
            let swept = self.values.sweep(table, &mut self.cold, 1);
            self.values.clock.charge(&mut sweep);
            if let Err(spot) = swept {
                let Some(pause) = sweep.next_pause() else { break };
                let _ = self.values.copies.files().is_none_or(|files| files.wait_for(spot, pause));
            }
        }
        allocate(&mut table.allocator)
    }

    /// Records that an object or hold no longer references these runs.
    fn on_runs_released(&mut self, table: &Table, star: StarId, runs: &[RunId]) {
        // A replay has no turns, and the leader deletes the chunks soon after it.
        if self.values.copies.io_pool().is_some() && self.can_evict() {
            let garbage = table.catalogs[usize::from(star.0)].garbage();
            let unreferenced = runs.iter().filter(|run| garbage.contains(run));
            self.replaced.extend(unreferenced.map(|run| ReplacedRun { star, run: *run, after: None }));
        }
    }

    /// Evicts the chunks of a replaced or deleted object at once, so that the next version reuses their memory.
    ///
    /// The leader deletes them only after a delay, because a reader may have just begun. Such a reader gets them from disk meanwhile.
    #[cold]
    fn evict_replaced(&mut self, table: &mut Table) {
        let mut left = CHUNKS_PER_TURN;
        while left > 0
            && let Some(ReplacedRun { star, run, after }) = self.replaced.pop_front()
        {
            if !table.catalogs[usize::from(star.0)].garbage().contains(&run) || !self.can_evict() {
                continue;
            }
            let prefix = run.chunk_prefix();
            let resident = keys_in_order(&table.keys, star, &prefix, after.as_ref().map(Key::as_str));
            let mut keys: Vec<Key> = resident.take(left).map(Key::new).collect();
            for key in &keys {
                if let Some((block, _)) = self.values.disk_copy(table, key).filter(|(block, _)| !block.is_evicted()) {
                    self.values.evict_now(table, &mut self.cold, block);
                }
            }
            left -= keys.len();
            if left == 0 {
                self.replaced.push_front(ReplacedRun { star, run, after: keys.pop() });
            }
        }
    }

    // Fetches evicted values, and loads them into the table.

    /// Starts to fetch a key's value if it is evicted. Returns the bytes that are missing, or 0 if the value is available.
    ///
    /// A client's read also unhides an eviction candidate. This implements [`star_core::store::Space::missing_bytes`].
    pub(crate) fn fetch_if_evicted(&self, table: &Table, key: &Key, by_client: bool) -> usize {
        if !self.values.has_hidden() {
            return 0;
        }
        let Some((position, _, block)) = table.find_object(key) else { return self.missing_cold_bytes(key) };
        if !block.is_hidden() {
            return 0;
        }
        if !block.is_evicted() {
            if by_client {
                self.values.unhide(table, position, block);
            }
            return 0;
        }
        let stored = location_of(table, block);
        let version = block.version(&table.memory);
        if self.values.faults.of(key).is_none() {
            if self.values.fetch_cache.get(key, version).is_some() {
                if by_client {
                    self.values.in_flight.borrow_mut().load_later(key, version);
                }
                return 0;
            }
            let purpose = if by_client { Purpose::Client } else { Purpose::Server };
            self.values.read_value(table, key, block, stored, purpose);
        }
        (stored.value_bytes as usize).max(1)
    }

    /// Unhides all objects, so that a restart can recover from the store file. Returns false if any value is evicted.
    pub(crate) fn try_unhide_all(&mut self, table: &mut Table) -> bool {
        if self.values.has_evicted() || !self.cold.is_unused() {
            warn!(
                "the cluster has a server without a journal, but this server has evicted keys or values, so it still relies on its own journal. \
                 Set [journal] sync = \"always\" on the other server"
            );
            return false;
        }
        if self.values.has_hidden() {
            let keys: Vec<CompactString> = table.keys.iter().flatten().cloned().collect();
            for key in &keys {
                self.fetch_if_evicted(table, &Key::new(key.as_str()), true);
            }
        }
        self.values.complete_stars.set_flags(&table.memory, &table.geometry, true);
        true
    }

    #[cold]
    fn load_from_cache(&mut self, table: &mut Table) {
        for (key, version) in self.values.in_flight.get_mut().take_loads() {
            if table.find(&key).is_some_and(|(.., block)| block.is_evicted())
                && self.values.faults.of(&key).is_none()
                && let Some(value) = self.values.fetch_cache.take(&key, version)
                && !self.admit(table, &key, &value)
            {
                self.values.fetch_cache.put(&key, version, value);
            }
        }
    }

    /// Processes the reads that have ended. Returns the keys that the server waits for, and those that were repaired.
    pub(crate) fn finish_reads(&mut self, table: &mut Table) -> Vec<Key> {
        self.values.ranges.end_turn();
        self.values.probation.end_turn();
        if self.values.in_flight.get_mut().has_loads() {
            self.load_from_cache(table);
        }
        let mut keys = self.values.faults.take_repaired();
        let Some(io_pool) = self.values.copies.io_pool() else { return keys };
        let reads = io_pool.take_fetched();
        if reads.is_empty() {
            return keys;
        }
        for read in reads {
            let Some(pending) = self.values.in_flight.get_mut().remove(&read.key) else { continue };
            keys.extend(pending.is_awaited.then(|| read.key.clone()));
            self.finish_read(table, read, pending.purpose);
        }
        if let Some(io_pool) = self.values.copies.io_pool() {
            self.values.in_flight.get_mut().submit(io_pool);
        }
        keys
    }

    /// `wanted` says why the whole value is needed, if it is.
    fn finish_read(&mut self, table: &mut Table, read: ValueRead, wanted: Option<Purpose>) {
        let ValueRead { key, version, stored, range, value, .. } = read;
        let purpose = if range.is_some() { Purpose::Client } else { wanted.unwrap_or(Purpose::Server) };
        let Some(block) = self.values.block_of_read(table, &key, version, stored) else { return };
        let value = match value {
            Ok(value) => value,
            Err(ValueFault::Inaccessible(cause)) => {
                if self.values.faults.should_warn(stored.spot.file) {
                    warn!(
                        cause,
                        "a value file cannot be opened, so reads of its values fail. Check permissions and `ulimit -n`"
                    );
                }
                if purpose > Purpose::Background && block.is_evicted() {
                    self.values.faults.mark_inaccessible(&key, &cause);
                }
                return;
            }
            Err(_) => return self.found_damaged(table, &key, block),
        };
        if !block.is_evicted() {
            return;
        }
        if let Some(range) = range {
            self.values.ranges.add(&key, (version, stored), range, value);
            return wanted.into_iter().for_each(|purpose| self.values.read_value(table, &key, block, stored, purpose));
        }
        self.values.faults.found_intact(&key);
        if self.values.compaction.empties(stored.spot.file) {
            self.values.rewrite_evicted(table, &mut self.cold, &key, block, &value);
        }
        let is_loaded = purpose == Purpose::Client && self.admit(table, &key, &value);
        if purpose > Purpose::Background && !is_loaded {
            self.values.fetch_cache.put(&key, version, value);
        }
    }

    /// Loads an evicted value that a client reads. Returns false if there is no space.
    fn admit(&mut self, table: &mut Table, key: &Key, value: &[u8]) -> bool {
        let store_bytes = table.allocator.limit_bytes();
        let is_on_probation =
            self.values.probation.applies_to(key, value.len(), table.allocator.free_bytes(), store_bytes);
        let Some(block) = self.load(table, key, value) else { return false };
        if is_on_probation {
            self.values.probation.add(key, block.version(&table.memory), value.len() as u64, store_bytes);
        }
        true
    }

    /// Brings an evicted value back into memory, and returns its block. It evicts others if it must. `None` if there is no space.
    fn load(&mut self, table: &mut Table, key: &Key, value: &[u8]) -> Option<Block> {
        let shape = Shape::new(key.len(), value.len())?;
        let at = self.allocate_block(table, key, shape)?;
        self.values.clock.record_placed(value.len());
        // The allocation may have moved the stub.
        let (position, _, stub) = table.find(key).expect("an evicted object has a stub");
        let block = Block::create(&table.memory, at, key, stub.told_encoding(), shape);
        table.memory.write(block.value_at(), value);
        block.seal(&table.memory, stub.written(&table.memory), key.hash(), block::of_value(value));
        Index::replace(&*table.memory, position, Slot::new(key.hash(), block.at, true, stub.is_changing()));
        self.values.copies.add_copy(block, location_of(table, stub));
        self.values.count_published(table, block);
        self.values.uncount_stub(stub);
        self.values.uncount_hidden();
        table.free_block(&mut self.values.copies, stub);
        Some(block)
    }

    /// Loads evicted values after a start, while a quarter of the store is free.
    fn warm_up(&mut self, table: &Table) {
        let reads = self.values.in_flight.get_mut();
        let is_idle = self.values.warming.is_none() || reads.len() >= WARM_UP_KEYS / 2;
        if is_idle || self.values.pause_points.is_paused(Point::WarmUp) {
            return;
        }
        let mut bytes = reads.wanted_bytes();
        let spare_bytes = table.allocator.free_bytes().saturating_sub(table.allocator.limit_bytes() / 4);
        for _ in 0..WARM_UP_KEYS {
            let Some(mut walk) = self.values.warming.take_if(|_| bytes < spare_bytes.min(WARM_UP_BYTES)) else {
                return;
            };
            let Step::Resident(key) = walk.next(&table.keys, &self.cold, Reach::Resident) else { return };
            self.values.warming = Some(walk);
            bytes += self.fetch_if_evicted(table, &key, true) as u64;
        }
    }

    // Compacts, scrubs and verifies the value log.

    /// Does the background work of one turn. Returns whether it was time for a review.
    /// `in_snapshot` has the value files that the current snapshot references.
    pub(crate) fn maintain_values(
        &mut self,
        table: &mut Table,
        now: Time,
        in_snapshot: Option<&BTreeSet<u32>>,
    ) -> bool {
        table.end_loans(&mut self.values.copies);
        self.values.handle_lost_files(table, &mut self.cold);
        self.evict_in_background(table);
        self.warm_up(table);
        self.compact(table);
        self.scrub(table, now);
        self.continue_census(table);
        self.continue_marking(table);
        if self.values.verification.has_pass() {
            self.continue_verification(table, now);
        }
        let is_due = self.values.begin_review(now);
        if is_due {
            self.search_values(table);
            if !self.values.search.is_pending() {
                self.review_files(table, now, in_snapshot);
            }
        }
        is_due
    }

    /// Returns whether the disk is nearly full, or close to that. Space is then reclaimed as early as possible.
    pub(crate) fn is_disk_low(&self) -> bool {
        self.journal
            .engine()
            .is_some_and(|engine| engine.is_low(self.values.copies.least_free_bytes(), LOW_MARGIN_BYTES))
    }

    /// Notices a disk that another program has filled, and tells the journal how much ballast its snapshots need.
    #[inline]
    pub(crate) fn review_disk_reserve(&mut self, table: &Table) {
        let Some(journaling) = self.journal.in_use() else { return };
        journaling.engine.measure_space();
        journaling.engine.expect_snapshots(self.values.unstored_object_bytes(table));
        let bytes = (!journaling.has_space())
            .then(|| journaling.bytes_when_full.unwrap_or_else(|| self.values.object_bytes(table)));
        if let Some(journaling) = &mut self.journal.running {
            journaling.bytes_when_full = bytes;
        }
    }

    /// Removes the value files that nothing needs, and lets compaction end a round or begin one.
    fn review_files(&mut self, table: &Table, now: Time, in_snapshot: Option<&BTreeSet<u32>>) {
        let unused = self.values.compaction.unused_files(now, &mut self.values.copies);
        let unreferenced = self.journal.unreferenced_value_files(unused, in_snapshot);
        self.values.copies.remove_files(unreferenced);
        let Some(engine) = self.journal.engine() else { return };
        // The snapshots that end a round also write the values that have no disk copy yet.
        let snapshot_bytes = self.values.snapshot_bytes_estimate(table) + self.values.unstored_bytes();
        let conditions = Conditions {
            is_disk_low: self.is_disk_low(),
            space_bytes: self.values.copies.spare_bytes().saturating_sub(snapshot_bytes),
            used_bytes: table.allocator.used_bytes(),
            key_bytes: &|| engine.usage().snapshot_bytes,
            is_held: &|file| engine.holds_value_file(file),
        };
        self.values.compaction.review(now, &mut self.values.copies, self.values.in_flight.get_mut(), &conditions);
    }

    /// Moves some more values of the current round.
    fn compact(&mut self, table: &mut Table) {
        let Some(mut walk) = self.values.compaction.take_walk(&self.values.copies) else { return };
        let is_paused = self.values.pause_points.is_paused(Point::ValueCompaction);
        let mut visited = 0;
        while !is_paused
            && self.values.in_flight.get_mut().accepts_background_reads()
            && !self.values.copies.is_behind()
            && !self.awaits_flush(table)
        {
            if visited == KEYS_PER_TURN {
                self.journal.request_turn();
                break;
            }
            visited += 1;
            let key = match walk.next(&table.keys, &self.cold, Reach::Values) {
                Step::Resident(key) => key,
                Step::Cold(key, record) => {
                    let is_moved = record.stored().is_some_and(|stored| {
                        self.values.compaction.empties(stored.spot.file) && self.values.copies.has_record(&key, stored)
                    });
                    if !is_moved || !self.load_key(table, &key, &record) {
                        continue;
                    }
                    key
                }
                Step::Pending => break,
                Step::End => return,
            };
            let copy = self
                .values
                .disk_copy(table, &key)
                .filter(|(_, stored)| self.values.compaction.empties(stored.spot.file));
            match copy {
                Some((block, _)) if !block.is_evicted() => {
                    self.values.store_value(table, &mut self.cold, block, false);
                }
                Some((block, stored)) if !self.values.faults.is_damaged(&key) => {
                    self.values.read_value(table, &key, block, stored, Purpose::Background);
                }
                _ => {}
            }
        }
        self.values.compaction.resume(walk);
    }

    /// Handles the checks that have ended, and starts as many as the scrubber's rate allows by now.
    fn scrub(&mut self, table: &mut Table, now: Time) {
        if self.values.verification.has_checks() {
            self.finish_checks(table);
        }
        let live_bytes = self.values.copies.live_total_bytes();
        let Some(mut turn) = self.values.scrubber.begin_turn(now, live_bytes, || table.objects + self.cold.count())
        else {
            return;
        };
        let Some(io_pool) = self.values.copies.io_pool() else { return };
        let advance = |walk: &mut Walk| {
            if live_bytes == 0 { Step::End } else { walk.next(&table.keys, &self.cold, Reach::Values) }
        };
        while let Some(step) = self.values.scrubber.next(&mut turn, advance) {
            // Damaged values are checked too: their file may be back.
            if let Some(check) = self.values.check_of(table, step) {
                self.values.scrubber.begin_check(&mut turn, check.stored.value_bytes);
                self.values.verification.begin_check(io_pool, check, Checker::Scrubber);
            }
        }
        if self.values.scrubber.end_turn(now, &turn) {
            io_pool.set_scrub_position(None);
        }
    }

    /// Handles the checks that have ended, also those of a verification.
    fn finish_checks(&mut self, table: &mut Table) {
        let Some(io_pool) = self.values.copies.io_pool() else { return };
        let mut position = None;
        for ValueRead { key, version, stored, value, .. } in io_pool.take_verified() {
            let is_unknown = value.is_err() && !is_planted("index-cold-damage-ignored") && !self.load_now(table, &key);
            let is_skipped = match (self.values.block_of_read(table, &key, version, stored), value) {
                (None, _) => is_unknown,
                (Some(_), Ok(_)) => {
                    self.values.faults.found_intact(&key);
                    false
                }
                (Some(block), Err(ValueFault::Damaged)) => {
                    self.found_damaged(table, &key, block);
                    false
                }
                (Some(_), Err(_)) => true,
            };
            if self.values.verification.end_check(is_skipped) == Some(Checker::Scrubber) {
                self.values.scrubber.end_check(is_skipped);
                position = Some(key);
            }
        }
        if let Some(io_pool) = self.values.copies.io_pool().filter(|_| position.is_some()) {
            io_pool.set_scrub_position(position);
        }
    }

    /// Starts as many checks of a verification as its rate allows.
    #[cold]
    fn continue_verification(&mut self, table: &Table, now: Time) {
        let Some(io_pool) = self.values.copies.io_pool() else { return };
        let mut visited = 0;
        while visited < KEYS_PER_TURN
            && let Some(step) = self.values.verification.next(now, &table.keys, &self.cold)
        {
            visited += 1;
            if let Some(check) = self.values.check_of(table, step) {
                self.values.verification.begin_check(io_pool, check, Checker::Verification);
            }
        }
        if visited == KEYS_PER_TURN {
            self.journal.request_turn();
        }
        self.values.verification.end_turn(now);
    }

    // Finds the values whose copy on disk is lost or damaged, and repairs them.

    /// Handles a damaged disk copy: it is rewritten if the value is in memory, and marked otherwise.
    fn found_damaged(&mut self, table: &mut Table, key: &Key, block: Block) {
        if self.values.faults.is_damaged(key) {
            return;
        }
        if !block.is_evicted() {
            // Without a disk copy the value is not evicted, so nothing is lost if the new one cannot be written yet.
            self.values.forget_copy(table, &mut self.cold, block);
            self.values.store_value(table, &mut self.cold, block, false);
            return self.values.count_repair(table, key);
        }
        self.values.mark_damaged(key, location_of(table, block));
        let version = block.version(&table.memory);
        if let Some(value) = self.values.fetch_cache.get(key, version).map(<[u8]>::to_vec) {
            self.repair_value(table, key, version, &value);
        }
    }

    /// Visits some more keys. It marks the resident ones with lost values, and counts the cold ones.
    #[inline]
    fn continue_census(&mut self, table: &mut Table) {
        // Without an index, all lost values get marks at once.
        if !self.values.faults.census.is_counting() || self.cold.is_unused() {
            return;
        }
        for _ in 0..CENSUS_KEYS_PER_TURN {
            match self.values.faults.census.next(&table.keys, &self.cold) {
                Step::Resident(key) => self.mark_if_lost(table, &key),
                Step::Cold(key, record) if self.values.is_lost(&key, &record) => {
                    self.values.faults.census.adjust(table.star_of(&key), &key, 1);
                }
                Step::Cold(..) => {}
                Step::Pending | Step::End => return,
            }
        }
        self.journal.request_turn();
    }

    /// Marks some more evicted values whose files are gone. It reads nothing, so no other work delays it.
    #[inline]
    fn continue_marking(&mut self, table: &mut Table) {
        if !self.values.faults.is_marking() {
            return;
        }
        if self.is_marking_paused(table) {
            return self.evict_stalled_marks(table);
        }
        let Some(mut walk) = self.values.faults.take_marking() else { return };
        let mut has_missed = false;
        for _ in 0..CENSUS_KEYS_PER_TURN {
            let key = match walk.next(&table.keys, &self.cold, Reach::Values) {
                Step::Resident(key) => key,
                Step::Cold(key, record) => {
                    // Loading marks it.
                    has_missed = self.values.is_lost(&key, &record) && !self.load_key(table, &key, &record);
                    if has_missed || self.is_marking_paused(table) {
                        break;
                    }
                    continue;
                }
                Step::Pending => return self.values.faults.resume_marking(walk),
                Step::End => return self.values.faults.end_marking(),
            };
            self.mark_if_lost(table, &key);
        }
        if has_missed {
            return self.values.faults.restart_marking();
        }
        self.values.faults.resume_marking(walk);
        self.journal.request_turn();
    }

    fn is_marking_paused(&self, table: &Table) -> bool {
        let is_full = self.values.faults.is_full(marks_max(table.index.entries_limit())) || self.awaits_flush(table);
        is_full && !self.cold.is_unused()
    }

    #[cold]
    fn evict_stalled_marks(&mut self, table: &mut Table) {
        for key in self.values.release_stalled_marks(Clock.now(), marks_max(table.index.entries_limit())) {
            if let Some((.., stub)) = table.find(&key).filter(|(.., block)| block.is_evicted()) {
                self.evict_key(table, stub, None);
            }
        }
        self.values.faults.end_release();
    }

    /// Marks a resident key if its value is evicted, and its file is gone or too short.
    fn mark_if_lost(&mut self, table: &mut Table, key: &Key) {
        let Some((block, stored)) = self.values.disk_copy(table, key).filter(|(block, _)| block.is_evicted()) else {
            return;
        };
        if self.values.copies.is_written(stored.spot) && !self.values.copies.has_record(key, stored) {
            self.found_damaged(table, key, block);
        }
    }

    /// Handles the result of a search, or starts the next one.
    fn search_values(&mut self, table: &mut Table) {
        let Some(io_pool) = self.values.copies.io_pool() else { return };
        if self.values.search.is_running() {
            let Some(results) = io_pool.take_searched() else { return };
            self.values.search.end();
            for read in &results {
                let value = read.value.as_deref().unwrap_or_default();
                if !self.repair_value(table, &read.key, read.version, value) && read.stored.spot.file > 0 {
                    self.values.set_found_location(table, &mut self.cold, read);
                }
            }
            if self.values.search.is_pending() {
                self.journal.request_turn();
            }
            return;
        }
        let request = |key: &Key| {
            let (block, stored) = self.values.disk_copy(table, key).filter(|_| self.values.faults.is_damaged(key))?;
            Some(read_of(table, key.clone(), block, stored))
        };
        let (wanted, search) = self.values.search.next(request);
        self.values.search = search;
        if !wanted.is_empty() {
            io_pool.search(wanted);
        }
    }

    /// Replaces a damaged value. Returns false if `value` is not that object, or lacks space.
    pub(crate) fn repair_value(&mut self, table: &mut Table, key: &Key, version: Version, value: &[u8]) -> bool {
        let Some((block, stored)) = self.values.disk_copy(table, key).filter(|_| self.values.faults.is_damaged(key))
        else {
            return false;
        };
        let digest = Object { value, encoding: block.told_encoding(), version }.digest();
        if (block.version(&table.memory), stored.value_bytes as usize, stored.digest) != (version, value.len(), digest)
        {
            return false;
        }
        if value.len() >= VALUE_BYTES_MIN
            && self.can_evict()
            && self.values.rewrite_evicted(table, &mut self.cold, key, block, value)
        {
            self.values.fetch_cache.put(key, version, value.to_vec());
        } else {
            let Some(loaded) = self.load(table, key, value) else { return false };
            self.values.forget_copy(table, &mut self.cold, loaded);
        }
        self.values.faults.found_intact(key);
        self.values.count_repair(table, key);
        self.journal.request_turn();
        if self.values.faults.damaged_count() == 0 {
            info!(repairs = self.values.faults.repairs, "all damaged values are repaired");
        }
        true
    }

    // Moves keys between the table and their index.

    /// Evicts some keys if there are too many, or loads some if all fit.
    fn balance_keys(&mut self, table: &mut Table, now: Time) {
        match self.cold.balance(now, self.values.occupancy(table)) {
            Balance::Evict(budget) => {
                let has_more =
                    !self.sweep_keys(table, None, budget, |values, table| !values.occupancy(table).is_high());
                if !self.cold.hand.pause_if_idle(now, table.pages()) && has_more {
                    self.journal.request_turn();
                }
            }
            Balance::Load => self.load_some(table, now),
            Balance::Wait => {}
        }
    }

    fn load_some(&mut self, table: &mut Table, now: Time) {
        for _ in 0..LOADS_PER_TURN {
            match self.cold.next_to_load(now, &table.keys) {
                Step::Resident(_) => {}
                Step::Cold(key, record) => drop(self.load_key(table, &key, &record)),
                Step::Pending | Step::End => return,
            }
        }
        self.journal.request_turn();
    }

    /// Evicts keys other than `kept` until `attempt` succeeds.
    #[cold]
    fn evict_keys_for<T>(
        &mut self,
        table: &mut Table,
        kept: &Key,
        attempt: impl Fn(&mut Table) -> Option<T>,
    ) -> Option<T> {
        let mut result = None;
        if self.cold.has_trees() {
            let budget = self.cold.hand.begin_allocation(Clock.now());
            self.sweep_keys(table, Some(kept), budget, |_, table| {
                result = attempt(table);
                result.is_some()
            });
            if result.is_none() {
                self.cold.hand.fail_allocation(Clock.now(), budget);
            }
        }
        if result.is_none() && self.cold.record_shortage(self.values.occupancy(table), table.has_room_for_key()) {
            self.journal.request_turn();
        }
        result
    }

    /// Advances the hand until `is_enough`, and returns whether that has happened within the budget and one sweep.
    fn sweep_keys(
        &mut self,
        table: &mut Table,
        kept: Option<&Key>,
        budget: usize,
        mut is_enough: impl FnMut(&Tiering, &mut Table) -> bool,
    ) -> bool {
        let mut visited = 0;
        while visited < budget
            && let Some(page) = self.cold.hand.advance(table.pages())
        {
            let blocks = table.blocks_of_page(page, 0);
            visited += blocks.len().max(1);
            let pinned = table.pinned_among(&blocks);
            let evicted =
                blocks.into_iter().filter(|block| !pinned.contains(&block.at) && self.evict_key(table, *block, kept));
            let has_evicted = evicted.count() > 0;
            self.cold.hand.end_page(has_evicted);
            if has_evicted && is_enough(&self.values, table) {
                return true;
            }
        }
        false
    }

    /// Removes a block and its key from memory, if its index has the same object.
    fn evict_key(&mut self, table: &mut Table, block: Block, kept: Option<&Key>) -> bool {
        let Some((position, slot)) = table.slot_of(block) else { return false };
        let is_large = !block.is_evicted() && is_evictable(table, block);
        // Large values have their own eviction, which knows what is in use. It frees no entries, though.
        let must_stay = is_large && !self.values.occupancy(table).lacks_entries() && table.has_room_for_key();
        if must_stay || !(slot.has_object() || block.is_hidden()) || is_dirty(slot, block) {
            return false;
        }
        let Ok(key) = str::from_utf8(table.key_of(block)).map(Key::new) else { return false };
        if !self.cold.may_evict(&key) || kept == Some(&key) {
            return false;
        }
        if is_large {
            return self.values.evict_now(table, &mut self.cold, block)
                && table.find(&key).is_some_and(|(.., stub)| self.evict_key(table, stub, kept));
        }
        let star = table.star_of(&key);
        let stored = block.is_evicted().then(|| location_of(table, block));
        if let Some(stored) = stored {
            if !self.values.release_stub(star, &key, stored, marks_max(table.index.entries_limit())) {
                return false;
            }
            self.values.uncount_stub(block);
            self.values.uncount_hidden();
        } else {
            self.values.uncount_block(block, false);
        }
        table.index.clear(&*table.memory, position);
        table.remove_key(&key);

        if let Some(index) = self.cold.stars.get_mut(&star) {
            index.add_cold(&key, &object_header(table, block), stored);
        }
        table.update_catalog(&key, block, |catalog, header| catalog.evict(&key, header.trailer));
        table.free_block(&mut self.values.copies, block);
        true
    }

    /// Moves a cold key into the mapped file. `record` must be what its index has now. Returns false if it is not cold, or lacks space.
    fn load_key(&mut self, table: &mut Table, key: &Key, record: &Record) -> bool {
        let is_cold = self.cold.is_current(key) && table.find(key).is_none();
        if !is_cold || self.insert_entry(table, &record.entry(key.clone())).is_err() {
            return false;
        }
        table.add_key(key);
        let header = record.header();
        let star = table.star_of(key);
        self.cold.remove(key, &header, record.stored());
        table.catalogs[usize::from(star.0)].load(key, header.trailer);
        if let Some(stored) = record.stored().filter(|stored| self.values.uncount_cold(star, key, *stored)) {
            self.values.mark_damaged(key, stored);
        }
        true
    }

    /// Loads a key if it is cold, and blocks on the disk for that. Returns false if that has failed.
    pub(crate) fn load_now(&mut self, table: &mut Table, key: &Key) -> bool {
        if self.cold.is_unused() || table.is_resident(key) {
            return true;
        }
        let lookup = self.cold.copy_of(key);
        lookup.is_ok_and(|record| record.is_none_or(|record| self.load_key(table, key, &record)))
    }

    #[inline(never)]
    pub(crate) fn track_change(&mut self, table: &mut Table, key: &Key) {
        let is_resident = self.cold.needs_tracking(key).then(|| table.is_resident(key));
        let Some(record) = is_resident.and_then(|is_resident| self.cold.track_change(key, is_resident)) else { return };
        let star = table.star_of(key);
        let header = record.header();
        self.cold.remove(key, &header, record.stored());
        let catalog = &mut table.catalogs[usize::from(star.0)];
        catalog.load(key, header.trailer);
        catalog.remove(key, header.trailer);
        let runs: Vec<_> = header.trailer.into_iter().flat_map(Trailer::runs).map(|run| run.id).collect();
        self.on_runs_released(table, star, &runs);
        if let Some(stored) = record.stored() {
            if self.values.uncount_cold(star, key, stored) {
                self.values.faults.outdate_snapshot(star);
            }
            self.values.forget_evicted(key, stored);
        }
    }

    /// Keeps in memory what a key without a slot has, so that the commit of a write to it needs no disk.
    #[inline(never)]
    pub(crate) fn pin_for_write(&mut self, table: &mut Table, key: &Key) -> Result<(), NoSpace> {
        let lookup = self.cold.copy_of(key);
        self.cold.cache.end_step();
        match lookup {
            Ok(Some(record)) if !self.load_key(table, key, &record) => {
                return Err(table.no_space(record.as_bytes().len()));
            }
            Ok(None) => self.cold.record_absent(key),
            _ => {}
        }
        Ok(())
    }

    // Answers for cold keys, and loads those that reads of their index have found.

    /// Returns the object of a cold key, whose value must be in memory.
    pub(crate) fn cold_object(&self, key: &Key) -> Option<Object<'_>> {
        let record = self.cold.cold_record(key)?;
        record.object().or_else(|| {
            let header = record.header();
            let value = self.values.fetched_value(key, header.version);
            Some(Object { value, encoding: header.encoding, version: header.version })
        })
    }

    /// Implements [`star_core::store::Space::missing_bytes`] for a key that is not resident. Values are read only for resident keys.
    fn missing_cold_bytes(&self, key: &Key) -> usize {
        let Some(record) = self.cold.cold_record(key) else { return 0 };
        let Some(stored) = record.stored().filter(|_| self.values.fetch_cache.get(key, record.version()).is_none())
        else {
            return 0;
        };
        let is_refused = self.values.faults.of(key).is_some();
        if !is_refused && self.cold.load_later(key) {
            self.journal.request_turn();
        }
        (stored.value_bytes as usize).max(1)
    }

    /// Handles the reads of indexes that have ended, and adds the keys that the server may wait for to `fetched`.
    #[inline]
    pub(crate) fn finish_lookups(&mut self, table: &mut Table, fetched: &mut Vec<Key>) {
        if !self.cold.is_idle() {
            self.take_results(table, fetched);
        }
    }

    #[inline(never)]
    fn take_results(&mut self, table: &mut Table, fetched: &mut Vec<Key>) {
        let now = Clock.now();
        self.load_requested(table, now, fetched);
        for (tag, result) in self.cold.take_results(now) {
            match result {
                IndexResult::Key(key, record) => fetched.push(self.on_key(table, key, tag, Ok(record))),
                IndexResult::DamagedKey(key) => fetched.push(self.on_key(table, key, tag, Err(Unreadable))),
                IndexResult::Scan(scan, stars) => {
                    self.cold.on_scan(scan, tag, stars, now);
                    fetched.push(Key::new(""));
                }
                IndexResult::Due(star, objects, position) => self.on_due(table, star, tag, &objects, position),
            }
        }
    }

    fn on_key(&mut self, table: &mut Table, key: Key, tag: u64, lookup: Lookup<Record>) -> Key {
        if self.cold.end_read(&key, tag)
            && let Ok(Some(record)) = &lookup
        {
            self.load_key(table, &key, record);
        }
        self.cold.cache.insert(key.clone(), tag, lookup);
        key
    }

    fn on_due(&mut self, table: &mut Table, star: StarId, tag: u64, objects: &[(Key, Record)], position: Vec<u8>) {
        let is_complete = tag >= self.cold.generation_of(star)
            && objects.iter().all(|(key, record)| {
                self.load_key(table, key, record)
                    || table.find(key).is_some()
                    || self.cold.is_changed(star, key.as_str())
            });
        self.cold.end_due_read(star, position, is_complete);
    }

    /// Moves the cached keys that were asked for into the mapped file.
    fn load_requested(&mut self, table: &mut Table, now: Time, fetched: &mut Vec<Key>) {
        for (key, is_awaited) in self.cold.cache.to_load.take() {
            let record = self.cold.record_to_load(&key, is_awaited && !table.is_resident(&key));
            let is_done = record.is_none_or(|record| self.load_key(table, &key, &record) || table.is_resident(&key));
            if !is_awaited {
                continue;
            }
            match self.cold.end_load(now, &key, is_done) {
                Load::Done => {}
                Load::Postponed => continue,
                Load::Refused => self.values.faults.mark_inaccessible(&key, NO_MEMORY),
            }
            fetched.push(key);
        }
    }

    // Begins and ends the use of a star's key index, and measures its snapshots.

    pub(crate) fn key_index_status(&self, table: &Table) -> KeyIndexStatus {
        self.cold.status(table.objects, |star| self.missing_snapshot_bytes(table, star) > 0)
    }

    /// Does the index's background work of one turn. Returns the star whose flush would free memory, or whose index is not needed.
    #[inline]
    pub(crate) fn maintain_keys(
        &mut self,
        table: &mut Table,
        now: Time,
        suspended: &BTreeSet<StarId>,
    ) -> Option<StarId> {
        if self.cold.needs_turn(self.values.occupancy(table)) {
            self.maintain_indexes(table, now, suspended)
        } else {
            None
        }
    }

    #[inline(never)]
    fn maintain_indexes(&mut self, table: &mut Table, now: Time, suspended: &BTreeSet<StarId>) -> Option<StarId> {
        let journaling = self.journal.running.as_ref()?;
        if self.cold.begin_turn(now, journaling.last_turn, self.values.occupancy(table))
            && let Some(tree) = journaling.engine.take_checkpoint_result()
            && let Some(star) = self.cold.end_flush(tree)
        {
            self.announce_index(table, star);
            info!(%star, "memory is short, so keys of this shard move to an index on disk");
        }
        if !self.cold.is_unused() {
            self.balance_keys(table, now);
            self.cold.read_due_keys(now, self.values.occupancy(table), &table.catalogs);
            if self.cold.is_review_due(now) {
                self.cold.review_reclaim(now, self.is_disk_low());
            }
        }
        let engine = self.journal.engine()?;
        engine.set_memory_short(self.awaits_flush(table));
        if self.cold.has_flush_in_flight() || !engine.accepts_snapshot() || !self.journal.recovers_from_journal() {
            return None;
        }
        self.cold.offer_flush(now, self.values.occupancy(table), &table.keys, suspended)
    }

    #[inline]
    pub(crate) fn awaits_flush(&self, table: &Table) -> bool {
        self.cold.awaits_flush(self.values.occupancy(table))
    }

    /// Returns how a star's next snapshot is written, and the index that it continues.
    pub(crate) fn prepare_snapshot(
        &mut self,
        table: &Table,
        star: StarId,
        is_suspended: bool,
    ) -> (SnapshotKind, Option<Arc<IndexTree>>) {
        // A star that is being repaired gets no snapshot, so only an index can take its keys.
        if self.cold.can_leave_index(star, self.values.occupancy(table)) && !is_suspended {
            self.detach_index(table, star);
            info!(%star, "all keys fit into memory, so this shard needs no key index any more");
        }
        let has_keys = !table.keys[usize::from(star.0)].is_empty();
        let is_short = has_keys
            && self.cold.needs_more_indexes(self.values.occupancy(table))
            && self.journal.recovers_from_journal();
        self.cold.begin_snapshot(star, is_suspended || is_short)
    }

    /// Makes an index of a journal the objects of its star, which has none. Adds the value files that they reference to `files`.
    pub(crate) fn restore_index(
        &mut self,
        table: &mut Table,
        tree: &Arc<IndexTree>,
        catalog: &Catalog,
        files: &mut BTreeSet<u32>,
    ) {
        let star = tree.star();
        let cold = tree.totals();
        files.extend(cold.files.keys());
        self.values.count_cold_values(&cold);
        table.catalogs[usize::from(star.0)] = catalog.clone();
        self.cold.restore(tree, cold);
        self.announce_index(table, star);
    }

    /// Tells readers that a miss no longer proves absence. This comes before the star's first eviction.
    fn announce_index(&mut self, table: &mut Table, star: StarId) {
        self.values.count_hidden(table);
        self.cold.update_serving(table, &self.journal, star, table.header().serves(star));
    }

    /// Ends the use of a star's index, and returns the totals of the objects that were only there.
    pub(crate) fn detach_index(&mut self, table: &Table, star: StarId) -> Totals {
        let had_index = self.cold.has_index(star);
        let cold = self.cold.detach(star);
        if had_index {
            self.values.uncount_hidden();
            self.cold.update_serving(table, &self.journal, star, table.header().serves(star));
        }
        cold
    }

    /// Returns the disk space that one star's snapshot takes, with the values that it must write.
    fn snapshot_space(&self, table: &Table, star: StarId) -> u64 {
        let all_bytes = self.values.snapshot_bytes_estimate(table);
        let value_bytes = self.values.unstored_bytes() / u64::from(table.geometry.stars);
        self.cold
            .flush_space(star, self.values.occupancy(table), &table.keys, all_bytes, value_bytes)
            .unwrap_or(all_bytes + value_bytes)
    }

    /// Returns how much more free space a star's snapshot needs to begin.
    pub(crate) fn missing_snapshot_bytes(&self, table: &Table, star: StarId) -> u64 {
        (self.snapshot_space(table, star) + 2 * self.snapshot_margin(table, star))
            .saturating_sub(self.values.copies.snapshot_free_bytes())
    }

    /// Returns the disk space that a snapshot leaves for deletes. A small snapshot may run on a disk that is all but full.
    pub(crate) fn snapshot_margin(&self, table: &Table, star: StarId) -> u64 {
        self.snapshot_space(table, star).clamp(FREE_BYTES_MIN, FREE_BYTES_MAX)
    }
}
