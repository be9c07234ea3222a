//! Places chunks at page boundaries, and finds the chunks that readers have mapped. `DESIGN/in_place.md` has the rules.

use std::{fs::File, ops::Range};

use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};

use crate::{
    alloc::{Allocator, aligned_span},
    block::{Block, CHUNK_HEADER_BYTES},
    layout::Geometry,
    mapping::page_bytes,
    memory::Memory,
    pins::{Limbo, PinSet},
};

/// The space that a block needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Footprint {
    pub(crate) bytes: usize,
    /// Whether its value must begin at a page boundary.
    pub(crate) is_aligned: bool,
}

impl Footprint {
    /// Returns what a copy of `block` needs.
    pub(super) fn of(block: Block, memory: &Memory) -> Self {
        Self { bytes: block.shape.total(), is_aligned: block.mapped_run(memory).is_some() }
    }

    /// Returns the bytes to allocate for [`Table::position_in`](super::Table::position_in).
    #[inline]
    pub(crate) fn span(self) -> usize {
        if self.is_aligned { aligned_span(self.bytes) } else { self.bytes }
    }
}

pub(super) fn mapped_chunk_at(memory: &Memory, geometry: &Geometry, at: usize, pins: &PinSet) -> Option<Block> {
    Block::read(memory, geometry, at).filter(|block| pins.names_run_of(memory, *block))
}

/// In a reopened file: puts the chunks into limbo that readers may have mapped, and that the index no longer has.
///
/// All other blocks must be claimed before. The search goes downwards, because a freed block may still have its header, but only below
/// a block that overlaps it.
pub(super) fn reserve_mapped_chunks(
    memory: &Memory,
    file: &File,
    geometry: &Geometry,
    allocator: &mut Allocator,
    limbo: &mut Limbo,
) {
    let pins = limbo.pins(memory);
    let page = page_bytes();
    if !pins.has_heads() {
        return;
    }
    for range in written_ranges(file, geometry.area_at..geometry.area_end()).into_iter().rev() {
        for at in (range.start / page + 1..=range.end / page).rev().map(|end| end * page - CHUNK_HEADER_BYTES) {
            if let Some(block) = mapped_chunk_at(memory, geometry, at, &pins)
                && allocator.claim(at - geometry.area_at, block.shape.total())
            {
                limbo.add(block);
            }
        }
    }
}

/// Returns the parts of `within` that are not holes. Reading a hole of a memory file system would allocate it.
fn written_ranges(file: &File, within: Range<usize>) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let mut from = within.start;
    while from < within.end {
        let start = match seek(file, SeekFrom::Data(from as u64)) {
            Ok(start) => start as usize,
            Err(Errno::NXIO) => break,
            Err(_) => from,
        };
        let hole = seek(file, SeekFrom::Hole(start as u64)).ok().filter(|hole| *hole > start as u64);
        from = hole.map_or(within.end, |hole| within.end.min(hole as usize));
        ranges.push(start..from);
    }
    ranges
}
