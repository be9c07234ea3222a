//! Grows the area of an allocator, in its gaps or at its end, as far as memory can be reserved for it.

use std::{collections::BTreeSet, fmt::Debug, io, ops::Range};

use super::{
    Allocator, NONE,
    classes::class_of,
    extents::{PAGE_UNITS, UNIT_BYTES},
    range_set::RangeSet,
    units,
};
use crate::{layout::PAGE_BYTES, machine::Need};

const PAGE: u64 = PAGE_BYTES as u64;

/// The bytes that stay reserved behind any block. A reader reads a key of up to 64 KiB and a value of up to 4 KiB before it checks the
/// seqlock. Their lengths may be garbage until then. The scan of the pins reads a block header, a key, and a head of up to 384 KiB.
pub(crate) const GUARD_BYTES: u64 = (4 + 64 + 384) << 10;

/// The area grows by a quarter beyond what is needed, but by at most this. The server's thread waits meanwhile.
const STEP_BYTES_MAX: u64 = 4 << 20;

/// The source of an area's memory. Offsets count from the start of the area.
pub(crate) trait Backing: Debug + Send {
    /// Returns the offset at which the area must end.
    fn bytes_max(&self) -> u64;

    /// Returns the size to which an area of `reserved_bytes` could grow now.
    fn limit(&mut self, reserved_bytes: u64, need: Need) -> u64;

    /// Reserves the memory of a range, and of the guard behind it.
    fn reserve(&mut self, range: Range<u64>) -> io::Result<()>;

    /// Frees the memory of a range, except for a guard at each offset in `pinned`.
    fn release(&mut self, range: Range<u64>, pinned: &BTreeSet<u64>);
}

impl Allocator {
    /// Shrinks the area to its last block, but not below `bytes_min`, and reserves it. From now on it grows on demand.
    pub(crate) fn grow_from(&mut self, mut backing: Box<dyn Backing>, bytes_min: usize) -> io::Result<()> {
        let pages = self.used_end().div_ceil(PAGE).max(bytes_min as u64 / PAGE);
        self.resize(pages);
        if self.used_bytes > 0 {
            // The free runs may be holes, for which there is no memory.
            self.withdraw(bytes_min as u64);
            self.unreleased = RangeSet::default();
        }
        self.has_inherited_memory = true;
        let mut start = 0;
        for gap in self.extents.gaps.iter().chain(std::iter::once(pages * PAGE..0)) {
            backing.reserve(start..gap.start)?;
            start = gap.end;
        }
        self.backing = Some(backing);
        self.review_limit();
        Ok(())
    }

    /// Returns the length of the area, including its gaps.
    pub(crate) fn area_bytes(&self) -> u64 {
        self.capacity_bytes
    }

    /// Returns the offset behind the last block.
    pub(crate) fn used_end(&self) -> u64 {
        self.capacity_bytes - self.extents.free_at_end() * UNIT_BYTES as u64
    }

    /// Returns the bytes by which the area could grow, as of the last review.
    pub(crate) fn growth_bytes(&self) -> u64 {
        self.limit_bytes.saturating_sub(self.usable_bytes())
    }

    /// Asks how far the area could grow now.
    pub(crate) fn review_limit(&mut self) {
        if self.backing.is_some() {
            self.limit_bytes = self.measure_limit(Need::Values);
        }
    }

    fn measure_limit(&mut self, need: Need) -> u64 {
        let reserved_bytes = self.usable_bytes() + self.unreleased.total();
        self.backing.as_mut().map_or(0, |backing| backing.limit(reserved_bytes, need) / PAGE * PAGE)
    }

    /// Adds about `bytes` of free space, or as much as possible. Returns whether it has added any.
    pub(crate) fn grow(&mut self, bytes: u64, need: Need) -> bool {
        self.reuse_unreleased(bytes) || self.grow_in(self.extents.gaps.first().as_ref(), bytes, need)
    }

    /// Grows the area until a block of `bytes` fits. Returns whether it has grown.
    pub(crate) fn grow_to_fit(&mut self, bytes: usize, need: Need) -> bool {
        // A small block may need a new page, which is aligned.
        let wanted = if class_of(bytes).is_some() { 2 * PAGE } else { units(bytes) * UNIT_BYTES as u64 };
        let usable_before = self.usable_bytes();
        while self.longest_run_bytes() < wanted && (self.reuse_unreleased(wanted) || self.grow_for_run(wanted, need)) {}
        self.usable_bytes() > usable_before
    }

    /// Adds free space after a block of `bytes` did not fit. Returns whether another attempt may succeed.
    pub(super) fn replenish(&mut self, bytes: usize) -> bool {
        let has_released = self.release_spares();
        self.growth_bytes() > 0 && self.grow_to_fit(bytes, Need::Values) || has_released
    }

