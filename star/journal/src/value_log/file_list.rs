//! The existing value files and their lengths. No operation but [`FileList::lengths`] visits all of them.

use std::collections::{BTreeMap, BTreeSet};

use crate::fs::Stat;

#[derive(Debug, Default)]
pub(super) struct FileList {
    /// `bytes` is the length that each file must have.
    files: BTreeMap<u32, Stat>,
    /// The sum of those lengths.
    bytes: u64,
    /// The files that were added, removed or extended since [`Self::take_changed`].
    changed: BTreeSet<u32>,
    /// The last file that [`Self::next_to_check`] has returned.
    checked: u32,
}

impl FileList {
    pub(super) fn new(files: BTreeMap<u32, Stat>) -> Self {
        Self { bytes: files.values().map(|stat| stat.bytes).sum(), files, ..Self::default() }
    }

    pub(super) fn get(&self, number: u32) -> Option<Stat> {
        self.files.get(&number).copied()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn lengths(&self) -> BTreeMap<u32, u64> {
        self.files.iter().map(|(number, stat)| (*number, stat.bytes)).collect()
    }

    /// Replaces a file's entry, or removes it with `None`. Returns the previous one.
    pub(super) fn set(&mut self, number: u32, stat: Option<Stat>) -> Option<Stat> {
        let before = match stat {
            Some(stat) => self.files.insert(number, stat),
            None => self.files.remove(&number),
        };
        self.bytes = self.bytes + stat.map_or(0, |stat| stat.bytes) - before.map_or(0, |stat| stat.bytes);
        self.changed.insert(number);
        before
    }

    /// Returns the files that have changed since the last call, each with its length if it exists.
    pub(super) fn take_changed(&mut self) -> Vec<(u32, Option<u64>)> {
        let changed = std::mem::take(&mut self.changed).into_iter();
        changed.map(|number| (number, self.get(number).map(|stat| stat.bytes))).collect()
    }

    /// Returns up to `count` files. Successive calls return all files in turn.
    pub(super) fn next_to_check(&mut self, count: usize) -> Vec<u32> {
        let later = self.files.range(self.checked + 1..);
        let earlier = self.files.range(..=self.checked);
        let numbers: Vec<u32> = later.chain(earlier).take(count).map(|(number, _)| *number).collect();
        self.checked = numbers.last().copied().unwrap_or_default();
        numbers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(bytes: u64) -> Stat {
        Stat { bytes, ..Stat::default() }
    }

    #[test]
    fn the_total_follows_each_change_and_each_is_reported_once() {
        let mut list = FileList::new(BTreeMap::from([(1, stat(10)), (2, stat(20))]));
        list.set(2, Some(stat(25)));
        list.set(3, Some(stat(5)));
        list.set(1, None);
        assert_eq!(list.bytes(), 30);
        assert_eq!(list.take_changed(), [(1, None), (2, Some(25)), (3, Some(5))]);
        assert_eq!(list.take_changed(), []);
    }

    #[test]
    fn checks_take_all_files_in_turn() {
        let mut list = FileList::new([1, 2, 5, 6, 9].into_iter().map(|number| (number, stat(1))).collect());
        assert_eq!([(); 3].map(|()| list.next_to_check(2)), [[1, 2], [5, 6], [9, 1]]);
        assert_eq!(list.next_to_check(100), [2, 5, 6, 9, 1]);
    }
}
