//! Who has which part of the object area. Pure: offsets in, offsets out, no memory touched; so it can be rebuilt from
//! the blocks that a crash left, and a wrong block in the file cannot lead it astray.
//!
//! Small blocks share pages of one size class; large ones get runs of units. A page whose blocks are all free goes back.

mod aligned;
mod alone;
mod classes;
mod extents;
mod growth;
mod mixed;
mod range_set;
mod release;
mod room;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use aligned::LEAD_BYTES;
pub(crate) use aligned::{aligned_span, stale_header_offset};
pub(crate) use alone::pages_of;
use classes::{CLASS_BYTES, CLASSES, class_of};
use extents::{Extents, PAGE_UNITS, UNIT_BYTES};
pub(crate) use growth::{Backing, GUARD_BYTES};
use mixed::MixedPage;
use range_set::RangeSet;
use room::Emptying;
pub(crate) use room::{Window, cost_of};

use crate::layout::PAGE_BYTES;

const NONE: u32 = u32::MAX;
/// Words of a page's bit map: a page of the smallest class has 1365 blocks.
const MAP_WORDS: usize = 22;

/// The allocator of an object area. Offsets count from the start of the area.
#[derive(Debug)]
pub(crate) struct Allocator {
    extents: Extents,
    /// The slab in each page, or [`NONE`].
    slab_of_page: Vec<u32>,
    slabs: Vec<Slab>,
    /// Slabs of no page, to be used again.
    idle: Vec<u32>,
    classes: [Class; CLASSES],
    /// The pages that hold blocks of several classes.
    mixed: BTreeMap<usize, MixedPage>,
    /// The large blocks: first unit and units.
    large: BTreeMap<u64, u64>,
    /// The first units of the large blocks that are aligned, and so begin within that unit.
    aligned: BTreeSet<u64>,
    /// Windows that are being emptied: nothing is allocated there. Empty but while blocks are moved.
    emptying: Vec<Emptying>,
    used_bytes: u64,
    capacity_bytes: u64,
    /// The most bytes that may be in use. Below the capacity only in a store that was enlarged for a replay, and above it only in an area
    /// that can grow.
    limit_bytes: u64,
    /// The source of further memory, if the area can grow.
    backing: Option<Box<dyn Backing>>,
    /// The parts of gaps that still have their memory.
    unreleased: RangeSet,
    /// Whether an earlier incarnation may have left memory in the gaps, or behind the area.
    has_inherited_memory: bool,
}

/// A page that is divided into blocks of one class.
#[derive(Debug)]
struct Slab {
    page: u32,
    class: u8,
    blocks: u16,
    used: u16,
    /// No word of `map` before this one has a free block.
    first_word: u8,
    /// Neighbours in the class's list of slabs with a free block.
    before: u32,
    after: u32,
    /// A set bit is a block in use.
    map: [u64; MAP_WORDS],
}

impl Slab {
    /// The first free block, and its word of the map.
    #[inline]
    fn first_free(&self) -> Option<(usize, usize)> {
        let mut word = usize::from(self.first_word);
        while *self.map.get(word)? == u64::MAX {
            word += 1;
        }
        Some((word, word * 64 + self.map[word].trailing_ones() as usize))
    }
}

#[derive(Clone, Copy, Debug)]
struct Class {
    /// The first slab that has a free block.
    first: u32,
    /// The one slab that is kept although all of it is free, so that a page does not come and go with one block.
    spare: u32,
}

impl Allocator {
    /// An area of whole pages, all free.
    pub(crate) fn new(area_bytes: usize) -> Self {
        let pages = area_bytes / PAGE_BYTES;
        Self {
            extents: Extents::new(pages),
            slab_of_page: vec![NONE; pages],
            slabs: Vec::new(),
            idle: Vec::new(),
            classes: [Class { first: NONE, spare: NONE }; CLASSES],
            mixed: BTreeMap::new(),
            large: BTreeMap::new(),
            aligned: BTreeSet::new(),
            emptying: Vec::new(),
            used_bytes: 0,
            capacity_bytes: area_bytes as u64,
            limit_bytes: area_bytes as u64,
            backing: None,
            unreleased: RangeSet::default(),
            has_inherited_memory: false,
        }
    }

