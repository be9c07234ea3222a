//! Evicts large values from memory to disk when the store runs low on space. [`Tiering`](super::Tiering) selects them.

use std::collections::VecDeque;

use compact_str::CompactString;
use star_core::{Key, StarId, object::RunId, planted::is_planted, store::prelude::*};
use star_journal::{Spot, Stored, VALUE_BYTES_MIN, ValueLog};
use tracing::warn;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    MappedStore,
    keys::keys_in_order,
    tiering::clock::{ClockStep, PAGE_COST, low_watermark},
};
use crate::{
    alloc::Allocator,
    block::{Block, CHANGING, EVICTION_CANDIDATE, Shape},
    index::{Index, Position, Slot},
    layout::PAGE_BYTES,
};

/// The most stubs that are remembered for a move into the area. Further ones stay among the dirty marks.
const DISPLACED_STUBS_MAX: usize = 4096;

/// The most chunks that one turn visits.
const CHUNKS_PER_TURN: usize = 256;

/// What eviction has left for later.
#[derive(Debug, Default)]
pub(super) struct EvictionQueues {
    /// The keys whose stubs may be in the space for dirty marks, because the area was full.
    displaced_stubs: Vec<Key>,
    replaced: VecDeque<ReplacedRun>,
}

/// A run that has lost its last reference.
#[derive(Debug)]
struct ReplacedRun {
    star: StarId,
    run: RunId,
    /// The last chunk that was visited.
    after: Option<Key>,
}

