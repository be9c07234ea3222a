//! Blocks whose values begin at a page boundary.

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