    /// Bytes in use, as rounded up.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// Bytes that are not in use; they may be in pieces.
    #[inline]
    pub(crate) fn free_bytes(&self) -> u64 {
        self.limit_bytes.saturating_sub(self.used_bytes)
    }

    /// The most that [`Self::stranded_bytes`] can be.
    pub(crate) const STRANDED_BYTES_MAX: u64 = (CLASSES * PAGE_BYTES) as u64;

    /// Estimates the free bytes that moving blocks cannot join: each size class keeps one page that is partly filled.
    pub(crate) fn stranded_bytes(&self) -> u64 {
        self.partly_filled().map(|(bytes, _)| bytes).sum::<u64>().min(self.stranded_bytes_limit())
    }

    /// Returns the free bytes and the number of each page from which a class allocates next, unless it is empty.
    fn partly_filled(&self) -> impl Iterator<Item = (u64, usize)> {
        let slabs = self.classes.iter().filter_map(|class| self.slabs.get(class.first as usize));
        let free_bytes = |slab: &Slab| usize::from(slab.blocks - slab.used) * CLASS_BYTES[usize::from(slab.class)];
        slabs.filter(|slab| slab.used > 0).map(move |slab| (free_bytes(slab) as u64, slab.page as usize))
    }

    /// The most bytes that may be in use.
    #[inline]
    pub(crate) fn limit_bytes(&self) -> u64 {
        self.limit_bytes
    }

    /// Refuses allocations that would bring the bytes in use above `bytes`.
    pub(crate) fn limit_to(&mut self, bytes: u64) {
        self.limit_bytes = bytes.min(self.capacity_bytes);
    }

    /// Room for a block, or None where there is none in one piece.
    #[inline]
    pub(crate) fn allocate(&mut self, bytes: usize) -> Option<usize> {
        if self.free_bytes() < bytes as u64 {
            return None;
        }
        if let Some(class) = class_of(bytes)
            && self.classes[class].first != NONE
        {
            self.used_bytes += CLASS_BYTES[class] as u64;
            return Some(self.take_block(self.classes[class].first, None));
        }
        self.allocate_beyond_limit(bytes)
    }

    /// Allocates without regard to the limit, for a block that replaces a larger one.
    #[inline(never)]
    pub(crate) fn allocate_beyond_limit(&mut self, bytes: usize) -> Option<usize> {
        let offset = match self.try_allocate(bytes) {
            Some(offset) => offset,
            None if self.replenish(bytes)
                && let Some(offset) = self.try_allocate(bytes) =>
            {
                offset
            }
            None => self.allocate_mixed(class_of(bytes)?)?,
        };
        self.used_bytes += rounded(bytes);
        Some(offset)
    }

    fn try_allocate(&mut self, bytes: usize) -> Option<usize> {
        let Some(class) = class_of(bytes) else {
            let at = self.extents.take(units(bytes))?;
            self.large.insert(at, units(bytes));
            return Some(at as usize * UNIT_BYTES);
        };
        let slab = match self.classes[class].first {
            NONE => {
                let page = self.extents.take_page()?;
                self.start_slab(class, page)
            }
            slab => slab,
        };
        Some(self.take_block(slab, None))
    }

    /// The block that is given away next for so many bytes, if they are few and no page has to be taken for it.
    #[inline]
    pub(crate) fn next(&self, bytes: usize) -> Option<usize> {
        let class = class_of(bytes)?;
        let slab = self.slabs.get(self.classes[class].first as usize)?;
        let (_, block) = slab.first_free()?;
        Some(slab.page as usize * PAGE_BYTES + block * CLASS_BYTES[class])
    }

