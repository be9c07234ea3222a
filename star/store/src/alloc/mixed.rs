//! Pages that hold small blocks of any size class. Only small areas have them.
//!
//! A page for each class takes over 4 MiB, so a small area would run out of pages while it is nearly empty. It then turns partly
//! filled pages into mixed ones, and places blocks in their gaps by first fit. The slab of a mixed page counts as full, so it is in
//! no list.

use std::collections::BTreeMap;

use super::{Allocator, CLASS_BYTES, NONE, UNIT_BYTES, classes::TABLE_BYTES_MAX};
use crate::layout::PAGE_BYTES;

/// Pages are mixed while more than this fraction of the area is free in the partly filled ones.
const STRANDED_DIVISOR: u64 = 8;

/// Every block begins at a multiple of this, and the longer ones at a cache line.
const ALIGNMENT: usize = 16;
const LINE_BYTES: usize = 64;

/// The blocks of one page.
#[derive(Debug)]
pub(super) struct MixedPage {
    /// The size of each block, by its offset in the page.
    blocks: BTreeMap<usize, usize>,
    /// No longer block fits.
    gap_bytes_max: usize,
}

impl MixedPage {
    /// Returns the start and the end of each gap, including empty ones.
    fn gaps(&self) -> impl Iterator<Item = (usize, usize)> {
        let starts = [0].into_iter().chain(self.blocks.iter().map(|(at, bytes)| at + bytes));
        starts.zip(self.blocks.keys().copied().chain([PAGE_BYTES]))
    }

    fn first_fit(&mut self, bytes: usize) -> Option<usize> {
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

    fn is_free(&self, at: usize, bytes: usize) -> bool {
        self.blocks.range(..at + bytes).next_back().is_none_or(|(start, size)| start + size <= at)
    }

    /// Returns the offsets in the page of the blocks with at least `bytes_min` bytes.
    pub(super) fn blocks_from(&self, bytes_min: usize) -> impl Iterator<Item = usize> {
        self.blocks.iter().filter(move |(_, bytes)| **bytes >= bytes_min).map(|(at, _)| *at)
    }
}

impl Allocator {
    /// Returns the most free bytes that stay in partly filled pages.
    pub(super) fn stranded_bytes_limit(&self) -> u64 {
        if self.backing.is_some() { Self::STRANDED_BYTES_MAX } else { self.capacity_bytes / STRANDED_DIVISOR }
    }

    fn may_mix(&self) -> bool {
        self.stranded_bytes_limit() < Self::STRANDED_BYTES_MAX
    }

    /// Allocates a block of a class that has no free block, while no page is free.
    #[cold]
    pub(super) fn allocate_mixed(&mut self, class: usize) -> Option<usize> {
        let bytes = CLASS_BYTES[class];
        while self.may_mix() {
            let pages: Vec<usize> = self.mixed.keys().copied().collect();
            for page in pages {
                if !self.is_emptying((page * PAGE_BYTES / UNIT_BYTES) as u64)
                    && let Some(at) = self.mixed.get_mut(&page)?.first_fit(bytes)
                {
                    self.set_mixed(page, at, Some(bytes));
                    return Some(page * PAGE_BYTES + at);
                }
            }
            if self.partly_filled().map(|(bytes, _)| bytes).sum::<u64>() <= self.stranded_bytes_limit() {
                return None;
            }
            let (_, emptiest) = self.partly_filled().max()?;
            self.mix(emptiest);
        }
        None
    }

    /// Takes the place of a block that was found in the file, and does not fit its page's class.
    pub(super) fn claim_mixed(&mut self, class: usize, offset: usize) -> bool {
        let bytes = CLASS_BYTES[class];
        let page = offset / PAGE_BYTES;
        let at = offset % PAGE_BYTES;
        if !self.may_mix() || !at.is_multiple_of(ALIGNMENT) || at + bytes > PAGE_BYTES {
            return false;
        }
        if self.slab_of_page[page] == NONE {
            if !self.extents.take_page_at(page) {
                return false;
            }
            self.start_slab(class, page);
        }
        if !self.mixed.contains_key(&page) {
            self.mix(page);
        }
        let is_free = self.mixed[&page].is_free(at, bytes);
        if is_free {
            self.set_mixed(page, at, Some(bytes));
        }
        is_free
    }

    fn mix(&mut self, page: usize) {
        let index = self.slab_of_page[page];
        let slab = &self.slabs[index as usize];
        let class = usize::from(slab.class);
        let blocks = self.blocks_from(page, 0).into_iter().map(|at| (at % PAGE_BYTES, CLASS_BYTES[class])).collect();
        if slab.used < slab.blocks {
            self.unlist(class, index);
        }
        if self.classes[class].spare == index {
            self.classes[class].spare = NONE;
        }
        let slab = &mut self.slabs[index as usize];
        slab.blocks = slab.used;
        self.mixed.insert(page, MixedPage { blocks, gap_bytes_max: PAGE_BYTES });
    }

    /// Adds a block of `bytes` to a page, or removes the one at `at`. Returns false if the page is not mixed.
    #[cold]
    pub(super) fn set_mixed(&mut self, page: usize, at: usize, bytes: Option<usize>) -> bool {
        let Some(mixed) = self.mixed.get_mut(&page) else { return false };
        if let Some(bytes) = bytes {
            mixed.blocks.insert(at, bytes);
        } else {
            mixed.blocks.remove(&at);
            mixed.gap_bytes_max = PAGE_BYTES;
        }
        let index = self.slab_of_page[page];
        let slab = &mut self.slabs[index as usize];
        slab.used = mixed.blocks.len() as u16;
        slab.blocks = slab.used;
        if slab.used == 0 {
            self.mixed.remove(&page);
            self.give_page(index);
        }
        true
    }
}
