//! Pages that hold small blocks of any size class. Only small areas have them.
//!
//! A page for each class takes over 4 MiB, so a small area would run out of pages while it is nearly empty. It then turns partly
//! filled pages into mixed ones, and places blocks in their gaps by first fit. The slab of a mixed page counts as full, so it is in
//! no list.

use std::collections::BTreeMap;

use super::classes::TABLE_BYTES_MAX;
use crate::layout::PAGE_BYTES;

/// Every block begins at a multiple of this, and the longer ones at a cache line.
pub(super) const ALIGNMENT: usize = 16;
const LINE_BYTES: usize = 64;

/// The blocks of one page.
#[derive(Debug)]
pub(super) struct MixedPage {
    /// The size of each block, by its offset in the page.
    pub(super) blocks: BTreeMap<usize, usize>,
    /// No longer block fits.
    pub(super) gap_bytes_max: usize,
}

impl MixedPage {
    /// Returns the start and the end of each gap, including empty ones.
    fn gaps(&self) -> impl Iterator<Item = (usize, usize)> {
        let starts = [0].into_iter().chain(self.blocks.iter().map(|(at, bytes)| at + bytes));
        starts.zip(self.blocks.keys().copied().chain([PAGE_BYTES]))
    }

    pub(super) fn first_fit(&mut self, bytes: usize) -> Option<usize> {
        if bytes > self.gap_bytes_max {
            return None;
        }
        let align = if bytes > TABLE_BYTES_MAX { LINE_BYTES } else { ALIGNMENT };
        let gap = self.gaps().find(|(start, end)| start.next_multiple_of(align) + bytes <= *end);
        if gap.is_none() {
            self.gap_bytes_max = bytes - 1;
        }
        gap.map(|(start, _)| start.next_multiple_of(align))
    }

    pub(super) fn is_free(&self, at: usize, bytes: usize) -> bool {
        self.blocks.range(..at + bytes).next_back().is_none_or(|(start, size)| start + size <= at)
    }

    /// Returns the offsets in the page of the blocks with at least `bytes_min` bytes.
    pub(super) fn blocks_from(&self, bytes_min: usize) -> impl Iterator<Item = usize> {
        self.blocks.iter().filter(move |(_, bytes)| **bytes >= bytes_min).map(|(at, _)| *at)
    }
}