    /// Where blocks of at least so many bytes begin in a page.
    pub(crate) fn blocks_from(&self, page: usize, bytes_min: usize) -> Vec<usize> {
        let Some(slab) = self.slabs.get(self.slab_of_page[page] as usize) else {
            let large = self.large.range(extents::units_of_page(page));
            return large.map(|(unit, _)| self.offset_of_large(*unit)).collect();
        };
        if let Some(mixed) = self.mixed.get(&page) {
            return mixed.blocks_from(bytes_min).map(|at| page * PAGE_BYTES + at).collect();
        }
        let bytes = CLASS_BYTES[usize::from(slab.class)];
        let taken = |block: &usize| slab.map[block / 64] >> (block % 64) & 1 == 1;
        let blocks = (0..usize::from(slab.blocks)).filter(|_| bytes >= bytes_min).filter(taken);
        blocks.map(|block| page * PAGE_BYTES + block * bytes).collect()
    }

    /// Takes this very room, for a block that was found in the file. False if any of it is taken, or no block of this
    /// size can stand there.
    pub(crate) fn claim(&mut self, offset: usize, mut bytes: usize) -> bool {
        if offset.checked_add(bytes).is_none_or(|end| end as u64 > self.capacity_bytes) {
            return false;
        }
        let claimed = match class_of(bytes) {
            Some(class) => self.claim_small(class, offset) || self.claim_mixed(class, offset),
            None => {
                let (unit, lead) = ((offset / UNIT_BYTES) as u64, offset % UNIT_BYTES);
                bytes += lead;
                let claimed = [0, LEAD_BYTES].contains(&lead) && self.extents.take_at(unit, units(bytes));
                if claimed {
                    self.large.insert(unit, units(bytes));
                    self.aligned.extend((lead > 0).then_some(unit));
                }
                claimed
            }
        };
        if claimed {
            self.used_bytes += rounded(bytes);
        }
        claimed
    }

    fn claim_small(&mut self, class: usize, offset: usize) -> bool {
        let (page, within) = (offset / PAGE_BYTES, offset % PAGE_BYTES);
        let block = within / CLASS_BYTES[class];
        if !within.is_multiple_of(CLASS_BYTES[class]) || block >= PAGE_BYTES / CLASS_BYTES[class] {
            return false;
        }
        let slab = match self.slab_of_page[page] {
            NONE if self.extents.take_page_at(page) => self.start_slab(class, page),
            NONE => return false,
            slab => slab,
        };
        let found = &self.slabs[slab as usize];
        if usize::from(found.class) != class
            || self.mixed.contains_key(&page)
            || found.map[block / 64] >> (block % 64) & 1 == 1
        {
            return false;
        }
        self.take_block(slab, Some(block));
        true
    }

    /// Gives a block's room back. `bytes` as it was asked for.
    #[inline]
    pub(crate) fn free(&mut self, offset: usize, bytes: usize) {
        let Some(class) = class_of(bytes) else {
            return self.free_large(offset, bytes);
        };
        self.used_bytes -= CLASS_BYTES[class] as u64;
        let index = self.slab_of_page[offset / PAGE_BYTES];
        let was_full = self.slabs[index as usize].used == self.slabs[index as usize].blocks;
        if was_full && !self.mixed.is_empty() && self.set_mixed(offset / PAGE_BYTES, offset % PAGE_BYTES, None) {
            return;
        }
        let slab = &mut self.slabs[index as usize];
        let block = (offset % PAGE_BYTES) / CLASS_BYTES[class];
        debug_assert!(slab.map[block / 64] >> (block % 64) & 1 == 1, "a block is given back once");
        slab.map[block / 64] &= !(1 << (block % 64));
        slab.first_word = slab.first_word.min((block / 64) as u8);
        slab.used -= 1;
        let empty = slab.used == 0;
        if !self.emptying.is_empty() && self.is_emptying((offset / UNIT_BYTES) as u64) {
            // The slab is in no list.
            if empty {
                self.give_page(index);
            }
            return;
        }
        if was_full {
            self.list(class, index);
        }
        if empty {
            let spare = self.classes[class].spare;
            // The lower page is kept: large blocks come from high places, and a page kept there would part their room.
            let page = |slab: u32| self.slabs[slab as usize].page;
            let (keep, end) = if spare == NONE || page(index) < page(spare) { (index, spare) } else { (spare, index) };
            self.classes[class].spare = keep;
            if end != NONE {
                self.end_slab(class, end);
            }
        }
    }

