//! Who gets room in the file, and when it is given back.

use std::collections::BTreeMap;

use star_core::{
    Key,
    object::Trailer,
    store::{NoSpace, StoredEncoding},
};

use super::{MappedStore, chunks::Footprint};
use crate::{
    alloc::Allocator,
    block::{Block, LARGE_BYTES, Shape, is_mapped_chunk},
    rooms::State,
};

/// So much of the next block is fetched while this one is written; the processor itself sees what comes behind.
const FETCHED_BYTES: usize = 256;

/// What readers hold of objects that are not there any more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pinned {
    /// How many they are.
    pub objects: u64,
    /// Bytes that they take, with their keys.
    pub bytes: u64,
}

impl MappedStore {
    /// Whether the index has room for one more value that is placed.
    #[inline]
    pub(super) fn has_entry_for(&mut self, key: &Key) -> bool {
        self.reserve_entries(self.placed)
            || self.index.has_room_for_mark(self.placed) && self.find(key).is_some()
            || self.evict_keys_for_entry(key)
    }

    /// Returns whether evicting other keys has made space for one more entry.
    #[cold]
    pub(super) fn evict_keys_for_entry(&mut self, key: &Key) -> bool {
        self.evict_keys_for(key, |store| store.index.has_room_for_key(store.placed).then_some(())).is_some()
    }

    /// A block for a value that comes now.
    #[inline(always)]
    pub(super) fn place_block(
        &mut self,
        key: &Key,
        encoding: StoredEncoding,
        value_bytes: usize,
    ) -> Result<Block, NoSpace> {
        if !self.has_entry_for(key) {
            return Err(self.no_space(value_bytes));
        }
        self.place_with_entry(key, encoding, value_bytes)
    }

    /// Implements [`Self::place_block`] once the index is known to have an entry for the key.
    #[inline(always)]
    pub(super) fn place_with_entry(
        &mut self,
        key: &Key,
        encoding: StoredEncoding,
        value_bytes: usize,
    ) -> Result<Block, NoSpace> {
        let block = self.new_block(key, encoding, value_bytes)?;
        if value_bytes >= LARGE_BYTES {
            self.arriving.start(block.at as u64);
        }
        self.tiering.clock.record_placed(value_bytes);
        self.set_placed(self.placed + 1);
        Ok(block)
    }

    #[inline(always)]
    pub(super) fn new_block(
        &mut self,
        key: &Key,
        encoding: StoredEncoding,
        value_bytes: usize,
    ) -> Result<Block, NoSpace> {
        let shape = Shape::new(key.len(), value_bytes).ok_or_else(|| self.no_space(value_bytes))?;
        let at = self.allocate_block(key, shape).ok_or_else(|| self.no_space(shape.total()))?;
        if let Some(next) = self.allocator.next(shape.total()) {
            self.memory.prefetch(self.geometry.area_at + next, shape.total().min(FETCHED_BYTES));
        }
        Ok(self.memory.with_alias(|memory| Block::create(memory, at, key, encoding, shape)))
    }

    /// Returns the file offset for a new block. It evicts or moves other blocks if it must.
    #[inline(always)]
    pub(super) fn allocate_block(&mut self, key: &Key, shape: Shape) -> Option<usize> {
        let footprint = Footprint { bytes: shape.total(), is_aligned: is_mapped_chunk(key, shape.value_bytes()) };
        let span =
            self.allocator.allocate(footprint.span()).or_else(|| self.allocate_when_full(key, footprint.span()))?;
        Some(self.position_in(span, footprint))
    }

    #[cold]
    fn allocate_when_full(&mut self, key: &Key, bytes: usize) -> Option<usize> {
        self.reclaim_and_allocate(bytes, |allocator| allocator.allocate(bytes))
            .or_else(|| self.grow_for_replay(bytes).then(|| self.allocator.allocate(bytes))?)
            .or_else(|| self.evict_keys_for(key, |store| store.allocator.allocate(bytes)))
    }

    /// Retries an allocation that has failed: after releasing unpinned blocks, then after evicting or moving values.
    pub(super) fn reclaim_and_allocate(
        &mut self,
        bytes: usize,
        allocate: impl Fn(&mut Allocator) -> Option<usize>,
    ) -> Option<usize> {
        if self.release_pinned()
            && let Some(offset) = allocate(&mut self.allocator)
        {
            return Some(offset);
        }
        let enough = 4 * bytes as u64 + self.allocator.limit_bytes() / 16;
        if let Some(offset) = self.evict_and_allocate((bytes, enough), &allocate) {
            return Some(offset);
        }
        if self.make_room(bytes)
            && let Some(offset) = allocate(&mut self.allocator)
        {
            return Some(offset);
        }
        self.evict_and_allocate((bytes, u64::MAX), allocate)
    }

    /// Gives the room of a block back that no bucket names any more, or keeps it while a reader has it pinned. The bytes
    /// stay as they are until the room is used again; a reader that still copies them finds that the bucket has changed.
    pub(super) fn free_block(&mut self, block: Block) {
        if !self.limbo.keeps(&self.memory, block) {
            self.give_back(block);
        }
        if self.limbo.is_due() {
            self.release_pinned();
        }
    }

    /// Like [`Self::free_block`], but a small block waits for [`Self::free_retired`].
    #[inline]
    pub(super) fn retire(&mut self, block: Block) {
        if block.shape.value_bytes() < LARGE_BYTES { self.limbo.retire(block) } else { self.free_block(block) }
    }

    /// Frees the retired blocks. They share one scan of the pins, whose fence waits for all earlier stores.
    pub(super) fn free_retired(&mut self) {
        self.limbo.keep_pinned_retired(&self.memory);
        while let Some(block) = self.limbo.pop_retired() {
            self.give_back(block);
        }
        if self.limbo.is_due() {
            self.release_pinned();
        }
    }

    #[inline]
    pub(super) fn give_back(&mut self, block: Block) {
        if self.tiering.copies.frees_later(block) {
            return;
        }
        if let Some(room) = self.rooms.at(block.at) {
            room.state = State::Left;
            return;
        }
        match block.at.checked_sub(self.geometry.area_at) {
            Some(offset) => self.allocator.free(offset, block.shape.total()),
            None => self.marks.free(block.at - self.geometry.marks_at, block.shape.total()),
        }
    }

    /// Gives back what was pinned and is not any more, also what dead readers had pinned; false if that is nothing.
    pub fn release_pinned(&mut self) -> bool {
        let before = self.allocator.used_bytes();
        self.end_loans();
        self.look_after_rooms();
        let released = self.limbo.released(&self.memory, &self.file);
        released.into_iter().for_each(|block| self.give_back(block));
        self.allocator.used_bytes() < before
    }

    /// What readers hold of objects that were replaced or removed since. It is part of what is in use.
    pub fn pinned(&self) -> Pinned {
        let blocks = self.limbo.blocks();
        // A head's chunks count at once, although they stay in the index until the leader collects them.
        let mut runs = BTreeMap::new();
        let mut buffer = Vec::new();
        for block in blocks {
            let found = block.copy_trailer(&self.memory, &mut buffer).map(Trailer::runs);
            runs.extend(found.into_iter().flatten().map(|run| (run.id, run.bytes)));
        }
        let is_in_runs = |block: &&Block| block.mapped_run(&self.memory).is_some_and(|run| runs.contains_key(&run));
        let others = blocks.iter().filter(|block| !is_in_runs(block)).map(|block| block.shape.total() as u64);
        Pinned { objects: blocks.len() as u64, bytes: others.chain(runs.values().copied()).sum() }
    }
}
