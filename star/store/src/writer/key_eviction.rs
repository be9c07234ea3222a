//! Moves keys between the mapped file and their index, as [`ColdKeys`](super::ColdKeys) decides or as a write needs it.

use star_core::{Clock, Key, Time, Version, object::Trailer, store::NoSpace};
use star_journal::Record;

use super::{
    MappedStore,
    cold::eviction::{Balance, Occupancy},
    is_dirty,
    tiering::{damaged_values::marks_max, walk::Step},
};
use crate::block::Block;

/// The most cold keys that a turn loads in the background.
const LOADS_PER_TURN: usize = 512;

impl MappedStore {
    #[inline]
    pub(super) fn occupancy(&self) -> Occupancy {
        Occupancy {
            key_bytes: self.tiering.key_bytes,
            limit_bytes: self.allocator.limit_bytes(),
            reserve_bytes: self.memory_reserve(),
            objects: self.objects,
            placed: self.placed,
            entries_limit: self.index.entries_limit(),
        }
    }

    /// Evicts some keys if there are too many, or loads some if all fit.
    pub(super) fn balance_keys(&mut self, now: Time) {
        match self.cold.balance(now, self.occupancy()) {
            Balance::Evict(budget) => {
                let has_more = !self.sweep_keys(None, budget, |store| !store.occupancy().is_high());
                if !self.cold.hand.pause_if_idle(now, self.pages()) && has_more {
                    self.request_turn();
                }
            }
            Balance::Load => self.load_some(now),
            Balance::Wait => {}
        }
    }

    fn load_some(&mut self, now: Time) {
        for _ in 0..LOADS_PER_TURN {
            match self.cold.next_to_load(now, &self.keys) {
                Step::Resident(_) => {}
                Step::Cold(key, record) => drop(self.load_key(&key, &record)),
                Step::Pending | Step::End => return,
            }
        }
        self.request_turn();
    }

    /// Evicts keys other than `kept` until `attempt` succeeds.
    #[cold]
    pub(super) fn evict_keys_for<T>(&mut self, kept: &Key, attempt: impl Fn(&mut Self) -> Option<T>) -> Option<T> {
        let mut result = None;
        if self.cold.has_trees() {
            let budget = self.cold.hand.begin_allocation(Clock.now());
            self.sweep_keys(Some(kept), budget, |store| {
                result = attempt(store);
                result.is_some()
            });
            if result.is_none() {
                self.cold.hand.fail_allocation(Clock.now(), budget);
            }
        }
        if result.is_none() && self.cold.record_shortage(self.occupancy(), self.index.has_room_for_key(self.placed)) {
            self.request_turn();
        }
        result
    }

    /// Advances the hand until `is_enough`, and returns whether that has happened within the budget and one sweep.
    fn sweep_keys(&mut self, kept: Option<&Key>, budget: usize, mut is_enough: impl FnMut(&mut Self) -> bool) -> bool {
        let mut visited = 0;
        while visited < budget
            && let Some(page) = self.cold.hand.advance(self.pages())
        {
            let blocks = self.blocks_of_page(page, 0);
            visited += blocks.len().max(1);
            let pinned = self.limbo.pinned_by_live_readers(&self.memory, &self.file, &blocks);
            let evicted =
                blocks.into_iter().filter(|block| !pinned.contains(&block.at) && self.evict_key(*block, kept));
            let has_evicted = evicted.count() > 0;
            self.cold.hand.end_page(has_evicted);
            if has_evicted && is_enough(self) {
                return true;
            }
        }
        false
    }

