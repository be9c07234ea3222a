//! Evicts large values from memory to disk when the store runs low on space. A two-handed CLOCK over the store's pages selects them.

use std::time::Duration;

use star_core::{Key, planted::is_planted, store::Store};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    alloc::Allocator,
    block::{Block, CHANGING, EVICTION_CANDIDATE, Shape},
    index::{Index, Position, Slot},
    journal::{Spot, Stored, VALUE_BYTES_MIN, ValueLog},
    layout::PAGE_BYTES,
    writer::MappedStore,
};

/// Background eviction runs while less than this fraction of the area is free.
const FREE_DIVISOR: u64 = 16;

/// The back hand trails the front hand by this fraction of the area.
const HAND_GAP_DIVISOR: u64 = 8;

/// The bytes of values that the hands sweep for each placed byte.
const SWEPT_PER_PLACED: usize = 4;

/// The cost of visiting a page, in swept bytes.
const PAGE_COST: usize = 1024;

/// The longest time that an allocation waits for evicted values to reach the disk. The server's thread is blocked meanwhile.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(500);

/// Allocations may sweep the area this often without evicting anything, until the next review. One allocation takes up to two rotations.
const UNPAID_ROTATIONS: u64 = 4;

/// The pages that an allocation may still sweep after that.
const SWEPT_PAGES_MIN: u64 = 128;

/// The most stubs that are remembered for a move into the area. Further ones stay among the dirty marks.
const DISPLACED_STUBS_MAX: usize = 4096;

impl MappedStore {
    /// Returns how many pages the clock hands have passed, for tests of the cost of eviction.
    #[doc(hidden)]
    pub fn swept_pages(&self) -> u64 {
        self.tiering.back_hand
    }

    /// Returns the free bytes below which background eviction runs.
    pub(super) fn low_watermark(&self) -> u64 {
        self.allocator.limit_bytes() / FREE_DIVISOR
    }

    /// Evicts in proportion to what was placed in this turn, if little memory is free.
    pub(super) fn evict_if_low(&mut self) {
        let placed_bytes = std::mem::take(&mut self.tiering.placed_bytes);
        let is_low = self.allocator.free_bytes() < self.low_watermark();
        if is_low && self.evictable_bytes() > 0 && !self.evict_on_probation(self.low_watermark()) {
            // A value that is not on disk yet is evicted in a later turn.
            let _ = self.sweep(SWEPT_PER_PLACED * placed_bytes + PAGE_BYTES);
        }
    }

    /// Evicts values until `allocate` succeeds, or until `free_bytes` are free. If it still fails then, the free space is fragmented,
    /// and moving objects helps more than evicting.
    pub(in crate::writer) fn evict_and_allocate(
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
        let pages = self.allocator.area_bytes() / PAGE_BYTES as u64;
        let debt = if is_planted("sweeps-unbounded") { 0 } else { self.tiering.sweep_debt };
        let allowed = (UNPAID_ROTATIONS * pages).saturating_sub(debt).max(SWEPT_PAGES_MIN);
        let end = self.tiering.back_hand + allowed.min(2 * pages);
        let mut time_left = if self.disk_trouble().is_some() { Duration::ZERO } else { EVICTION_TIMEOUT };
        let mut tried_with = 0;
        while self.tiering.back_hand < end && self.allocator.free_bytes() < free_bytes && self.tiering.large_bytes > 0 {
            // Retry only after enough was freed, not after every small block.
            if self.allocator.free_bytes() >= bytes.max(tried_with + bytes / 4) {
                tried_with = self.allocator.free_bytes();
                if let Some(offset) = allocate(&mut self.allocator) {
                    return Some(offset);
                }
            }
            let before = self.tiering.back_hand;
            let swept = self.sweep(1);
            self.tiering.sweep_debt =
                (self.tiering.sweep_debt + self.tiering.back_hand - before).min(UNPAID_ROTATIONS * pages);
            if let Err(spot) = swept {
                if time_left.is_zero() {
                    break;
                }
                let pause = Duration::from_millis(10).min(time_left);
                let _ = self.tiering.files().is_none_or(|files| files.wait_for(spot, pause));
                time_left -= pause;
            }
        }
        allocate(&mut self.allocator)
    }

