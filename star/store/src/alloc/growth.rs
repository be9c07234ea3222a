//! Grows the area of an allocator at its end, as far as memory can be reserved for it.

use std::{fmt::Debug, io, ops::Range};

use super::{
    Allocator, NONE,
    extents::{PAGE_UNITS, UNIT_BYTES},
};
use crate::{layout::PAGE_BYTES, machine::Need};

const PAGE: u64 = PAGE_BYTES as u64;

/// The area grows by a quarter beyond what is needed, but by at most this. The server's thread waits meanwhile.
const STEP_BYTES_MAX: u64 = 4 << 20;

/// The source of an area's memory. Offsets count from the start of the area.
pub(crate) trait Backing: Debug + Send {
    /// Returns the size to which an area of `reserved_bytes` could grow now.
    fn limit(&mut self, reserved_bytes: u64, need: Need) -> u64;

    /// Reserves the memory of a range that follows the reserved part.
    fn reserve(&mut self, range: Range<u64>) -> io::Result<()>;
}

impl Allocator {
    /// Shrinks the area to its last block, but not below `bytes_min`, and reserves it. From now on it grows on demand.
    pub(crate) fn grow_from(&mut self, mut backing: Box<dyn Backing>, bytes_min: usize) -> io::Result<()> {
        let pages = self.used_end().div_ceil(PAGE).max(bytes_min as u64 / PAGE);
        backing.reserve(0..pages * PAGE)?;
        self.resize(pages);
        self.backing = Some(backing);
        self.review_limit();
        Ok(())
    }

    /// Returns the bytes of the area whose memory is reserved.
    pub(crate) fn area_bytes(&self) -> u64 {
        self.capacity_bytes
    }

    /// Returns the offset behind the last block.
    pub(crate) fn used_end(&self) -> u64 {
        self.capacity_bytes - self.extents.free_at_end() * UNIT_BYTES as u64
    }

    /// Returns the bytes by which the area could grow, as of the last review.
    pub(crate) fn growth_bytes(&self) -> u64 {
        self.limit_bytes.saturating_sub(self.capacity_bytes)
    }

    /// Asks how far the area could grow now.
    pub(crate) fn review_limit(&mut self) {
        if let Some(backing) = &mut self.backing {
            self.limit_bytes = backing.limit(self.capacity_bytes, Need::Values) / PAGE * PAGE;
        }
    }

    /// Grows the area by `bytes`, or as far as possible. Returns whether it has grown.
    pub(crate) fn grow(&mut self, bytes: u64, need: Need) -> bool {
        let Some(backing) = &mut self.backing else { return false };
        let start = self.capacity_bytes;
        let limit = backing.limit(start, need) / PAGE * PAGE;
        let end = (start + bytes + (start / 4).min(STEP_BYTES_MAX)).next_multiple_of(PAGE).min(limit);
        let has_grown = end > start && backing.reserve(start..end).is_ok();
        if has_grown {
            self.resize(end / PAGE);
        }
        self.limit_bytes = if has_grown && need == Need::Values { limit } else { self.capacity_bytes };
        has_grown
    }

    /// Adds free space after a block of `bytes` did not fit. Returns whether another attempt may succeed.
    pub(super) fn replenish(&mut self, bytes: usize) -> bool {
        let has_released = self.release_spares();
        // With what aligning the block or its page may cost.
        let missing = (self.used_end() + bytes as u64 + 2 * PAGE).saturating_sub(self.capacity_bytes);
        self.growth_bytes() > 0 && self.grow(missing, Need::Values) || has_released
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
