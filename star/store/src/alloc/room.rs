//! Room in one piece where there is enough in pieces: which blocks would have to go elsewhere.

use std::{cmp::Reverse, collections::BTreeSet, ops::Range};

use super::{
    Allocator, NONE,
    classes::{CLASS_BYTES, class_of},
    extents::{PAGE_UNITS, UNIT_BYTES, overlap, units_of_page},
    units,
};
use crate::layout::PAGE_BYTES;

/// Free runs that are looked at for a window to make around them.
const RUNS_MAX: usize = 256;
/// Pages of each class that are looked at.
const SLABS_MAX: usize = 16;
/// The area is looked through in so many parts, and the best window of each is proposed.
const PARTS: usize = 64;
/// Windows that are proposed.
const WINDOWS_MAX: usize = 64;
/// All of the area is looked through where the windows around free runs cost more than this. It takes some 10 ns a page.
const CHEAP: u64 = 256 << 10;
/// What must stay free of the area for blocks to be moved: with less, each write would move what the last one moved.
const SPARE_PART: u64 = 64;
/// What it takes to find an object and to change its slot, in bytes that could be copied meanwhile.
const OBJECT_COST: u64 = 1024;

/// What it costs to move an object, in bytes that could be copied meanwhile.
pub(crate) fn cost_of(bytes: usize) -> u64 {
    bytes as u64 + OBJECT_COST
}

/// A range of the area that a block would fit in if the blocks that are there now were elsewhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Window(Range<u64>);

/// A window that is being emptied, with what is free of it already.
#[derive(Debug)]
pub(super) struct Emptying {
    range: Range<u64>,
    free: Vec<(u64, u64)>,
}

impl Allocator {
    /// Whether there is so much room that blocks may be moved to have it in one piece.
    pub(crate) fn has_in_pieces(&self, bytes: usize) -> bool {
        self.free_bytes() >= bytes as u64 + self.limit_bytes / SPARE_PART
    }

    /// Where room for a block could be made, what costs least first. The blocks that begin at `fixed` cannot be moved.
    pub(crate) fn windows(&self, bytes: usize, fixed: &BTreeSet<usize>) -> Vec<Window> {
        let mut windows: Vec<(u64, Range<u64>)> = if class_of(bytes).is_some() {
            self.pages_to_empty().into_iter().map(|page| (0, units_of_page(page))).collect()
        } else {
            let (units, end) = (units(bytes), self.capacity_bytes / UNIT_BYTES as u64);
            let at = |start: u64| start..start + units;
            let around = |(start, length): (u64, u64)| [at(start), at((start + length).saturating_sub(units))];
            let all = self.extents.longest().take(RUNS_MAX).flat_map(around);
            all.filter(|one| one.end <= end).map(|one| (0, one)).collect()
        };
        windows.retain(|(_, window)| !self.is_emptying_any(&self.whole(window)) && !self.overlaps_gap(window));
        for (cost, window) in &mut windows {
            *cost = self.cost_of_window(window);
        }
        if windows.iter().all(|(cost, _)| *cost > CHEAP) {
            windows.extend(self.whole_pages(bytes.div_ceil(PAGE_BYTES), fixed));
        }
        windows.sort_unstable_by_key(|(cost, window)| (*cost, window.start));
        windows.dedup();
        windows.into_iter().take(WINDOWS_MAX).map(|(_, window)| Window(window)).collect()
    }

    /// Pages that may have little in them: of each class the first ones with room, and those around the longest free runs.
    fn pages_to_empty(&self) -> BTreeSet<usize> {
        let runs = self.extents.longest().take(RUNS_MAX);
        let around = runs.flat_map(|(start, length)| [start / PAGE_UNITS, (start + length - 1) / PAGE_UNITS]);
        let mut all: BTreeSet<usize> = around.map(|page| page as usize).collect();
        for class in &self.classes {
            let mut slab = class.first;
            for _ in 0..SLABS_MAX {
                let Some(found) = self.slabs.get(slab as usize) else { break };
                all.insert(found.page as usize);
                slab = found.after;
            }
        }
        all
    }

    /// Runs of so many pages, each the cheapest of its part of the area.
    fn whole_pages(&self, count: usize, fixed: &BTreeSet<usize>) -> Vec<(u64, Range<u64>)> {
        let costs = self.costs_of_pages(fixed);
        let Some(last) = costs.len().checked_sub(count) else { return Vec::new() };
        let part = last / PARTS + 1;
        let mut best: Vec<(u64, usize)> = Vec::new();
        // The sum of the costs, and how many pages have none, as they cannot be emptied.
        let (mut sum, mut stuck) = (0, 0);
        for end in 0..costs.len() {
            sum += costs[end].unwrap_or(0);
            stuck += usize::from(costs[end].is_none());
            let Some(start) = (end + 1).checked_sub(count) else { continue };
            if stuck == 0 {
                match best.last_mut() {
                    Some(known) if known.1 / part == start / part => *known = (sum, start).min(*known),
                    _ => best.push((sum, start)),
                }
            }
            sum -= costs[start].unwrap_or(0);
            stuck -= usize::from(costs[start].is_none());
        }
        let units = |start: usize| start as u64 * PAGE_UNITS..(start + count) as u64 * PAGE_UNITS;
        best.into_iter().map(|(cost, start)| (cost, units(start))).collect()
    }

