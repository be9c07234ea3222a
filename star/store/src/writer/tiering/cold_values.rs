//! Accounts for the values in the value log whose keys are only in a key index.

use star_core::{Key, Version};

use super::{FetchCache, Ranges, Tiering};
use crate::{
    block::Block,
    journal::{Stored, Totals},
};

impl Tiering {
    /// Counts the values of an index that a start has opened. If a file lacks some, a walk finds their keys.
    pub(in crate::writer) fn count_cold_values(&mut self, cold: &Totals) {
        let lengths = self.files().map(|files| files.lengths()).unwrap_or_default();
        for (file, (live_bytes, end)) in &cold.files {
            self.file_table.add_live(*file, *live_bytes);
            if lengths.get(file).is_none_or(|length| length < end) {
                self.faults.start_marking();
            }
            // An index keeps a file's greatest length while it references the file. Once that is emptied, no start walks again.
            if lengths.get(file).is_some_and(|length| length < end)
                && self.files().is_some_and(|files| !files.may_return(*file))
            {
                self.compaction.add_sources(&[*file].into());
            }
        }
    }

    /// Counts the values of an index that is dropped as garbage.
    pub(in crate::writer) fn forget_cold_values(&mut self, cold: &Totals) {
        cold.files.iter().for_each(|(file, (live_bytes, _))| self.file_table.remove_live(*file, *live_bytes));
        // A star that begins again may give these keys the same versions.
        self.fetch_cache = FetchCache::default();
        self.ranges = Ranges::default();
    }

    /// Counts an evicted value as garbage, because its object is replaced or removed.
    pub(in crate::writer) fn forget_evicted(&mut self, key: &Key, stored: Stored) {
        self.remove_live(stored, key.len());
        self.faults.clear(key);
        self.fetch_cache.remove(key);
        self.ranges.remove(key);
    }

    /// Stops counting a stub or a small value, because its key leaves memory. Returns false if a read or a repair still needs the stub.
    pub(in crate::writer) fn release_key(&mut self, key: &Key, block: Block, marks_max: usize) -> bool {
        if block.is_evicted() {
            if self.in_flight.get_mut().contains(key) || !self.faults.release(key, marks_max) {
                return false;
            }
            self.evicted -= 1;
            self.uncount_hidden();
        }
        self.uncount_key(block);
        true
    }

    #[inline]
    pub(super) fn uncount_key(&mut self, block: Block) {
        self.key_bytes = self.key_bytes.saturating_sub(block.shape.total() as u64);
    }

    pub(in crate::writer) fn uncount_hidden(&self) {
        self.hidden.update(|hidden| hidden - 1);
    }

    /// Returns an evicted value that was fetched.
    pub(in crate::writer) fn fetched_value(&self, key: &Key, version: Version) -> Option<&[u8]> {
        self.fetch_cache.get(key, version)
    }
}