    #[inline(never)]
    fn free_large(&mut self, offset: usize, bytes: usize) {
        let (unit, bytes) = ((offset / UNIT_BYTES) as u64, offset % UNIT_BYTES + bytes);
        self.used_bytes -= rounded(bytes);
        self.large.remove(&unit);
        self.aligned.remove(&unit);
        self.give(unit, units(bytes));
    }

    #[inline]
    fn take_block(&mut self, index: u32, wanted: Option<usize>) -> usize {
        let slab = &mut self.slabs[index as usize];
        let class = usize::from(slab.class);
        let block = wanted.unwrap_or_else(|| {
            let (word, block) = slab.first_free().expect("a listed slab has a free block");
            slab.first_word = word as u8;
            block
        });
        slab.map[block / 64] |= 1 << (block % 64);
        slab.used += 1;
        let (page, full) = (slab.page as usize, slab.used == slab.blocks);
        if self.classes[class].spare == index {
            self.classes[class].spare = NONE;
        }
        if full {
            self.unlist(class, index);
        }
        page * PAGE_BYTES + block * CLASS_BYTES[class]
    }

    fn start_slab(&mut self, class: usize, page: usize) -> u32 {
        let slab = Slab {
            page: page as u32,
            class: class as u8,
            blocks: (PAGE_BYTES / CLASS_BYTES[class]) as u16,
            used: 0,
            first_word: 0,
            before: NONE,
            after: NONE,
            map: [0; MAP_WORDS],
        };
        let index = if let Some(index) = self.idle.pop() {
            self.slabs[index as usize] = slab;
            index
        } else {
            self.slabs.push(slab);
            (self.slabs.len() - 1) as u32
        };
        self.slab_of_page[page] = index;
        self.list(class, index);
        index
    }

    #[cold]
    fn end_slab(&mut self, class: usize, index: u32) {
        self.unlist(class, index);
        self.give_page(index);
    }

    /// Gives back the page of a slab that is in no list.
    #[cold]
    fn give_page(&mut self, index: u32) {
        let page = self.slabs[index as usize].page as usize;
        self.slab_of_page[page] = NONE;
        self.idle.push(index);
        self.give(page as u64 * PAGE_UNITS, PAGE_UNITS);
    }

    /// Gives back the pages that were kept in reserve; false if there was none.
    fn release_spares(&mut self) -> bool {
        let mut any = false;
        for class in 0..CLASSES {
            let spare = std::mem::replace(&mut self.classes[class].spare, NONE);
            if spare != NONE {
                self.end_slab(class, spare);
                any = true;
            }
        }
        any
    }

    #[inline]
    fn list(&mut self, class: usize, index: u32) {
        let first = std::mem::replace(&mut self.classes[class].first, index);
        self.slabs[index as usize].before = NONE;
        self.slabs[index as usize].after = first;
        if first != NONE {
            self.slabs[first as usize].before = index;
        }
    }

    #[inline]
    fn unlist(&mut self, class: usize, index: u32) {
        let Slab { before, after, .. } = self.slabs[index as usize];
        match before {
            NONE => self.classes[class].first = after,
            before => self.slabs[before as usize].after = after,
        }
        if after != NONE {
            self.slabs[after as usize].before = before;
        }
    }
}

fn units(bytes: usize) -> u64 {
    bytes.div_ceil(UNIT_BYTES) as u64
}

/// What a block takes of the area.
#[inline]
fn rounded(bytes: usize) -> u64 {
    class_of(bytes).map_or_else(|| units(bytes) * UNIT_BYTES as u64, |class| CLASS_BYTES[class] as u64)
}
