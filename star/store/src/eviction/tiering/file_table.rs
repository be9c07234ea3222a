//! The live bytes and the garbage of each value file, with totals. An update costs as much as has changed, however many files there are.

use std::collections::{BTreeMap, BTreeSet};

/// A file is a candidate for compaction once this fraction of it is garbage.
const GARBAGE_DIVISOR: u64 = 16;

/// Lengths and everything that depends on them are as of the last [`FileTable::update`]. Live bytes are always current.
#[derive(Debug, Default)]
pub(super) struct FileTable {
    /// The files that exist or have live records.
    files: BTreeMap<u32, File>,
    /// The files with `is_changed`.
    changed: Vec<u32>,
    live_bytes: u64,
    /// The existing files without live records, and the last that [`Self::next_unused`] has returned.
    unused: BTreeSet<u32>,
    last_unused: u32,
    /// The candidates for compaction with their `live_share`, and the sum of their garbage.
    candidates: BTreeSet<(u64, u32)>,
    garbage_bytes: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct File {
    /// `None` if it is missing, or not written yet.
    length: Option<u64>,
    live_bytes: u64,
    /// 0 unless it is a candidate.
    garbage_bytes: u64,
    /// Of 1024.
    live_share: u64,
    is_changed: bool,
}

impl FileTable {
    pub(super) fn add_live(&mut self, file: u32, bytes: u64) {
        self.change(file).live_bytes += bytes;
        self.live_bytes += bytes;
    }

    pub(super) fn remove_live(&mut self, file: u32, bytes: u64) {
        let file = self.change(file);
        let bytes = bytes.min(file.live_bytes);
        file.live_bytes -= bytes;
        self.live_bytes -= bytes;
    }

    /// Records a file's length, or `None` if it no longer exists.
    pub(super) fn set_length(&mut self, file: u32, length: Option<u64>) {
        self.change(file).length = length;
    }

    fn change(&mut self, number: u32) -> &mut File {
        let file = self.files.entry(number).or_default();
        if !std::mem::replace(&mut file.is_changed, true) {
            self.changed.push(number);
        }
        file
    }

    /// Classifies the files that have changed. Returns whether there were any.
    pub(super) fn update(&mut self) -> bool {
        let changed = std::mem::take(&mut self.changed);
        for number in changed.iter().copied() {
            let File { length, live_bytes, garbage_bytes, live_share, .. } =
                self.files.remove(&number).unwrap_or_default();
            self.unused.remove(&number);
            self.candidates.remove(&(live_share, number));
            self.garbage_bytes -= garbage_bytes;
            if length.is_some() || live_bytes > 0 {
                self.insert(number, File { length, live_bytes, ..File::default() });
            }
        }
        !changed.is_empty()
    }

    fn insert(&mut self, number: u32, mut file: File) {
        let length = file.length.unwrap_or_default();
        let garbage_bytes = length.saturating_sub(file.live_bytes);
        if garbage_bytes > length / GARBAGE_DIVISOR {
            file.garbage_bytes = garbage_bytes;
            file.live_share = file.live_bytes * 1024 / length;
            self.garbage_bytes += garbage_bytes;
            self.candidates.insert((file.live_share, number));
        }
        if file.live_bytes == 0 {
            self.unused.insert(number);
        }
        self.files.insert(number, file);
    }

    pub(super) fn length_of(&self, file: u32) -> Option<u64> {
        self.files.get(&file)?.length
    }

    pub(super) fn live_bytes_of(&self, file: u32) -> u64 {
        self.files.get(&file).map_or(0, |file| file.live_bytes)
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Returns the garbage of a file, or 0 if that is too little for compaction.
    pub(super) fn garbage_of(&self, file: u32) -> u64 {
        self.files.get(&file).map_or(0, |file| file.garbage_bytes)
    }

    /// Returns the garbage of all candidates.
    pub(super) fn garbage_bytes(&self) -> u64 {
        self.garbage_bytes
    }

    /// Returns the candidates for compaction, the emptiest first.
    pub(super) fn candidates(&self) -> impl ExactSizeIterator<Item = u32> {
        self.candidates.iter().map(|(_, file)| *file)
    }

    /// Returns up to `count` files without live records. Successive calls return all of them in turn.
    pub(super) fn next_unused(&mut self, count: usize) -> Vec<u32> {
        let later = self.unused.range(self.last_unused + 1..);
        let earlier = self.unused.range(..=self.last_unused);
        let files: Vec<u32> = later.chain(earlier).take(count).copied().collect();
        self.last_unused = files.last().copied().unwrap_or_default();
        files
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    #[test]
    fn after_random_changes_the_totals_equal_a_count_of_all_files() {
        let mut table = FileTable::default();
        let mut lengths = BTreeMap::<u32, u64>::new();
        let mut live = [0_u64; 12];
        for step in 0..20_000_u64 {
            let random = xxh3_64(&step.to_le_bytes());
            let file = random as u32 % 12;
            let bytes = (random >> 40) % 500;
            let live_bytes = &mut live[file as usize];
            match (random >> 32) % 8 {
                0 | 1 => {
                    table.add_live(file, bytes);
                    *live_bytes += bytes;
                }
                2..=4 => {
                    table.remove_live(file, bytes);
                    *live_bytes = live_bytes.saturating_sub(bytes);
                }
                5 => {
                    table.set_length(file, Some(bytes * 2));
                    lengths.insert(file, bytes * 2);
                }
                6 => {
                    table.set_length(file, None);
                    lengths.remove(&file);
                }
                _ => check(&mut table, &lengths, &live),
            }
        }
    }

    fn check(table: &mut FileTable, lengths: &BTreeMap<u32, u64>, live: &[u64]) {
        table.update();
        assert!(!table.update(), "nothing is left to do");
        let garbage_of = |file: &u32| lengths[file].saturating_sub(live[*file as usize]);
        let mut candidates: Vec<u32> =
            lengths.keys().copied().filter(|file| garbage_of(file) > lengths[file] / 16).collect();
        candidates.sort_by_key(|file| live[*file as usize] * 1024 / lengths[file]);
        assert_eq!(table.candidates().collect::<Vec<_>>(), candidates);
        assert_eq!(table.garbage_bytes(), candidates.iter().map(garbage_of).sum::<u64>());
        assert_eq!(table.live_bytes(), live.iter().sum::<u64>());
        let unused: BTreeSet<u32> = lengths.keys().copied().filter(|file| live[*file as usize] == 0).collect();
        assert_eq!((0..4).flat_map(|_| table.next_unused(3)).collect::<BTreeSet<_>>(), unused);
    }
}
