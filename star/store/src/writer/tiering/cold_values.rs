//! Accounts for the values in the value log whose keys are only in a key index.

use star_core::{Key, StarId};
use star_journal::{Stored, Totals};

use super::{Tiering, fetch_cache::FetchCache, ranges::Ranges};

impl Tiering {
    /// Counts the values of an index that a start has opened. If a file lacks some, a walk finds their keys.
    pub(crate) fn count_cold_values(&mut self, cold: &Totals) {
        let lengths = self.copies.files().map_or_default(|files| files.lengths());
        for (file, (live_bytes, end)) in &cold.files {
            self.copies.file_table.add_live(*file, *live_bytes);
            if lengths.get(file).is_none_or(|length| length < end) {
                self.faults.start_marking();
            }
            // An index keeps a file's greatest length while it references the file. Once that is emptied, no start walks again.
            if lengths.get(file).is_some_and(|length| length < end)
                && self.copies.files().is_some_and(|files| !files.may_return(*file))
            {
                self.compaction.add_sources(&[*file].into());
            }
        }
    }

    /// Counts the values of an index that is dropped as garbage.
    pub(crate) fn forget_cold_values(&mut self, star: StarId, cold: &Totals) {
        cold.files.iter().for_each(|(file, (live_bytes, _))| self.copies.file_table.remove_live(*file, *live_bytes));
        // A star that begins again may give these keys the same versions.
        self.fetch_cache = FetchCache::default();
        self.ranges = Ranges::default();
        self.faults.census.clear(star);
    }

    /// Counts an evicted value as garbage, because its object is replaced or removed.
    pub(crate) fn forget_evicted(&mut self, key: &Key, stored: Stored) {
        self.copies.remove_live(stored, key.len());
        self.faults.clear(key);
        self.fetch_cache.remove(key);
        self.ranges.remove(key);
    }
}
