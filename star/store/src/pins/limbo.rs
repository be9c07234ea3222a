//! The writer's side of the pin table: blocks that are nobody's object any more and that a reader still looks at.

use std::{collections::BTreeSet, fs::File};

use super::{PinSet, PinTable, set::runs_at};
use crate::{
    block::{Block, MAPPED_BYTES_MIN},
    header::Header,
    layout::{Geometry, PIN_RECORD_WORDS, WORD},
    lock,
    memory::Memory,
};

/// Blocks that wait for their pins to end. Each has a pin, or is a chunk of a pinned head.
#[derive(Debug)]
pub(crate) struct Limbo {
    table: PinTable,
    geometry: Geometry,
    blocks: Vec<Block>,
    /// Small blocks that the current run of commits has replaced, and whose pins are not checked yet.
    retired: Vec<Block>,
    /// Blocks given back since the waiting ones were looked at.
    since: usize,
}

/// How many blocks are given back between two looks at those that wait, at least.
const LOOK_EVERY: usize = 64;

impl Limbo {
    pub(crate) fn new(geometry: &Geometry) -> Self {
        Self {
            table: PinTable::of_file(geometry),
            geometry: *geometry,
            blocks: Vec::new(),
            retired: Vec::new(),
            since: 0,
        }
    }

    /// Blocks that wait.
    pub(crate) fn blocks(&self) -> &[Block] {
        &self.blocks
    }

    /// Keeps a block that no bucket names if a pin does; false if its room may be used again.
    pub(crate) fn keeps(&mut self, memory: &Memory, block: Block) -> bool {
        self.since += 1;
        let pinned = self.is_pinned(memory, block);
        if pinned {
            self.blocks.push(block);
        }
        pinned
    }

    /// The same for many blocks that no bucket names, with one look at the pins: returns those whose room may be used again.
    pub(crate) fn keeps_of(&mut self, memory: &Memory, mut blocks: Vec<Block>) -> Vec<Block> {
        self.since += blocks.len();
        let pins = self.pins(memory);
        self.blocks.extend(blocks.extract_if(.., |block| pins.protects(memory, *block)));
        blocks
    }

    /// Takes a block that no bucket names any more. It must be too small for a chunk that readers map.
    #[inline]
    pub(crate) fn retire(&mut self, block: Block) {
        self.retired.push(block);
    }

    /// Keeps the retired blocks that are pinned. [`Self::pop_retired`] then returns the others.
    pub(crate) fn keep_pinned_retired(&mut self, memory: &Memory) {
        if self.retired.is_empty() {
            return;
        }
        self.since += self.retired.len();
        let mut pinned = Vec::new();
        self.table.scan(memory, |_, at| pinned.push(at));
        if !pinned.is_empty() {
            pinned.sort_unstable();
            self.blocks.extend(self.retired.extract_if(.., |block| pinned.binary_search(&block.at).is_ok()));
        }
    }

    #[inline]
    pub(crate) fn pop_retired(&mut self) -> Option<Block> {
        self.retired.pop()
    }

    /// Keeps a block that a pin protects.
    pub(crate) fn add(&mut self, block: Block) {
        self.blocks.push(block);
    }

    /// Scans the pins, after a fence. Every decision to free or hide a chunk comes from here.
    pub(crate) fn pins(&self, memory: &Memory) -> PinSet {
        if !star_core::planted::is_planted("chunk-epoch-never-advances") {
            Header(memory).advance_chunk_epoch();
        }
        PinSet::new(memory, &self.geometry, self.pinned(memory))
    }

    /// Where the blocks begin that readers have pinned now.
    pub(crate) fn pinned(&self, memory: &Memory) -> BTreeSet<usize> {
        self.table.all(memory).into_iter().map(|(_, block_at)| block_at).collect()
    }

    /// Returns whether a pin protects a block. A reader whose pin this misses does not use the block, if no bucket offers it any more.
    #[inline]
    pub(crate) fn is_pinned(&self, memory: &Memory, block: Block) -> bool {
        self.table.is_pinned(memory, block.at)
            || block.shape.value_bytes() >= MAPPED_BYTES_MIN && self.is_chunk_of_pinned_head(memory, block)
    }

    #[cold]
    fn is_chunk_of_pinned_head(&self, memory: &Memory, block: Block) -> bool {
        block.mapped_run(memory).is_some() && self.pins(memory).names_run_of(memory, block)
    }

    /// Returns the offsets of those `blocks` that are pinned, after it has ended the pins of dead readers on them.
    pub(crate) fn pinned_by_live_readers(&self, memory: &Memory, file: &File, blocks: &[Block]) -> BTreeSet<usize> {
        if blocks.is_empty() {
            return BTreeSet::new();
        }
        let offsets: BTreeSet<usize> = blocks.iter().map(|block| block.at).collect();
        let runs: BTreeSet<_> = blocks.iter().filter_map(|block| block.mapped_run(memory)).collect();
        let names_run =
            |at| !runs.is_empty() && runs_at(memory, &self.geometry, at).iter().any(|run| runs.contains(run));
        self.clear_dead(memory, file, |at| offsets.contains(&at) || names_run(at));
        if runs.is_empty() {
            return &self.pinned(memory) & &offsets;
        }
        let pins = self.pins(memory);
        blocks.iter().filter(|block| pins.protects(memory, **block)).map(|block| block.at).collect()
    }

    /// Whether enough was given back for another look at what waits; so each look costs a write little.
    #[inline]
    pub(crate) fn is_due(&self) -> bool {
        !self.blocks.is_empty() && self.since >= LOOK_EVERY.max(self.blocks.len())
    }

    /// The blocks that nobody pins any more. Asks the system about each reader that holds up a block, once per call.
    pub(crate) fn released(&mut self, memory: &Memory, file: &File) -> Vec<Block> {
        self.since = 0;
        if self.blocks.is_empty() {
            return Vec::new();
        }
        let pinned = self.pinned_by_live_readers(memory, file, &self.blocks);
        self.blocks.extract_if(.., |block| !pinned.contains(&block.at)).collect()
    }

    /// After a crash of the writer: the pins of readers that live on, on blocks that no bucket names any more. `adopt`
    /// says which blocks those are, and takes their room.
    pub(crate) fn recover(&mut self, memory: &Memory, file: &File, mut adopt: impl FnMut(usize) -> Option<Block>) {
        self.clear_dead(memory, file, |_| true);
        self.blocks = self.pinned(memory).into_iter().filter_map(&mut adopt).collect();
    }

    fn clear_dead(&self, memory: &Memory, file: &File, matters: impl Fn(usize) -> bool) {
        let records: BTreeSet<usize> =
            self.table.all(memory).into_iter().filter(|(_, at)| matters(*at)).map(|(record, _)| record).collect();
        for record in records {
            let byte = self.geometry.pins_at + record * PIN_RECORD_WORDS * WORD;
            // While this lock is held nobody can claim the record; where the system cannot say, its owner lives.
            if lock::try_lock(file, byte).unwrap_or(false) {
                self.table.clear(memory, record);
                let _ = lock::unlock(file, byte);
            }
        }
    }
}
