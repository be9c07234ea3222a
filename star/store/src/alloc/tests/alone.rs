//! Blocks that share no page of the system.

use super::*;

const AREA_BYTES: usize = 1 << 20;

#[test]
fn nothing_else_is_in_the_pages_of_a_block_that_is_alone() {
    let mut allocator = Allocator::new(AREA_BYTES);
    // Leaves runs that begin and end anywhere.
    let odd: Vec<usize> = (0..12).map(|i| allocator.allocate(17_000 + i * 1500).unwrap()).collect();
    for (i, offset) in odd.iter().enumerate().filter(|(i, _)| i % 2 == 0) {
        allocator.free(*offset, 17_000 + i * 1500);
    }
    let before = allocator.used_bytes();
    let alone: Vec<(usize, usize)> =
        [70_000, 16_385, 100_001].map(|bytes| (allocator.allocate_alone(bytes).unwrap(), bytes)).to_vec();
    let mut others = Vec::new();
    while let Some(offset) = allocator.allocate(20_000) {
        others.push(offset);
    }
    for (offset, bytes) in &alone {
        assert!(offset.is_multiple_of(SYSTEM_PAGE_BYTES));
        let pages = *offset..offset + pages_of(*bytes);
        assert!(others.iter().all(|other| other + 20_480 <= pages.start || *other >= pages.end));
        assert_eq!(allocator.large_at(*offset), Some(bytes.next_multiple_of(UNIT_BYTES)));
    }
    others.into_iter().for_each(|offset| allocator.free(offset, 20_000));
    for (offset, bytes) in alone {
        assert!(!allocator.claim_end(offset, bytes) || bytes.next_multiple_of(UNIT_BYTES) == pages_of(bytes));
        allocator.share_end(offset, bytes);
        assert!(allocator.claim_end(offset, bytes));
        allocator.share_end(offset, bytes);
        allocator.free(offset, bytes);
    }
    assert_eq!(allocator.used_bytes(), before, "all of it came back");
}

#[test]
fn a_block_that_is_alone_may_need_all_that_there_is() {
    let mut allocator = Allocator::new(AREA_BYTES);
    assert_eq!(allocator.largest_free_bytes(), AREA_BYTES as u64);
    assert_eq!(allocator.allocate_alone(AREA_BYTES + 1), None);
    let offset = allocator.allocate_alone(AREA_BYTES - 2 * SYSTEM_PAGE_BYTES).unwrap();
    assert!(allocator.largest_free_bytes() < 3 * SYSTEM_PAGE_BYTES as u64);
    allocator.free(offset, AREA_BYTES - 2 * SYSTEM_PAGE_BYTES);
    assert_eq!((allocator.used_bytes(), allocator.largest_free_bytes()), (0, AREA_BYTES as u64));
}
