//! Tracks the keys that differ from their index, and accounts for the cold objects that writes replace.

use star_core::{
    Key, StarId, Version,
    object::{Catalog, Trailer},
    planted::is_planted,
    store::NoSpace,
};

use crate::{block::Block, journal::Record, writer::MappedStore};

impl MappedStore {
    /// Prepares for the replacement or removal of a key's object. Returns the object's version if it was cold.
    #[inline]
    pub(in crate::writer) fn before_change(&mut self, key: &Key) -> Option<Version> {
        self.copy_before_change(key);
        if self.cold.is_unused() { None } else { self.track_change(key) }
    }

    #[inline(never)]
    fn track_change(&mut self, key: &Key) -> Option<Version> {
        let index = self.index_of(key).filter(|index| !index.changed.contains_key(key.as_str()))?;
        // A write may replace an unreadable object. That stays counted, so nothing that it references is freed.
        let is_known = index.is_in_flush(key.as_str()) || self.is_resident(key);
        let old = (!is_known).then(|| self.look_up_now(key).ok().map(Option::<&Record>::cloned)).flatten();
        self.cold.cache.end_step();
        self.index_mut(key)?.record_change(key.as_str(), old == Some(None));
        let old = old.flatten()?;
        self.forget_cold(key, &old);
        Some(old.version())
    }

    fn forget_cold(&mut self, key: &Key, record: &Record) {
        let star = self.star_of(key);
        let header = record.header();
        self.index_mut(key).into_iter().for_each(|index| index.cold.remove(key.as_str(), &header, record.stored()));
        let catalog = &mut self.catalogs[usize::from(star.0)];
        catalog.load(key, header.trailer);
        catalog.remove(key, header.trailer);
        let runs: Vec<_> = header.trailer.into_iter().flat_map(Trailer::runs).map(|run| run.id).collect();
        self.on_runs_released(star, &runs);
        if let Some(stored) = record.stored() {
            self.uncount_cold(key, stored);
            self.tiering.forget_evicted(key, stored);
        }
    }

    /// Records that a changed key has no object.
    #[inline]
    pub(in crate::writer) fn after_removal(&mut self, key: &Key) {
        if !self.cold.is_unused() {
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
            self.cold.cache.removals += 1;
        }
    }

    /// Keeps in memory what a key without a slot has, so that the commit of a write to it needs no disk.
    #[inline(never)]
    pub(in crate::writer) fn pin_for_write(&mut self, key: &Key) -> Result<(), NoSpace> {
        let lookup = self.look_up_now(key).map(Option::<&Record>::cloned);
        self.cold.cache.end_step();
        match lookup {
            Ok(Some(record)) if !self.load_key(key, &record) => return Err(self.no_space(record.as_bytes().len())),
            Ok(None) => self.record_absent(key),
            _ => {}
        }
        Ok(())
    }

    /// Remembers that a key has no object, until the next flush has ended.
    pub(in crate::writer) fn record_absent(&mut self, key: &Key) {
        if let Some(index) = self.index_mut(key) {
            index.record_change(key.as_str(), !index.is_in_flush(key.as_str()));
        }
    }

    /// Records that a block's value has another location on disk, or none, if the block is its key's object.
    #[inline]
    pub(in crate::writer) fn record_relocation(&mut self, block: Block) {
        if self.cold.is_unused() || self.cold.is_copying || is_planted("index-relocation-forgotten") {
            return;
        }
        let Ok(key) = str::from_utf8(self.key_of(block)).map(Key::new) else { return };
        if self.is_resident(&key) && self.find(&key).is_some_and(|(.., found)| found.at == block.at) {
            self.index_mut(&key).into_iter().for_each(|index| index.record_change(key.as_str(), false));
        }
    }

    /// Implements [`star_core::store::Store::drop_cold_keys`]. The index's files stay until the star's next snapshot.
    pub(in crate::writer) fn drop_index(&mut self, star: StarId) -> u64 {
        if !self.cold.stars.contains_key(&star) {
            return 0;
        }
        self.abandon_snapshot_of(star);
        let is_damaged = self.cold.damaged_stars().any(|damaged| damaged == star);
        self.tiering.faults.repairs += u64::from(is_damaged);
        let cold = self.detach_index(star);
        self.tiering.forget_cold_values(&cold);
        self.clear_census(star);
        self.catalogs[usize::from(star.0)] = Catalog::default();
        let keys: Vec<Key> = self.resident_keys(star, "", None).map(Key::new).collect();
        for key in &keys {
            self.find(key).into_iter().for_each(|(.., block)| self.add_to_catalog(key, block));
        }
        if is_damaged && !self.suspended.contains(&star) {
            self.request(star);
        }
        cold.objects
    }
}
