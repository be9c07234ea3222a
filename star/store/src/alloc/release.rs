//! Returns the memory of free space to the machine, in two steps.
//!
//! 1. *Withdrawal* turns long free runs into *gaps*, where nothing is allocated. Their memory stays, so taking one back costs no page fault.
//! 2. *Release* frees the memory of what is still a gap after a grace period. The first [`GUARD_BYTES`] of each gap stay.

use std::{collections::BTreeSet, ops::Range};

use super::{Allocator, extents::UNIT_BYTES, growth::GUARD_BYTES};
use crate::layout::PAGE_BYTES;

const PAGE: u64 = PAGE_BYTES as u64;
const UNIT: u64 = UNIT_BYTES as u64;

/// A shorter run is not withdrawn. Its guard would be much of it.
const GAP_BYTES_MIN: u64 = 1 << 20;

impl Allocator {
    /// Returns the bytes of the area in which blocks can be allocated.
    pub(crate) fn usable_bytes(&self) -> u64 {
        self.capacity_bytes - self.extents.gaps.total()
    }

    /// Returns whether [`Self::release`] has anything to do.
    pub(crate) fn has_unreleased(&self) -> bool {
        self.unreleased.total() > 0 || self.has_inherited_memory
    }

    /// Withdraws free runs, the highest first, until only `kept_bytes` are free.
    pub(crate) fn withdraw(&mut self, kept_bytes: u64) {
        let mut excess = (self.usable_bytes() - self.used_bytes).saturating_sub(kept_bytes);
        if excess < GAP_BYTES_MIN {
            return;
        }
        self.release_spares();
        let long_runs = self.extents.longest().take_while(|(_, units)| units * UNIT >= GAP_BYTES_MIN);
        for (start, units) in long_runs.collect::<BTreeSet<_>>().into_iter().rev() {
            let end = (start + units) * UNIT / PAGE * PAGE;
            let start = (start * UNIT).max(end.saturating_sub(excess)).next_multiple_of(PAGE);
            if start + GAP_BYTES_MIN <= end {
                assert!(self.extents.take_at(start / UNIT, (end - start) / UNIT), "the run is free");
                self.extents.gaps.insert(start..end);
                self.unreleased.insert(start..end);
                excess -= end - start;
            }
        }
    }

    /// Frees the memory of at most `bytes_max` withdrawn bytes. The caller has waited for readers since the last withdrawal.
    ///
    /// The scan of the pins reads behind each offset in `pinned`, so those bytes stay reserved.
    pub(crate) fn release(&mut self, bytes_max: u64, pinned: &BTreeSet<u64>) {
        let Some(backing) = &mut self.backing else { return };
        if std::mem::take(&mut self.has_inherited_memory) {
            self.unreleased = self.extents.gaps.clone();
            backing.release(self.capacity_bytes + GUARD_BYTES..backing.bytes_max(), pinned);
        }
        let Some(Range { start, end }) = self.unreleased.first() else { return };
        let end = end.min(start + bytes_max);
        self.unreleased.remove(&(start..end));
        let gap = self.extents.gaps.containing(start).expect("only gaps are unreleased");
        // The range may have joined an older gap, whose guard is no longer needed.
        backing.release(start.max(gap.start + GUARD_BYTES)..gap.end.min(end + GUARD_BYTES), pinned);
    }

    /// Makes a part of a gap free space again. Returns false if its memory cannot be reserved.
    pub(super) fn take_back(&mut self, range: Range<u64>) -> bool {
        if self.backing.as_mut().is_none_or(|backing| backing.reserve(range.clone()).is_err()) {
            return false;
        }
        self.extents.gaps.remove(&range);
        self.unreleased.remove(&range);
        self.extents.give(range.start / UNIT, (range.end - range.start) / UNIT);
        true
    }

