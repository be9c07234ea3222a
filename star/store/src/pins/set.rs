//! The result of one scan of the pin table. A pin protects its block, and a pinned head also protects the chunks of its runs.

use std::collections::BTreeSet;

use star_core::object::RunId;

use crate::{block::Block, layout::Geometry, memory::Memory};

/// No head is longer: 10,000 runs and the attributes. A garbage length must not lead into a hole of a sparse file.
const HEAD_BYTES_MAX: usize = 384 << 10;

/// The pinned blocks, and the runs that they name.
#[derive(Debug)]
pub(crate) struct PinSet {
    /// The offsets of the pinned blocks.
    pub(crate) blocks: BTreeSet<usize>,
    runs: BTreeSet<RunId>,
}

impl PinSet {
    pub(super) fn new(memory: &Memory, geometry: &Geometry, blocks: BTreeSet<usize>) -> Self {
        let runs = blocks.iter().flat_map(|at| runs_at(memory, geometry, *at)).collect();
        Self { blocks, runs }
    }

    /// Returns whether any head is pinned.
    pub(crate) fn has_heads(&self) -> bool {
        !self.runs.is_empty()
    }

    /// Returns whether a block is a chunk that the reader of a pinned head may have mapped. A hidden block is not.
    pub(crate) fn names_run_of(&self, memory: &Memory, block: Block) -> bool {
        self.has_heads() && !block.is_hidden() && block.mapped_run(memory).is_some_and(|run| self.runs.contains(&run))
    }

    /// Returns whether a reader may be using a block in place.
    pub(crate) fn protects(&self, memory: &Memory, block: Block) -> bool {
        self.blocks.contains(&block.at) || self.names_run_of(memory, block)
    }
}

/// Returns the runs of the head at a pinned offset. A pin that is about to fail may name any bytes, which only protects too much.
pub(super) fn runs_at(memory: &Memory, geometry: &Geometry, at: usize) -> Vec<RunId> {
    let mut buffer = Vec::new();
    let block = (at < memory.end()).then(|| Block::read(memory, geometry, at)).flatten();
    let block = block.filter(|block| block.shape.value_bytes() <= HEAD_BYTES_MAX);
    let trailer = block.and_then(|block| block.copy_trailer(memory, &mut buffer));
    trailer.map_or_default(|trailer| trailer.runs().iter().map(|run| run.id).collect())
}
