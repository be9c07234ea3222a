//! A set of offsets, kept as ranges that do not touch.

use std::{collections::BTreeMap, ops::Range};

#[derive(Clone, Debug, Default)]
pub(super) struct RangeSet {
    /// The end of each range, by its start.
    ends: BTreeMap<u64, u64>,
    total: u64,
}

impl RangeSet {
    /// Returns the sum of the ranges' lengths.
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Range<u64>> {
        self.ends.iter().map(|(start, end)| *start..*end)
    }

    pub(super) fn first(&self) -> Option<Range<u64>> {
        self.iter().next()
    }

    pub(super) fn containing(&self, offset: u64) -> Option<Range<u64>> {
        self.last_overlapping(&(offset..offset + 1))
    }

    pub(super) fn last_overlapping(&self, range: &Range<u64>) -> Option<Range<u64>> {
        let (start, end) = self.ends.range(..range.end).next_back()?;
        (*end > range.start).then_some(*start..*end)
    }

    pub(super) fn insert(&mut self, mut range: Range<u64>) {
        while let Some(touching) = self.last_overlapping(&(range.start.saturating_sub(1)..range.end + 1)) {
            self.take(&touching);
            range = range.start.min(touching.start)..range.end.max(touching.end);
        }
        self.put(range);
    }

    pub(super) fn remove(&mut self, range: &Range<u64>) {
        while let Some(found) = self.last_overlapping(range).filter(|_| !range.is_empty()) {
            self.take(&found);
            self.put(found.start..range.start);
            self.put(range.end..found.end);
        }
    }

    fn take(&mut self, range: &Range<u64>) {
        self.ends.remove(&range.start);
        self.total -= range.end - range.start;
    }

    fn put(&mut self, range: Range<u64>) {
        if !range.is_empty() {
            self.total += range.end - range.start;
            self.ends.insert(range.start, range.end);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn agrees_with_a_row_of_flags(steps in prop::collection::vec((any::<bool>(), 0..50_u64, 0..14_u64), 1..60)) {
            let mut set = RangeSet::default();
            let mut flags = [false; 64];
            for (inserts, start, length) in steps {
                let range = start..start + length;
                flags[start as usize..range.end as usize].fill(inserts);
                if inserts { set.insert(range) } else { set.remove(&range) }
                prop_assert!((0..64).all(|at| set.containing(at).is_some() == flags[at as usize]));
                prop_assert_eq!(set.total(), flags.iter().filter(|flag| **flag).count() as u64);
                prop_assert!(set.iter().zip(set.iter().skip(1)).all(|(one, next)| one.end < next.start));
            }
        }
    }
}