    /// What it costs to empty each page; None where that is not possible.
    fn costs_of_pages(&self, fixed: &BTreeSet<usize>) -> Vec<Option<u64>> {
        let cost = |slab: &u32| self.slabs.get(*slab as usize).map_or(0, |slab| slab.cost());
        let mut costs: Vec<Option<u64>> = self.slab_of_page.iter().map(|slab| Some(cost(slab))).collect();
        for (start, units) in &self.large {
            let block = *start..start + units;
            for page in pages(&block) {
                let within = units_of_page(page);
                let inside = within.end.min(block.end) - within.start.max(block.start);
                costs[page] = costs[page].map(|cost| cost + inside * UNIT_BYTES as u64);
            }
        }
        let block = |offset: &usize| {
            let unit = (offset / UNIT_BYTES) as u64;
            unit..unit + self.large.get(&unit).copied().unwrap_or(1)
        };
        let stuck = fixed.iter().map(block).chain(self.emptying.iter().map(|one| one.range.clone()));
        let gaps = self.extents.gaps.iter().map(|gap| gap.start / UNIT_BYTES as u64..gap.end / UNIT_BYTES as u64);
        stuck.chain(gaps).for_each(|range| costs[pages(&range)].fill(None));
        costs
    }

    /// What it costs to empty a window: all blocks of which a part lies there.
    fn cost_of_window(&self, window: &Range<u64>) -> u64 {
        let slabs = pages(window).filter_map(|page| self.slabs.get(self.slab_of_page[page] as usize));
        let large = self.large_in(window).map(|(_, units)| cost_of(units as usize * UNIT_BYTES));
        slabs.map(|slab| slab.cost()).chain(large).sum()
    }

    /// The large blocks of which a part lies in a range: first unit and units.
    fn large_in(&self, range: &Range<u64>) -> impl Iterator<Item = (u64, u64)> {
        let first = self.large.range(..range.start).next_back().filter(|(start, units)| *start + *units > range.start);
        first.into_iter().chain(self.large.range(range.clone())).map(|(start, units)| (*start, *units))
    }

    /// The blocks in a window, by where they begin: the longest first, while there is most room for them.
    pub(crate) fn blocks_in(&self, window: &Window) -> Vec<usize> {
        let Window(range) = window;
        let mut large: Vec<(u64, u64)> = self.large_in(range).collect();
        large.sort_unstable_by_key(|(_, units)| Reverse(*units));
        let mut blocks: Vec<usize> = large.into_iter().map(|(unit, _)| self.offset_of_large(unit)).collect();
        let slab_pages = pages(range).filter(|page| self.slab_of_page[*page] != NONE);
        blocks.extend(slab_pages.flat_map(|page| self.blocks_from(page, 0)));
        blocks
    }

    /// From now on nothing is allocated in the window, until [`Self::end_emptying`]. Windows that are emptied at a time
    /// have no block in common.
    pub(crate) fn begin_emptying(&mut self, window: &Window) {
        self.release_spares();
        let range = self.whole(&window.0);
        let free: Vec<(u64, u64)> = self.extents.within(&range).collect();
        for (at, units) in &free {
            let taken = self.extents.take_at(*at, *units);
            debug_assert!(taken, "a free run can be taken");
        }
        self.slabs_with_room(&range).into_iter().for_each(|(class, slab)| self.unlist(class, slab));
        self.emptying.push(Emptying { range, free });
    }

    /// Whether all of the window that was begun last is free.
    pub(crate) fn is_emptied(&self) -> bool {
        self.emptying.last().is_some_and(|Emptying { range, free }| {
            free.iter().map(|(_, units)| units).sum::<u64>() >= range.end - range.start
        })
    }

    /// Gives out what is free of the window that was begun last.
    pub(crate) fn end_emptying(&mut self) {
        let Some(Emptying { range, free }) = self.emptying.pop() else { return };
        free.into_iter().for_each(|(at, units)| self.extents.give(at, units));
        self.slabs_with_room(&range).into_iter().for_each(|(class, slab)| self.list(class, slab));
    }

    /// Gives units back: to the window that is being emptied, where they lie in one.
    pub(super) fn give(&mut self, at: u64, units: u64) {
        match self.emptying.iter_mut().find(|one| one.range.contains(&at)) {
            Some(one) => one.free.push((at, units)),
            None => self.extents.give(at, units),
        }
    }

    pub(super) fn is_emptying(&self, unit: u64) -> bool {
        self.emptying.iter().any(|one| one.range.contains(&unit))
    }

    fn is_emptying_any(&self, range: &Range<u64>) -> bool {
        self.emptying.iter().any(|one| overlap(&one.range, range))
    }

    /// The slabs of a range that have a free block, each with its class.
    fn slabs_with_room(&self, range: &Range<u64>) -> Vec<(usize, u32)> {
        let slabs = pages(range).map(|page| self.slab_of_page[page]).filter(|slab| *slab != NONE);
        let with_class = slabs.map(|index| (&self.slabs[index as usize], index));
        with_class.filter(|(slab, _)| slab.used < slab.blocks).map(|(slab, index)| (slab.class.into(), index)).collect()
    }

    /// A range with all of each block, and of each page of small ones, of which it has a part.
    fn whole(&self, range: &Range<u64>) -> Range<u64> {
        let slabs = pages(range).filter(|page| self.slab_of_page[*page] != NONE).map(units_of_page);
        let large = self.large_in(range).map(|(start, units)| start..start + units);
        slabs.chain(large).fold(range.clone(), |all, one| all.start.min(one.start)..all.end.max(one.end))
    }
}

impl super::Slab {
    /// What it costs to move all of its blocks elsewhere.
    fn cost(&self) -> u64 {
        u64::from(self.used) * cost_of(CLASS_BYTES[usize::from(self.class)])
    }
}

fn pages(range: &Range<u64>) -> Range<usize> {
    (range.start / PAGE_UNITS) as usize..range.end.div_ceil(PAGE_UNITS) as usize
}
