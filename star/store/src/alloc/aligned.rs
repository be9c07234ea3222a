//! Allocates blocks whose values begin at a page boundary, so that readers can map them. The header ends the unit before that boundary.

use super::{Allocator, extents::UNIT_BYTES, units};
use crate::{chunk::CHUNK_HEADER_BYTES, mapping::page_bytes};

/// The unused bytes in the first unit of an aligned block.
pub(super) const LEAD_BYTES: usize = UNIT_BYTES - CHUNK_HEADER_BYTES;

/// Returns the size of an allocation that has space for an aligned block of `bytes`, wherever it begins.
pub(crate) fn aligned_span(bytes: usize) -> usize {
    (LEAD_BYTES + bytes).next_multiple_of(UNIT_BYTES) + page_bytes() - UNIT_BYTES
}

impl Allocator {
    /// Trims the allocation of [`aligned_span`] at `offset` to an aligned block, and returns the block's offset.
    ///
    /// `area_at` is the area's offset in the file.
    pub(crate) fn trim_to_aligned(&mut self, offset: usize, bytes: usize, area_at: usize) -> usize {
        let aligned = (area_at + offset + UNIT_BYTES).next_multiple_of(page_bytes()) - CHUNK_HEADER_BYTES - area_at;
        self.free(offset, aligned_span(bytes));
        assert!(self.claim(aligned, bytes), "the block lies in the space that was just freed");
        aligned
    }

    /// Returns the offsets of all aligned blocks.
    pub(crate) fn aligned_blocks(&self) -> impl Iterator<Item = usize> {
        self.aligned.iter().map(|unit| self.offset_of_large(*unit))
    }

    /// Returns the offset of the large block whose first unit is `unit`.
    pub(super) fn offset_of_large(&self, unit: u64) -> usize {
        unit as usize * UNIT_BYTES + if self.aligned.contains(&unit) { LEAD_BYTES } else { 0 }
    }
}

/// Returns the offset in an aligned block's last unit at which a freed aligned block may have left its header.
pub(crate) fn stale_header_offset(offset: usize, bytes: usize) -> Option<usize> {
    let header = units(offset + bytes) as usize * UNIT_BYTES - CHUNK_HEADER_BYTES;
    (header >= offset + bytes).then_some(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligned_blocks_are_found_reclaimed_and_freed_like_others() {
        const AREA_BYTES: usize = 4 << 20;
        for area_at in [4096, 5 * 4096, 1 << 20] {
            let mut allocator = Allocator::new(AREA_BYTES);
            let mut recovered = Allocator::new(AREA_BYTES);
            let mut blocks = Vec::new();
            for bytes in (0..12).map(|step| 16_512 + step * 1_232) {
                blocks.push((allocator.allocate(bytes).unwrap(), bytes));
                let span = allocator.allocate(aligned_span(bytes)).unwrap();
                let offset = allocator.trim_to_aligned(span, bytes, area_at);
                assert!((area_at + offset + CHUNK_HEADER_BYTES).is_multiple_of(page_bytes()));
                blocks.push((offset, bytes));
            }
            blocks.sort_unstable();
            assert!(blocks.windows(2).all(|pair| pair[0].0 + pair[0].1 <= pair[1].0));
            let found = (0..AREA_BYTES / crate::layout::PAGE_BYTES).flat_map(|page| allocator.blocks_from(page, 0));
            assert!(found.eq(blocks.iter().map(|(offset, _)| *offset)));
            assert!(blocks.iter().all(|(offset, bytes)| recovered.claim(*offset, *bytes)));
            assert_eq!((recovered.used_bytes(), recovered.aligned_blocks().count()), (allocator.used_bytes(), 12));
            blocks.iter().for_each(|(offset, bytes)| allocator.free(*offset, *bytes));
            assert_eq!((allocator.used_bytes(), allocator.largest_free_bytes()), (0, AREA_BYTES as u64));
            assert_eq!(allocator.aligned_blocks().count(), 0);
        }
    }
}
