//! Which values leave memory, and when.

use std::time::Duration;

use star_core::{Key, store::Store};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    alloc::Allocator,
    block::{Block, CHANGING, RESTING, Shape},
    index::{Index, Position, Slot},
    journal::{Spot, Stored, VALUE_BYTES_MIN},
    layout::PAGE_BYTES,
    writer::MappedStore,
};

/// So much of the area is to be free: values leave before there is no room at all.
const FREE_PART: u64 = 16;

/// How far the second hand is behind the first, as a part of the area.
const REST_PART: u64 = 8;

/// What the hands do for each byte that is placed, in bytes of values.
const SWEPT_PER_PLACED: usize = 4;

/// What looking at a page costs, in the same measure.
const PAGE_COST: usize = 1024;

/// How long a write may wait until others have left memory. The whole server waits with it.
const PATIENCE: Duration = Duration::from_millis(500);

impl MappedStore {
    /// Evicts in proportion to what was placed in this turn, if little memory is free.
    pub(super) fn evict_if_low(&mut self) {
        let placed_bytes = std::mem::take(&mut self.cold.placed_bytes);
        let is_low = self.allocator.free_bytes() < self.allocator.limit_bytes() / FREE_PART;
        if is_low && self.could_leave_bytes() > 0 {
            // What is not on disk yet leaves in a later turn.
            let _ = self.sweep(SWEPT_PER_PLACED * placed_bytes + PAGE_BYTES);
        }
    }

    /// Has values leave until there is room, as `allocate` finds it, or until so many bytes are free. What is free may be in pieces:
    /// then moving some objects helps more.
    pub(in crate::writer) fn make_values_leave(
        &mut self,
        (bytes, free_bytes): (usize, u64),
        allocate: impl Fn(&mut Allocator) -> Option<usize>,
    ) -> Option<usize> {
        let (bytes, area) = (bytes as u64, self.geometry.area_bytes as u64);
        if !self.may_leave() || self.cold.large_bytes + self.allocator.free_bytes() < bytes {
            return None;
        }
        let end = self.cold.leaves + 2 * area / PAGE_BYTES as u64;
        let mut patience = if self.disk_trouble().is_some() { Duration::ZERO } else { PATIENCE };
        let mut tried_with = 0;
        while self.cold.leaves < end && self.allocator.free_bytes() < free_bytes {
            // Not after every small block.
            if self.allocator.free_bytes() >= bytes.max(tried_with + bytes / 4) {
                tried_with = self.allocator.free_bytes();
                if let Some(offset) = allocate(&mut self.allocator) {
                    return Some(offset);
                }
            }
            if let Err(spot) = self.sweep(1) {
                if patience.is_zero() {
                    break;
                }
                let pause = Duration::from_millis(10).min(patience);
                let _ = self.cold.files().is_none_or(|files| files.wait_for(spot, pause));
                patience -= pause;
            }
        }
        allocate(&mut self.allocator)
    }

    /// Moves the hands on. `Err` if a value that is to leave is not on disk yet.
    fn sweep(&mut self, budget: usize) -> Result<(), Spot> {
        let pages = (self.geometry.area_bytes / PAGE_BYTES) as u64;
        let mut spent = 0;
        while spent < budget {
            if self.cold.rests < self.cold.leaves + (pages / REST_PART).max(1) {
                spent += self.put_to_rest((self.cold.rests % pages) as usize);
                self.cold.rests += 1;
            } else {
                spent += self.let_leave((self.cold.leaves % pages) as usize)?;
                self.cold.leaves += 1;
            }
            spent += PAGE_COST;
        }
        Ok(())
    }

    /// The slot of a block, if it has one.
    fn slot_of(&self, block: Block) -> Option<(Position, Slot)> {
        self.index.table.find(&*self.memory, xxh3_64(self.key_of(block)), |slot| slot.block_at() == block.at)
    }

    fn large_blocks(&self, page: usize) -> Vec<Block> {
        let offsets = self.allocator.blocks_from(page, VALUE_BYTES_MIN);
        let blocks = offsets.into_iter().filter_map(|offset| {
            let at = self.geometry.area_at + offset;
            // What stands in a page that a producer can write is not believed.
            Block::read(&self.memory, &self.geometry, at).filter(|_| !self.rooms.holds(at))
        });
        blocks.filter(|block| block.shape.value_bytes() >= VALUE_BYTES_MIN).collect()
    }

    fn put_to_rest(&mut self, page: usize) -> usize {
        let blocks = self.large_blocks(page);
        let pinned = self.limbo.pinned_by_live_readers(&self.memory, &self.file, &blocks);
        let mut bytes = 0;
        for block in blocks.into_iter().filter(|block| !pinned.contains(&block.at)) {
            let Some((position, slot)) = self.slot_of(block).filter(|(_, slot)| slot.has_object() && !slot.is_dirty())
            else {
                continue;
            };
            if self.store_value(block).is_none() {
                continue;
            }
            self.count_hidden();
            // A reader may pin the block until the slot changes, and then reads its head in place. The scan of the pins begins with
            // a fence: either it finds that pin, or the reader finds the changed slot and drops the pin.
            Index::replace(&*self.memory, position, slot.without_object().with_dirty(true));
            if self.limbo.is_pinned(&self.memory, block) {
                Index::replace(&*self.memory, position, slot);
                self.cold.hidden.update(|hidden| hidden - 1);
                continue;
            }
            block.mark(&self.memory, RESTING);
            bytes += block.shape.value_bytes();
        }
        bytes
    }

    fn let_leave(&mut self, page: usize) -> Result<usize, Spot> {
        let mut bytes = 0;
        for block in self.large_blocks(page).into_iter().filter(|block| block.is_hidden()) {
            let Some((position, _)) = self.slot_of(block) else { continue };
            // The copy that the front hand wrote may have been found damaged since.
            let Some(stored) = self.store_value(block) else { continue };
            if self.cold.files().is_some_and(|files| !files.is_written(stored.spot)) {
                return Err(stored.spot);
            }
            let Ok(name) = str::from_utf8(self.key_of(block)) else { continue };
            let (key, version) = (Key::new(name), block.version(&self.memory));
            let shape = Shape::new(key.len(), Stored::BYTES).expect("a shorter value than before");
            let in_area =
                self.allocator.allocate_beyond_limit(shape.total()).map(|offset| self.geometry.area_at + offset);
            // There may be no room at all any more: that is why it is to leave.
            let at = in_area.or_else(|| Some(self.geometry.marks_at + self.marks.allocate(shape.total())?));
            let Some(at) = at else { continue };
            let away = Block::create(&self.memory, at, &key, block.told_encoding(), shape);
            self.fill_away(away, &key, version, stored, if block.is_changing() { CHANGING } else { 0 });
            Index::replace(&*self.memory, position, Slot::new(key.hash(), away.at, false, true));
            self.cold.take_copy(block);
            self.cold.large_bytes = self.cold.large_bytes.saturating_sub(block.shape.total() as u64);
            self.cold.away += 1;
            self.free_block(block);
            bytes += stored.value_bytes as usize;
        }
        Ok(bytes)
    }
}
