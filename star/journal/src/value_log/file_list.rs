//! The existing value files with their disks and lengths. No operation but [`FileList::lengths`] visits all of them.

use std::collections::{BTreeMap, BTreeSet};

use crate::fs::Stat;

#[derive(Debug, Default)]
pub(super) struct FileList {
    /// The files of each disk, by its position.
    disks: Vec<DiskFiles>,
    /// The files that were added, removed or extended since [`Self::take_changed`].
    changed: BTreeSet<u32>,
    /// The last file that [`Self::next_to_check`] has returned.
    checked: u32,
}

#[derive(Debug, Default)]
struct DiskFiles {
    /// `bytes` is the length that each file must have.
    files: BTreeMap<u32, Stat>,
    /// The sum of those lengths.
    bytes: u64,
}

impl FileList {
    pub(super) fn get(&self, number: u32) -> Option<Stat> {
        self.disks.iter().find_map(|disk| disk.files.get(&number)).copied()
    }

    pub(super) fn disk_of(&self, number: u32) -> Option<usize> {
        self.disks.iter().position(|disk| disk.files.contains_key(&number))
    }

    pub(super) fn on_disk(&self, disk: usize) -> impl Iterator<Item = u32> {
        self.disks.get(disk).into_iter().flat_map(|disk| disk.files.keys().copied())
    }

    /// Returns the highest number; 0 if there is no file.
    pub(super) fn last(&self) -> u32 {
        self.disks.iter().filter_map(|disk| disk.files.keys().next_back()).copied().max().unwrap_or_default()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.disks.iter().map(|disk| disk.bytes).sum()
    }

    pub(super) fn bytes_on(&self, disk: usize) -> u64 {
        self.disks.get(disk).map_or(0, |disk| disk.bytes)
    }

    pub(super) fn lengths(&self) -> BTreeMap<u32, u64> {
        self.disks.iter().flat_map(|disk| &disk.files).map(|(number, stat)| (*number, stat.bytes)).collect()
    }

    /// Adds or replaces a file's entry. Returns the previous one.
    pub(super) fn insert(&mut self, number: u32, disk: usize, stat: Stat) -> Option<Stat> {
        let before = self.remove(number);
        if self.disks.len() <= disk {
            self.disks.resize_with(disk + 1, DiskFiles::default);
        }
        self.disks[disk].files.insert(number, stat);
        self.disks[disk].bytes += stat.bytes;
        before
    }

    pub(super) fn remove(&mut self, number: u32) -> Option<Stat> {
        self.changed.insert(number);
        self.disks.iter_mut().find_map(|disk| disk.files.remove(&number).inspect(|stat| disk.bytes -= stat.bytes))
    }

    /// Returns the files that have changed since the last call, each with its length if it exists.
    pub(super) fn take_changed(&mut self) -> Vec<(u32, Option<u64>)> {
        let changed = std::mem::take(&mut self.changed).into_iter();
        changed.map(|number| (number, self.get(number).map(|stat| stat.bytes))).collect()
    }

    /// Returns up to `count` files. Successive calls return all files in turn.
    pub(super) fn next_to_check(&mut self, count: usize) -> Vec<u32> {
        let first = self.checked + 1;
        let in_turn =
            self.disks.iter().flat_map(|disk| disk.files.range(first..).chain(disk.files.range(..first)).take(count));
        let mut numbers: Vec<u32> = in_turn.map(|(number, _)| *number).collect();
        numbers.sort_unstable_by_key(|number| number.wrapping_sub(first));
        numbers.truncate(count);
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
    fn the_totals_follow_each_change_and_each_is_reported_once() {
        let mut list = FileList::default();
        list.insert(1, 0, stat(10));
        list.insert(2, 1, stat(20));
        list.insert(2, 1, stat(25));
        list.insert(3, 0, stat(5));
        list.remove(1);
        assert_eq!((list.bytes(), list.bytes_on(1)), (30, 25));
        assert_eq!(list.take_changed(), [(1, None), (2, Some(25)), (3, Some(5))]);
        assert_eq!(list.take_changed(), []);
    }

    #[test]
    fn checks_take_all_files_in_turn() {
        let mut list = FileList::default();
        for number in [1, 2, 5, 6, 9] {
            list.insert(number, number as usize % 2, stat(1));
        }
        assert_eq!([(); 3].map(|()| list.next_to_check(2)), [[1, 2], [5, 6], [9, 1]]);
        assert_eq!(list.next_to_check(100), [2, 5, 6, 9, 1]);
    }
}