impl MappedStore {
    /// Counts a newly published block as evictable, if its value is large enough.
    #[inline]
    pub(super) fn count_published(&mut self, block: Block) {
        self.tiering.count_block(block, self.is_evictable(block));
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

    /// Updates the accounting for an object that is being replaced or removed.
    #[inline]
    pub(super) fn forget_value(&mut self, key: &Key, block: Block) {
        self.remove_from_catalog(key, block);
        if block.is_evicted() {
            self.tiering.uncount_stub(block);
            self.tiering.forget_evicted(key, self.location_of(block));
        } else if self.is_evictable(block) {
            self.tiering.uncount_block(block, true);
            self.forget_copy(block);
        } else {
            self.tiering.uncount_block(block, false);
        }
        if block.is_hidden() {
            self.tiering.uncount_hidden();
        }
    }

    /// Returns whether values may be evicted. They may not while a restart would recover from the store file instead of the journal.
    #[inline]
    pub(super) fn can_evict(&self) -> bool {
        let copies = &self.tiering.copies;
        if copies.io_pool().is_some() { self.recovers_from_journal() } else { copies.files().is_some() }
    }

    /// Returns the bytes that eviction could free.
    #[inline]
    pub(super) fn evictable_bytes(&self) -> u64 {
        if self.can_evict() { self.tiering.large_bytes } else { 0 }
    }

    /// Counts one more object that readers of the mapped file do not see.
    pub(super) fn count_hidden(&mut self) {
        if !self.tiering.has_hidden() {
            self.tiering.complete_stars.set_flags(&self.memory, &self.geometry, false);
        }
        self.tiering.count_hidden();
    }

    /// Unhides all objects, so that a restart can recover from the store file. Returns false if any value is evicted.
    pub(super) fn try_unhide_all(&mut self) -> bool {
        if self.tiering.has_evicted() || !self.cold.is_unused() {
            warn!(
                "the cluster has a server without a journal, but this server has evicted keys or values, so it still relies on its own journal. \
                 Set [journal] sync = \"always\" on the other server"
            );
            return false;
        }
        if self.tiering.has_hidden() {
            let keys: Vec<CompactString> = self.keys.iter().flatten().cloned().collect();
            for key in &keys {
                self.fetch_if_evicted(&Key::new(key.as_str()), true);
            }
        }
        self.tiering.complete_stars.set_flags(&self.memory, &self.geometry, true);
        true
    }

    /// Returns how many pages the clock hands have passed, for tests of the cost of eviction.
    pub fn swept_pages(&self) -> u64 {
        self.tiering.clock.swept_pages()
    }

    /// Evicts the chunks of replaced objects. If little memory is free, it also evicts in proportion to what was placed in this turn.
    pub(super) fn evict_in_background(&mut self) {
        if !self.eviction_queues.replaced.is_empty() {
            self.evict_replaced();
        }
        let budget = self.tiering.clock.take_budget();
        let watermark = low_watermark(self.allocator.limit_bytes());
        let is_low = self.allocator.free_bytes() < watermark;
        if is_low && self.evictable_bytes() > 0 && !self.evict_on_probation(watermark) {
            // A value that is not on disk yet is evicted in a later turn.
            let _ = self.sweep(budget);
        }
    }

    /// Evicts values until `allocate` succeeds, or until `free_bytes` are free. If it still fails then, the free space is fragmented,
    /// and moving objects helps more than evicting.
    pub(super) fn evict_and_allocate(
        &mut self,
        (bytes, free_bytes): (usize, u64),
        allocate: impl Fn(&mut Allocator) -> Option<usize>,
    ) -> Option<usize> {
        self.handle_lost_files();
        let bytes = bytes as u64;
        if !self.can_evict() || self.tiering.large_bytes + self.allocator.free_bytes() < bytes {
            return None;
        }
        while self.allocator.free_bytes() < free_bytes && self.evict_on_probation(self.allocator.free_bytes() + bytes) {
            self.move_displaced_stubs();
            if let Some(offset) = allocate(&mut self.allocator) {
                return Some(offset);
            }
        }
        let mut sweep = self.tiering.clock.begin_allocation(bytes, self.pages(), self.disk_trouble().is_none());
        while sweep.may_continue() && self.allocator.free_bytes() < free_bytes && self.tiering.large_bytes > 0 {
            if sweep.should_retry(self.allocator.free_bytes())
                && let Some(offset) = allocate(&mut self.allocator)
            {
                return Some(offset);
            }
            let swept = self.sweep(1);
            self.tiering.clock.charge(&mut sweep);
            if let Err(spot) = swept {
                let Some(pause) = sweep.next_pause() else { break };
                let _ = self.tiering.copies.files().is_none_or(|files| files.wait_for(spot, pause));
            }
        }
        allocate(&mut self.allocator)
    }

    pub(super) fn pages(&self) -> u64 {
        self.allocator.area_bytes() / PAGE_BYTES as u64
    }

    /// Advances the clock hands until `budget` is spent. Fails with the location of a candidate that is not on disk yet.
    fn sweep(&mut self, budget: usize) -> Result<(), Spot> {
        let pages = self.pages();
        let mut spent = 0;
        while spent < budget {
            let step = self.tiering.clock.next(pages);
            spent += match step {
                ClockStep::Hide(page) => self.hide_page(page),
                ClockStep::Evict(page) => self.evict_page(page)?,
            };
            spent += PAGE_COST;
            self.tiering.clock.advance(step);
            if matches!(step, ClockStep::Evict(_)) {
                self.move_displaced_stubs();
            }
        }
        Ok(())
    }

    /// Returns the index slot that points to a block, if there is one.
    pub(super) fn slot_of(&self, block: Block) -> Option<(Position, Slot)> {
        self.index.table.find(&*self.memory, xxh3_64(self.key_of(block)), |slot| slot.block_at() == block.at)
    }

    /// Returns the blocks of at least about this size that begin in a page.
    pub(super) fn blocks_of_page(&self, page: usize, bytes_min: usize) -> Vec<Block> {
        let offsets = self.allocator.blocks_from(page, bytes_min);
        let blocks = offsets.into_iter().filter_map(|offset| {
            let at = self.geometry.area_at + offset;
            // A producer can write to the pages of its room, so their contents are not trusted.
            Block::read(&self.memory, &self.geometry, at).filter(|_| !self.rooms.holds(at))
        });
        blocks.collect()
    }

    fn large_blocks(&self, page: usize) -> Vec<Block> {
        self.blocks_of_page(page, VALUE_BYTES_MIN).into_iter().filter(|block| self.is_evictable(*block)).collect()
    }

    /// Runs the front hand over a page: writes its clean, unpinned large values to disk and hides them. Returns their bytes.
    fn hide_page(&mut self, page: usize) -> usize {
        let blocks = self.large_blocks(page);
        let pinned = self.limbo.pinned_by_live_readers(&self.memory, &self.file, &blocks);
        let hidden = blocks.into_iter().filter(|block| !pinned.contains(&block.at) && self.hide(*block));
        hidden.map(|block| block.shape.value_bytes()).sum()
    }

    /// Runs the back hand over a page: replaces each value that is still hidden with a stub. Returns their bytes.
    fn evict_page(&mut self, page: usize) -> Result<usize, Spot> {
        self.large_blocks(page).into_iter().filter(|block| block.is_hidden()).map(|block| self.evict(block)).sum()
    }

    /// Evicts a value without regard to the clock. Returns false if it is pinned, dirty, or not on disk yet.
    pub(super) fn evict_now(&mut self, block: Block) -> bool {
        let is_written = |stored: Stored| self.tiering.copies.is_written(stored.spot);
        if self.rooms.holds(block.at) || !self.tiering.copies.of(block).is_some_and(is_written) {
            return false;
        }
        (block.is_hidden() || self.hide(block))
            && Block::read(&self.memory, &self.geometry, block.at)
                .is_some_and(|hidden| self.evict(hidden).is_ok_and(|bytes| bytes > 0))
    }

    /// Writes a clean value to disk, and hides it from readers of the mapped file. Returns false if it cannot, or if the value is pinned.
    fn hide(&mut self, block: Block) -> bool {
        let Some((position, slot)) = self.slot_of(block).filter(|(_, slot)| slot.has_object() && !slot.is_dirty())
        else {
            return false;
        };
        if self.store_value(block, false).is_none() {
            return false;
        }
        self.count_hidden();
        // A reader may pin the block until the slot changes, and then reads its head in place. The scan of the pins begins with
        // a fence: either it finds that pin, or the reader finds the changed slot and drops the pin.
        Index::replace(&*self.memory, position, slot.without_object().with_dirty(true));
        if self.limbo.is_pinned(&self.memory, block) {
            Index::replace(&*self.memory, position, slot);
            self.tiering.uncount_hidden();
            return false;
        }
        block.mark(&self.memory, EVICTION_CANDIDATE);
        true
    }

    /// Replaces a hidden value with a stub. Returns its bytes, or 0 if it stays. Fails with its location if it is not on disk yet.
    fn evict(&mut self, block: Block) -> Result<usize, Spot> {
        let Some((position, _)) = self.slot_of(block) else { return Ok(0) };
        // The copy that the front hand wrote may have been found damaged since.
        let Some(stored) = self.store_value(block, false) else { return Ok(0) };
        if self.tiering.copies.files().is_some_and(|files| !files.is_written(stored.spot)) {
            return Err(stored.spot);
        }
        if self.tiering.copies.files().is_some_and(ValueLog::has_lost) {
            // The record may have been discarded with its disk.
            return Ok(0);
        }
        let Ok(name) = str::from_utf8(self.key_of(block)) else { return Ok(0) };
        let key = Key::new(name);
        let written = block.written(&self.memory);
        let trailer = self.trailer_at(block).to_vec();
        let shape = Shape::new(key.len(), Stored::BYTES + trailer.len())
            .expect("a stub is shorter than the value that it replaces");
        let in_area = self.allocator.allocate_beyond_limit(shape.total()).map(|offset| self.geometry.area_at + offset);
        // The area may be completely full, so the stub can fall back to the space for dirty marks.
        let at = in_area.or_else(|| Some(self.geometry.marks_at + self.marks.allocate(shape.total())?));
        let Some(at) = at else { return Ok(0) };
        let stub = Block::create(&self.memory, at, &key, block.told_encoding(), shape);
        self.fill_stub(stub, &key, written, (stored, &trailer), if block.is_changing() { CHANGING } else { 0 });
        Index::replace(&*self.memory, position, Slot::new(key.hash(), stub.at, false, true));
        if in_area.is_none() && self.eviction_queues.displaced_stubs.len() < DISPLACED_STUBS_MAX {
            self.eviction_queues.displaced_stubs.push(key);
        }
        self.tiering.clock.record_evicted(block.shape.total());
        self.tiering.copies.take_copy(block);
        self.tiering.uncount_block(block, true);
        self.tiering.count_stub(stub);
        self.free_block(block);
        Ok(stored.value_bytes as usize)
    }

    /// Moves stubs from the space for dirty marks into the area, before new values take what eviction has freed there.
    ///
    /// Otherwise they would fill that space, and no further value could be evicted from a full area.
    fn move_displaced_stubs(&mut self) {
        if is_planted("stubs-stay-displaced") {
            return;
        }
        while let Some(key) = self.eviction_queues.displaced_stubs.last() {
            let found = self.find(key).filter(|(.., block)| block.is_evicted() && block.at < self.geometry.area_at);
            if let Some((position, slot, stub)) = found {
                let hash = key.hash();
                let Some(offset) = self.allocator.allocate_beyond_limit(stub.shape.total()) else { return };
                let at = self.geometry.area_at + offset;
                self.memory.copy_within(stub.at, at, stub.shape.total());
                Index::replace(&*self.memory, position, Slot::new(hash, at, slot.has_object(), slot.is_dirty()));
                self.free_block(stub);
            }
            self.eviction_queues.displaced_stubs.pop();
        }
    }

    /// Evicts values on probation beyond their part of the store, until `free_bytes` are free. Returns whether they are.
    fn evict_on_probation(&mut self, free_bytes: u64) -> bool {
        let store_bytes = self.allocator.limit_bytes();
        let mut skipped = Vec::new();
        while self.allocator.free_bytes() < free_bytes
            && let Some(entry) = self.tiering.probation.next(store_bytes, skipped.len())
        {
            let found = self.find(&entry.key).map(|(.., block)| block);
            match found.filter(|block| !block.is_evicted() && block.version(&self.memory) == entry.version) {
                Some(block) if !self.evict_now(block) => skipped.push(entry),
                _ => self.tiering.probation.add_ghost(&entry, store_bytes),
            }
        }
        skipped.into_iter().for_each(|entry| self.tiering.probation.put_back(entry));
        self.allocator.free_bytes() >= free_bytes
    }

    /// Records that an object or hold no longer references these runs.
    pub(super) fn on_runs_released(&mut self, star: StarId, runs: &[RunId]) {
        // A replay has no turns, and the leader deletes the chunks soon after it.
        if self.tiering.copies.io_pool().is_some() && self.can_evict() {
            let garbage = self.catalogs[usize::from(star.0)].garbage();
            let unreferenced = runs.iter().filter(|run| garbage.contains(run));
            self.eviction_queues.replaced.extend(unreferenced.map(|run| ReplacedRun { star, run: *run, after: None }));
        }
    }

    /// Evicts the chunks of a replaced or deleted object at once, so that the next version reuses their memory.
    ///
    /// The leader deletes them only after a delay, because a reader may have just begun. Such a reader gets them from disk meanwhile.
    #[cold]
    fn evict_replaced(&mut self) {
        let mut left = CHUNKS_PER_TURN;
        while left > 0
            && let Some(ReplacedRun { star, run, after }) = self.eviction_queues.replaced.pop_front()
        {
            if !self.catalog(star).garbage().contains(&run) || !self.can_evict() {
                continue;
            }
            let prefix = run.chunk_prefix();
            let resident = keys_in_order(&self.keys, star, &prefix, after.as_ref().map(Key::as_str));
            let mut keys: Vec<Key> = resident.take(left).map(Key::new).collect();
            for key in &keys {
                if let Some((block, _)) = self.disk_copy(key).filter(|(block, _)| !block.is_evicted()) {
                    self.evict_now(block);
                }
            }
            left -= keys.len();
            if left == 0 {
                self.eviction_queues.replaced.push_front(ReplacedRun { star, run, after: keys.pop() });
            }
        }
    }
}
