//! Tracks the keys that differ from their index, and counts the objects that are only there.

use star_core::{Key, planted::is_planted, store::Header};
use star_journal::{Record, Stored};

use super::ColdKeys;

impl ColdKeys {
    /// Returns whether a key has an index, and has not changed since its last flush began.
    pub(crate) fn needs_tracking(&self, key: &Key) -> bool {
        self.index_of(key).is_some_and(|index| !index.changed.contains_key(key.as_str()))
    }

    /// Records the first change of a key that [needs that](Self::needs_tracking). Returns the object that it replaces, if that is cold.
    pub(crate) fn track_change(&mut self, key: &Key, is_resident: bool) -> Option<Record> {
        // A write may replace an unreadable object. That stays counted, so nothing that it references is freed.
        let is_known = is_resident || self.index_of(key)?.is_in_flush(key.as_str());
        let old = (!is_known).then(|| self.copy_of(key).ok()).flatten();
        self.cache.end_step();
        self.index_mut(key)?.record_change(key.as_str(), old == Some(None));
        old.flatten()
    }

    /// Records that a changed key has no object.
    #[inline]
    pub(crate) fn after_removal(&mut self, key: &Key) {
        if !self.is_unused() {
            self.track_removal(key);
        }
    }

    #[inline(never)]
    fn track_removal(&mut self, key: &Key) {
        let Some(index) = self.index_mut(key) else { return };
        if is_planted("index-removal-forgotten") {
            index.changed.remove(key.as_str());
        } else if index.changed.get(key.as_str()) == Some(&false) {
            index.removed.lock().insert(key.as_str().into());
            self.cache.removals += 1;
        }
    }

    /// Remembers that a key has no object, until the next flush has ended.
    pub(crate) fn record_absent(&mut self, key: &Key) {
        if let Some(index) = self.index_mut(key) {
            index.record_change(key.as_str(), !index.is_in_flush(key.as_str()));
        }
    }

    /// Returns whether a new location of a value is a change of its key.
    #[inline]
    pub(crate) fn tracks_relocations(&self) -> bool {
        !self.is_unused() && !self.is_copying && !is_planted("index-relocation-forgotten")
    }

    pub(crate) fn record_relocation(&mut self, key: &Key) {
        self.index_mut(key).into_iter().for_each(|index| index.record_change(key.as_str(), false));
    }

    /// Returns whether a key's index has its current object, or knows that it has none.
    pub(crate) fn is_current(&self, key: &Key) -> bool {
        self.index_of(key).is_some_and(|index| index.tree.is_some() && !index.is_changed(key.as_str()))
    }

    /// Stops counting an object, because it is loaded or replaced.
    pub(crate) fn remove(&mut self, key: &Key, header: &Header<'_>, stored: Option<Stored>) {
        self.index_mut(key).into_iter().for_each(|index| index.cold.remove(key.as_str(), header, stored));
    }
}
