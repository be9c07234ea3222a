//! Making room in one piece by moving objects: readers look at a bucket again when it has changed, so an object that
//! nobody has pinned may lie anywhere.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64;

use super::{MappedStore, chunks::Footprint};
use crate::{
    alloc::{Window, cost_of},
    block::Block,
    index::{Index, Position, Slot},
};

/// What may be moved for one write, by [`cost_of`]: so much, and so many parts of what it asks for, but never more than
/// the server can stand still for. 512 MiB are some 450,000 small objects, and take about a tenth of a second.
const MOVED_MIN: u64 = 8 << 20;
const MOVED_PARTS: u64 = 32;
const MOVED_MAX: u64 = 512 << 20;
/// What it costs to look for windows, and to look at an object, in the same measure.
const SEARCH_COST: u64 = 128 << 10;
const LOOK_COST: u64 = 256;
/// How often room is made for what has to be moved to make room.
const NESTED_MAX: usize = 2;
/// Objects whose buckets are asked for together.
const AHEAD: usize = 16;
/// How often a window waits for readers that have just pinned something there.
const PIN_LOOKS: usize = 4;

/// An object that may lie elsewhere.
struct Movable {
    hash: u64,
    position: Position,
    slot: Slot,
    block: Block,
}

/// What is known while room is made for one write.
struct Work {
    /// What may still be moved, by [`cost_of`].
    left: u64,
    /// Where the blocks begin that stay: readers or producers hold them.
    held: BTreeSet<usize>,
}

impl Work {
    /// False if there is too little left, and then nothing is.
    fn spend(&mut self, cost: u64) -> bool {
        let left = self.left.checked_sub(cost);
        self.left = left.unwrap_or(0);
        left.is_some()
    }
}

impl MappedStore {
    /// Makes room for a block of so many bytes; false if that cannot be done, or would take too long. What was moved by
    /// then makes the next try shorter.
    pub(super) fn make_room(&mut self, bytes: usize) -> bool {
        if !self.allocator.has_in_pieces(bytes) {
            return false;
        }
        let left = (MOVED_MIN + MOVED_PARTS * bytes as u64).min(MOVED_MAX);
        let pins = self.limbo.pins(&self.memory);
        let chunks = self.mapped_chunks(&pins);
        let mut held = pins.blocks;
        held.extend(chunks);
        held.extend(self.rooms.blocks_at().chain(self.tiering.copies.lent_blocks()));
        self.gather(bytes, &mut Work { left, held }, 0)
    }

    fn gather(&mut self, bytes: usize, work: &mut Work, nested: usize) -> bool {
        work.spend(SEARCH_COST);
        let area_at = self.geometry.area_at;
        let fixed = work.held.range(area_at..).map(|at| at - area_at).collect();
        let windows = self.allocator.windows(bytes, &fixed);
        windows.iter().any(|window| work.left > 0 && self.empty(window, work, nested))
    }

    fn empty(&mut self, window: &Window, work: &mut Work, nested: usize) -> bool {
        let Some(objects) = self.movable(window, work) else { return false };
        self.allocator.begin_emptying(window);
        let mut moved = Vec::with_capacity(objects.len());
        for object in &objects {
            if !self.relocate(object, work, nested) {
                break;
            }
            moved.push(object.block);
        }
        // One look at the pins for all of them, after no bucket names them any more.
        self.limbo.keeps_of(&self.memory, moved).into_iter().for_each(|block| self.give_back(block));
        // A reader may have pinned one just before it was moved. Most let go at once.
        for _ in 0..PIN_LOOKS {
            if self.allocator.is_emptied() || self.limbo.blocks().is_empty() {
                break;
            }
            self.release_pinned();
        }
        let emptied = self.allocator.is_emptied();
        self.allocator.end_emptying();
        emptied
    }

    /// The objects of a window, as many as may be moved; None if something there has to stay. Values that are placed do:
    /// they are known by where they are.
    fn movable(&self, window: &Window, work: &mut Work) -> Option<Vec<Movable>> {
        let (memory, table) = (&*self.memory, &self.index.table);
        let (mut objects, mut cost) = (Vec::new(), 0);
        for some in self.allocator.blocks_in(window).chunks(AHEAD) {
            let mut blocks = Vec::with_capacity(AHEAD);
            work.spend(LOOK_COST * some.len() as u64);
            for at in some.iter().map(|offset| self.geometry.area_at + offset) {
                let block = Block::read(memory, &self.geometry, at).filter(|_| !work.held.contains(&at))?;
                let hash = xxh3_64(self.key_of(block));
                table.prefetch(memory, hash);
                blocks.push((block, hash));
            }
            for (block, hash) in blocks {
                let (position, slot) = table.find(memory, hash, |slot| slot.block_at() == block.at)?;
                objects.push(Movable { hash, position, slot, block });
                cost += cost_of(block.shape.total());
            }
            if cost > work.left {
                break;
            }
        }
        Some(objects)
    }

    /// Copies an object elsewhere and names the new place in its slot; false if it stays. At each moment the slot names a
    /// whole block.
    fn relocate(&mut self, object: &Movable, work: &mut Work, nested: usize) -> bool {
        let Movable { hash, position, slot, block } = object;
        let bytes = block.shape.total();
        if !work.spend(cost_of(bytes)) {
            return false;
        }
        let footprint = Footprint::of(*block, &self.memory);
        let mut offset = self.allocator.allocate(footprint.span());
        if offset.is_none() && nested < NESTED_MAX && self.gather(footprint.span(), work, nested + 1) {
            offset = self.allocator.allocate(footprint.span());
        }
        let Some(offset) = offset else { return false };
        let at = self.position_in(offset, footprint);
        self.memory.copy_within(block.at, at, bytes);
        let moved = Slot::new(*hash, at, slot.has_object(), slot.is_dirty());
        Index::replace(&*self.memory, *position, moved);
        self.tiering.copies.record_move(block.at, at);
        self.moved_bytes += bytes as u64;
        true
    }

    /// Bytes that were moved to make room in one piece, since the store was opened.
    pub fn moved_bytes(&self) -> u64 {
        self.moved_bytes
    }
}