    /// Advances the clock hands until `budget` is spent. Fails with the location of a candidate that is not on disk yet.
    fn sweep(&mut self, budget: usize) -> Result<(), Spot> {
        let pages = self.allocator.area_bytes() / PAGE_BYTES as u64;
        let mut spent = 0;
        while spent < budget {
            if self.tiering.front_hand < self.tiering.back_hand + (pages / HAND_GAP_DIVISOR).max(1) {
                spent += self.hide_page((self.tiering.front_hand % pages) as usize);
                self.tiering.front_hand += 1;
            } else {
                spent += self.evict_page((self.tiering.back_hand % pages) as usize)?;
                self.tiering.back_hand += 1;
                self.move_displaced_stubs();
            }
            spent += PAGE_COST;
        }
        Ok(())
    }

    /// Returns the index slot that points to a block, if there is one.
    pub(in crate::writer) fn slot_of(&self, block: Block) -> Option<(Position, Slot)> {
        self.index.table.find(&*self.memory, xxh3_64(self.key_of(block)), |slot| slot.block_at() == block.at)
    }

    /// Returns the blocks of at least about this size that begin in a page.
    pub(in crate::writer) fn blocks_of_page(&self, page: usize, bytes_min: usize) -> Vec<Block> {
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
    pub(in crate::writer) fn evict_now(&mut self, block: Block) -> bool {
        let is_written = |stored: &Stored| self.tiering.files().is_some_and(|files| files.is_written(stored.spot));
        if self.rooms.holds(block.at) || !self.tiering.stored.get(&block.at).is_some_and(is_written) {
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
        if self.store_value(block).is_none() {
            return false;
        }
        self.count_hidden();
        // A reader may pin the block until the slot changes, and then reads its head in place. The scan of the pins begins with
        // a fence: either it finds that pin, or the reader finds the changed slot and drops the pin.
        Index::replace(&*self.memory, position, slot.without_object().with_dirty(true));
        if self.limbo.is_pinned(&self.memory, block) {
            Index::replace(&*self.memory, position, slot);
            self.tiering.hidden.update(|hidden| hidden - 1);
            return false;
        }
        block.mark(&self.memory, EVICTION_CANDIDATE);
        true
    }

    /// Replaces a hidden value with a stub. Returns its bytes, or 0 if it stays. Fails with its location if it is not on disk yet.
    fn evict(&mut self, block: Block) -> Result<usize, Spot> {
        let Some((position, _)) = self.slot_of(block) else { return Ok(0) };
        // The copy that the front hand wrote may have been found damaged since.
        let Some(stored) = self.store_value(block) else { return Ok(0) };
        if self.tiering.files().is_some_and(|files| !files.is_written(stored.spot)) {
            return Err(stored.spot);
        }
        if self.tiering.files().is_some_and(ValueLog::has_lost) {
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
        if in_area.is_none() && self.tiering.displaced_stubs.len() < DISPLACED_STUBS_MAX {
            self.tiering.displaced_stubs.push(key);
        }
        self.tiering.sweep_debt = self.tiering.sweep_debt.saturating_sub((block.shape.total() / PAGE_COST) as u64);
        self.tiering.take_copy(block);
        self.tiering.large_bytes = self.tiering.large_bytes.saturating_sub(block.shape.total() as u64);
        self.tiering.evicted += 1;
        self.tiering.key_bytes += shape.total() as u64;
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
        while let Some(key) = self.tiering.displaced_stubs.last() {
            let found = self.find(key).filter(|(.., block)| block.is_evicted() && block.at < self.geometry.area_at);
            if let Some((position, slot, stub)) = found {
                let hash = key.hash();
                let Some(offset) = self.allocator.allocate_beyond_limit(stub.shape.total()) else { return };
                let at = self.geometry.area_at + offset;
                self.memory.copy_within(stub.at, at, stub.shape.total());
                Index::replace(&*self.memory, position, Slot::new(hash, at, slot.has_object(), slot.is_dirty()));
                self.free_block(stub);
            }
            self.tiering.displaced_stubs.pop();
        }
    }
}