    /// Removes a block and its key from memory, if its index has the same object.
    pub(super) fn evict_key(&mut self, block: Block, kept: Option<&Key>) -> bool {
        let Some((position, slot)) = self.slot_of(block) else { return false };
        let is_large = !block.is_evicted() && self.is_evictable(block);
        // Large values have their own eviction, which knows what is in use. It frees no entries, though.
        let must_stay = is_large && !self.occupancy().lacks_entries() && self.index.has_room_for_key(self.placed);
        if must_stay || !(slot.has_object() || block.is_hidden()) || is_dirty(slot, block) {
            return false;
        }
        let Ok(key) = str::from_utf8(self.key_of(block)).map(Key::new) else { return false };
        if !self.cold.may_evict(&key) || kept == Some(&key) {
            return false;
        }
        if is_large {
            return self.evict_now(block) && self.find(&key).is_some_and(|(.., stub)| self.evict_key(stub, kept));
        }
        let star = key.star(self.geometry.stars);
        let stored = block.is_evicted().then(|| self.location_of(block));
        if let Some(stored) = stored {
            if !self.tiering.release_stub(star, &key, stored, marks_max(self.index.entries_limit())) {
                return false;
            }
            self.tiering.uncount_stub(block);
            self.tiering.uncount_hidden();
        } else {
            self.tiering.uncount_block(block, false);
        }
        self.index.clear(&*self.memory, position);
        self.remove_key(&key);

        // The header borrows the whole store.
        let mut indexes = std::mem::take(&mut self.cold.stars);
        self.update_catalog(&key, block, |catalog, header| {
            indexes.get_mut(&star).into_iter().for_each(|index| index.add_cold(&key, &header, stored));
            catalog.evict(&key, header.trailer);
        });
        self.cold.stars = indexes;
        self.free_block(block);
        true
    }

    /// Moves a cold key into the mapped file. `record` must be what its index has now. Returns false if it is not cold, or lacks space.
    pub(super) fn load_key(&mut self, key: &Key, record: &Record) -> bool {
        let is_cold = self.cold.is_current(key) && self.find(key).is_none();
        if !is_cold || self.insert_entry(&record.entry(key.clone())).is_err() {
            return false;
        }
        self.add_key(key);
        let header = record.header();
        let star = key.star(self.geometry.stars);
        self.cold.remove(key, &header, record.stored());
        self.catalogs[usize::from(star.0)].load(key, header.trailer);
        if let Some(stored) = record.stored().filter(|stored| self.tiering.uncount_cold(star, key, *stored)) {
            self.tiering.mark_damaged(key, stored);
        }
        true
    }

    /// Loads a key if it is cold, and blocks on the disk for that. Returns false if that has failed.
    pub(super) fn load_now(&mut self, key: &Key) -> bool {
        if self.cold.is_unused() || self.is_resident(key) {
            return true;
        }
        let lookup = self.cold.copy_of(key);
        lookup.is_ok_and(|record| record.is_none_or(|record| self.load_key(key, &record)))
    }

    /// Prepares for the replacement or removal of a key's object. Returns the object's version if it was cold.
    #[inline]
    pub(super) fn before_change(&mut self, key: &Key) -> Option<Version> {
        self.copy_before_change(key);
        if self.cold.is_unused() { None } else { self.track_change(key) }
    }

    #[inline(never)]
    fn track_change(&mut self, key: &Key) -> Option<Version> {
        let is_resident = self.cold.needs_tracking(key).then(|| self.is_resident(key))?;
        let record = self.cold.track_change(key, is_resident)?;
        let star = key.star(self.geometry.stars);
        let header = record.header();
        self.cold.remove(key, &header, record.stored());
        let catalog = &mut self.catalogs[usize::from(star.0)];
        catalog.load(key, header.trailer);
        catalog.remove(key, header.trailer);
        let runs: Vec<_> = header.trailer.into_iter().flat_map(Trailer::runs).map(|run| run.id).collect();
        self.on_runs_released(star, &runs);
        if let Some(stored) = record.stored() {
            self.tiering.uncount_cold(star, key, stored);
            self.tiering.forget_evicted(key, stored);
        }
        Some(record.version())
    }

    /// Keeps in memory what a key without a slot has, so that the commit of a write to it needs no disk.
    #[inline(never)]
    pub(super) fn pin_for_write(&mut self, key: &Key) -> Result<(), NoSpace> {
        let lookup = self.cold.copy_of(key);
        self.cold.cache.end_step();
        match lookup {
            Ok(Some(record)) if !self.load_key(key, &record) => return Err(self.no_space(record.as_bytes().len())),
            Ok(None) => self.cold.record_absent(key),
            _ => {}
        }
        Ok(())
    }

    /// Records that a block's value has another location on disk, or none, if the block is its key's object.
    #[inline]
    pub(super) fn record_relocation(&mut self, block: Block) {
        if !self.cold.tracks_relocations() {
            return;
        }
        let Ok(key) = str::from_utf8(self.key_of(block)).map(Key::new) else { return };
        if self.find_object(&key).is_some_and(|(.., found)| found.at == block.at) {
            self.cold.record_relocation(&key);
        }
    }
}
