//! An area that returns its memory.

use std::sync::Arc;

use parking_lot::Mutex;

use super::*;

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
