//! An area that grows.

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