    /// Returns whether a range of units overlaps a gap.
    pub(super) fn overlaps_gap(&self, units: &Range<u64>) -> bool {
        self.extents.gaps.last_overlapping(&(units.start * UNIT..units.end * UNIT)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::{io, sync::Arc};

    use parking_lot::Mutex;
    use proptest::prelude::*;

    use super::{
        super::{Backing, range_set::RangeSet},
        *,
    };
    use crate::machine::Need;

    const MIB: u64 = 1 << 20;
    const AREA_BYTES: u64 = 96 * MIB;

    /// Records which bytes have memory.
    #[derive(Clone, Debug, Default)]
    struct Recorded(Arc<Mutex<RangeSet>>);

    impl Backing for Recorded {
        fn bytes_max(&self) -> u64 {
            AREA_BYTES
        }

        fn limit(&mut self, _: u64, _: Need) -> u64 {
            AREA_BYTES
        }

        fn reserve(&mut self, range: Range<u64>) -> io::Result<()> {
            self.0.lock().insert(range.start..range.end + GUARD_BYTES);
            Ok(())
        }

        fn release(&mut self, range: Range<u64>, _: &BTreeSet<u64>) {
            self.0.lock().remove(&range);
        }
    }

    fn allocator() -> (Allocator, Recorded) {
        let memory = Recorded::default();
        let mut allocator = Allocator::new(MIB as usize);
        allocator.grow_from(Box::new(memory.clone()), MIB as usize).unwrap();
        (allocator, memory)
    }

    fn release_all(allocator: &mut Allocator) {
        while allocator.has_unreleased() {
            allocator.release(3 * MIB, &BTreeSet::new());
        }
    }

    proptest! {
        #[test]
        fn readers_touch_no_hole_and_all_memory_returns(steps in prop::collection::vec((0..10_u8, 1..6_000_000_usize), 1..200)) {
            let (mut allocator, memory) = allocator();
            let mut blocks = Vec::new();
            // The blocks that were freed in this period, and in the one before.
            let mut stale = [Vec::new(), Vec::new()];
            for (what, number) in steps {
                match what {
                    0..5 => {
                        let bytes = if what == 0 { number % 9000 + 48 } else { number + 48 };
                        blocks.extend(allocator.allocate(bytes).map(|offset| (offset, bytes)));
                    }
                    5..9 if !blocks.is_empty() => {
                        let (offset, bytes) = blocks.swap_remove(number % blocks.len());
                        allocator.free(offset, bytes);
                        stale[0].push((offset, bytes));
                    }
                    _ => {
                        release_all(&mut allocator);
                        allocator.withdraw(MIB);
                        stale = [Vec::new(), std::mem::take(&mut stale[0])];
                    }
                }
                for (offset, bytes) in blocks.iter().chain(stale.iter().flatten()) {
                    let reserved = memory.0.lock().containing(*offset as u64);
                    prop_assert!(reserved.is_some_and(|range| range.end >= (offset + bytes) as u64 + GUARD_BYTES));
                }
            }
            blocks.into_iter().for_each(|(offset, bytes)| allocator.free(offset, bytes));
            allocator.withdraw(0);
            release_all(&mut allocator);
            prop_assert!(allocator.allocate(90 * MIB as usize).is_some(), "gaps can be taken back");
        }
    }

    #[test]
    fn overwrites_reuse_withdrawn_memory_and_a_delete_releases_it() {
        let (mut allocator, memory) = allocator();
        let save = |allocator: &mut Allocator| [(); 8].map(|()| allocator.allocate(4 * MIB as usize + 200).unwrap());
        let delete = |allocator: &mut Allocator, chunks: [usize; 8]| {
            chunks.into_iter().for_each(|offset| allocator.free(offset, 4 * MIB as usize + 200));
            allocator.withdraw(0);
        };
        let chunks = save(&mut allocator);
        let peak = memory.0.lock().total();
        delete(&mut allocator, chunks);
        let chunks = save(&mut allocator);
        assert_eq!(memory.0.lock().total(), peak);
        delete(&mut allocator, chunks);
        release_all(&mut allocator);
        assert!(memory.0.lock().total() <= 2 * MIB);
    }
}