    pub(super) fn longest_run_bytes(&self) -> u64 {
        self.extents.longest().next().map_or(0, |(_, units)| units * UNIT_BYTES as u64)
    }

    /// Takes back withdrawn space that still has its memory.
    fn reuse_unreleased(&mut self, bytes: u64) -> bool {
        let Some(Range { start, end }) = self.unreleased.first() else { return false };
        self.take_back(start..end.min(start + bytes.next_multiple_of(PAGE) + STEP_BYTES_MAX))
    }

    /// Grows where a run of `bytes` can form. If there is no such place, it takes back a gap, so that objects can be moved.
    fn grow_for_run(&mut self, bytes: u64, need: Need) -> bool {
        let Some(backing) = &self.backing else { return false };
        let fits_at_end = self.used_end() + bytes <= backing.bytes_max();
        let gaps = &self.extents.gaps;
        let long_enough = gaps.iter().find(|gap| gap.end - gap.start >= bytes);
        match long_enough.or_else(|| gaps.first().filter(|_| !fits_at_end)) {
            Some(gap) => self.grow_in(Some(&gap), bytes, need),
            None => self.grow_in(None, (self.used_end() + bytes).saturating_sub(self.capacity_bytes), need),
        }
    }

    /// Reserves new memory at the start of a gap, or else at the end of the area. No gap has unreleased memory.
    fn grow_in(&mut self, gap: Option<&Range<u64>>, bytes: u64, need: Need) -> bool {
        let limit = self.measure_limit(need);
        let usable_bytes = self.usable_bytes();
        let Some(backing) = &mut self.backing else { return false };
        let Range { start, end } = gap.cloned().unwrap_or(self.capacity_bytes..backing.bytes_max());
        let step = (bytes + (usable_bytes / 4).min(STEP_BYTES_MAX)).next_multiple_of(PAGE);
        let end = end.min(start + step.min(limit.saturating_sub(usable_bytes)));
        let has_grown =
            end > start && if gap.is_some() { self.take_back(start..end) } else { backing.reserve(start..end).is_ok() };
        if has_grown && gap.is_none() {
            self.resize(end / PAGE);
        }
        self.limit_bytes = match need {
            Need::Values if has_grown => limit,
            Need::Values => limit.min(usable_bytes),
            Need::Essential => self.usable_bytes(),
        };
        has_grown
    }

    fn resize(&mut self, pages: u64) {
        self.extents.move_end(pages * PAGE_UNITS);
        self.slab_of_page.resize(pages as usize, NONE);
        self.capacity_bytes = pages * PAGE;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Promises 64 MiB, and has this many bytes.
    #[derive(Debug)]
    struct Limited(usize);

    impl Backing for Limited {
        fn bytes_max(&self) -> u64 {
            64 << 20
        }

        fn release(&mut self, _: Range<u64>, _: &BTreeSet<u64>) {}

        fn limit(&mut self, _: u64, _: Need) -> u64 {
            64 << 20
        }

        fn reserve(&mut self, range: Range<u64>) -> io::Result<()> {
            if range.end <= self.0 as u64 { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
        }
    }

    #[test]
    fn a_growing_area_leaves_no_gaps_and_ends_where_its_memory_does() {
        for (memory, bytes) in [(64 * MIB, 4 * MIB + 100), (64 * MIB, 5000), (32 * MIB, MIB + 1)] {
            let mut allocator = Allocator::new(MIB);
            allocator.grow_from(Box::new(Limited(memory)), MIB).unwrap();
            while let Some(offset) = allocator.allocate(bytes) {
                assert!(offset + bytes <= memory);
                assert!(allocator.area_bytes() <= allocator.used_bytes() * 5 / 4 + MIB as u64);
            }
            assert!(allocator.used_bytes() as usize > memory - 6 * MIB, "{}", allocator.used_bytes());
            assert!(allocator.free_bytes() < 6 * MIB as u64, "memory that was refused is not free");
        }
    }

    #[test]
    fn a_recovered_area_ends_behind_its_last_block() {
        let mut allocator = Allocator::new(64 * MIB);
        assert!(allocator.claim(3 * MIB, 100_000));
        allocator.grow_from(Box::new(Limited(64 * MIB)), MIB).unwrap();
        assert_eq!(allocator.area_bytes() as usize, 3 * MIB + 2 * PAGE_BYTES);
        assert_eq!(allocator.allocate(8 * MIB), Some(3 * MIB + 100_000_usize.next_multiple_of(UNIT_BYTES)));
    }
}
