//! Evicts keys from the mapped file, and loads them again.
//!
//! One hand sweeps the pages in order, and new blocks fill the pages behind it, so the oldest keys go first. A key that is still
//! in use comes back with its next read. That costs about as much as the detour through the server by which CLOCK would detect its use.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use star_core::{Clock, Key, Time, planted::is_planted, store::Modified};

use crate::{
    block::Block,
    journal::{Body, Entry, Record},
    layout::PAGE_BYTES,
    writer::{
        MappedStore, is_dirty,
        tiering::{Reach, Step},
    },
};

/// [`MappedStore::key_load`] is in these parts of the store.
const PARTS: u64 = 64;

/// Cold keys return to memory if all keys then take less than this.
pub(super) const ALL_FIT_BELOW: u64 = 40;

/// From this load on, stars get an index and keys are evicted.
pub(super) const EVICTED_FROM: u64 = 48;

/// From this load on, writes wait for flushes.
pub(super) const THROTTLED_FROM: u64 = 54;

/// The most blocks that a turn visits, and that an allocation visits. An empty page counts as one.
const BLOCKS_PER_TURN: usize = 2048;
const BLOCKS_PER_ALLOCATION: usize = 1 << 18;

/// The pause after a whole sweep that has found nothing. A flush ends it.
const PAUSE: Duration = Duration::from_millis(100);

/// The most cold keys that a turn loads in the background.
const LOADS_PER_TURN: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Hand {
    page: u64,
    /// The pages since the last eviction.
    pub(super) idle_pages: u64,
    pub(super) paused_until: Time,
    /// Until then an allocation visits few blocks, because an earlier one has swept in vain.
    pub(super) exhausted_until: Time,
}

impl MappedStore {
    /// Returns how much of the store keys and small values take, in 64ths: of its memory or of its entries, whichever is more.
    pub(super) fn key_load(&self) -> u64 {
        self.key_load_with(0, 0)
    }

    fn key_load_with(&self, more_bytes: u64, more_keys: u64) -> u64 {
        // Writes become slow, and then fail, near the reserve.
        let usable_bytes = self.allocator.limit_bytes().saturating_sub(2 * self.memory_reserve());
        let of_memory = (self.tiering.key_bytes + more_bytes) * PARTS / usable_bytes.max(1);
        of_memory.max(self.entry_load(more_keys))
    }

    fn entry_load(&self, more_keys: u64) -> u64 {
        (self.objects + self.placed + more_keys) * PARTS / self.index.entries_limit()
    }

    /// Returns whether keys take so little that no star needs an index.
    #[inline]
    pub(super) fn has_few_keys(&self) -> bool {
        2 * self.tiering.key_bytes < self.allocator.limit_bytes()
            && 2 * (self.objects + self.placed) < self.index.entries_limit()
    }

    /// Returns whether all keys would fit into memory, with space to spare.
    pub(super) fn fits_all_keys(&self) -> bool {
        let bytes: u64 = self.cold.stars.values().map(|index| index.cold.bytes).sum();
        // Blocks are rounded up, and the sorted keys on the heap reduce the store's limit.
        self.key_load_with(bytes + bytes / 2, self.cold.count()) < ALL_FIT_BELOW
    }

    /// Evicts some keys if there are too many, or loads some if all fit.
    pub(super) fn balance_keys(&mut self, now: Time) {
        let is_low = |store: &Self| store.key_load() < EVICTED_FROM;
        if !is_low(self) && now >= self.cold.hand.paused_until {
            let has_more = !self.sweep_keys(None, BLOCKS_PER_TURN, |store| is_low(store));
            if self.cold.hand.idle_pages >= self.pages() {
                self.cold.hand = Hand { paused_until: now + PAUSE, idle_pages: 0, ..self.cold.hand };
            } else if has_more {
                self.request_turn();
            }
        } else if self.cold.count() > 0 && self.cold.damaged_stars().next().is_none() && self.fits_all_keys() {
            self.load_some(now);
        } else {
            self.cold.loading = None;
        }
    }

    fn load_some(&mut self, now: Time) {
        if now < self.cold.hand.paused_until {
            return;
        }
        let mut walk = self.cold.loading.take().unwrap_or_default();
        for _ in 0..LOADS_PER_TURN {
            match walk.next(self, Reach::AllKeys) {
                Step::Resident(_) => {}
                Step::Cold(key, record) => drop(self.load_key(&key, &record)),
                Step::Pending => return self.cold.loading = Some(walk),
                Step::End => return self.cold.hand.paused_until = now + 100 * PAUSE,
            }
        }
        self.cold.loading = Some(walk);
        self.request_turn();
    }

    /// Evicts keys other than `kept` until `attempt` succeeds.
    #[cold]
    pub(in crate::writer) fn evict_keys_for<T>(
        &mut self,
        kept: &Key,
        attempt: impl Fn(&mut Self) -> Option<T>,
    ) -> Option<T> {
        let mut result = None;
        if self.cold.trees().next().is_some() {
            self.cold.hand.idle_pages = 0;
            let is_exhausted = Clock.now() < self.cold.hand.exhausted_until;
            self.sweep_keys(Some(kept), if is_exhausted { BLOCKS_PER_TURN } else { BLOCKS_PER_ALLOCATION }, |store| {
                result = attempt(store);
                result.is_some()
            });
            if result.is_none() && !is_exhausted {
                self.cold.hand.exhausted_until = Clock.now() + PAUSE;
            }
        }
        if result.is_none() && self.cold.is_enabled.load(Relaxed) {
            self.cold.is_out_of_memory = !self.fits_all_keys();
            // Writes in flight reserve entries too.
            if self.cold.is_out_of_memory || !self.index.has_room_for_key(self.placed) {
                self.cold.last_shortage = Some(Clock.now());
            }
            self.request_turn();
        }
        result
    }

    fn pages(&self) -> u64 {
        self.allocator.area_bytes() / PAGE_BYTES as u64
    }

    /// Advances the hand until `is_enough`, and returns whether that has happened within the budget and one sweep.
    fn sweep_keys(&mut self, kept: Option<&Key>, budget: usize, mut is_enough: impl FnMut(&mut Self) -> bool) -> bool {
        let mut visited = 0;
        while visited < budget && self.cold.hand.idle_pages < self.pages() {
            self.cold.hand.page = (self.cold.hand.page + 1) % self.pages();
            let blocks = self.blocks_of_page(self.cold.hand.page as usize, 0);
            visited += blocks.len().max(1);
            let pinned = self.limbo.pinned_by_live_readers(&self.memory, &self.file, &blocks);
            let evicted =
                blocks.into_iter().filter(|block| !pinned.contains(&block.at) && self.evict_key(*block, kept));
            if evicted.count() == 0 {
                self.cold.hand.idle_pages += 1;
                continue;
            }
            self.cold.hand.idle_pages = 0;
            if is_enough(self) {
                return true;
            }
        }
        false
    }

    /// Removes a key with an evicted value from memory, if its index has the same object.
    pub(in crate::writer) fn evict_stub(&mut self, key: &Key) {
        if let Some((.., block)) = self.find(key).filter(|(.., block)| block.is_evicted()) {
            self.evict_key(block, None);
        }
    }

    /// Removes a block and its key from memory, if its index has the same object.
    fn evict_key(&mut self, block: Block, kept: Option<&Key>) -> bool {
        let Some((position, slot)) = self.slot_of(block) else { return false };
        let is_large = !block.is_evicted() && self.is_evictable(block);
        // Large values have their own eviction, which knows what is in use. It frees no entries, though.
        let must_stay = is_large && self.entry_load(0) < EVICTED_FROM && self.index.has_room_for_key(self.placed);
        if must_stay || !(slot.has_object() || block.is_hidden()) || is_dirty(slot, block) {
            return false;
        }
        let Ok(key) = str::from_utf8(self.key_of(block)).map(Key::new) else { return false };
        let star = self.star_of(&key);
        let is_in_index = self.cold.has_index(star)
            && (!self.cold.is_changed(star, key.as_str()) || is_planted("index-changed-key-evicted"));
        if !is_in_index || kept == Some(&key) {
            return false;
        }
        if is_large {
            return self.evict_now(block) && self.find(&key).is_some_and(|(.., stub)| self.evict_key(stub, kept));
        }
        if !self.release_to_index(&key, block) {
            return false;
        }
        self.index.clear(&*self.memory, position);
        self.remove_key(&key);

        let mut stars = std::mem::take(&mut self.cold.stars);
        let mut catalogs = std::mem::take(&mut self.catalogs);
        if let Some(index) = stars.get_mut(&star) {
            let header = self.header_at(block);
            index.cold.add(key.as_str(), &header, block.is_evicted().then(|| self.location_of(block)));
            index.due.on_eviction(&header);
            catalogs[usize::from(star.0)].evict(&key, header.trailer);
        }
        self.cold.stars = stars;
        self.catalogs = catalogs;
        self.free_block(block);
        true
    }

    /// Moves a cold key into the mapped file. `record` must be what its index has now. Returns false if it is not cold, or lacks space.
    pub(in crate::writer) fn load_key(&mut self, key: &Key, record: &Record) -> bool {
        let is_cold = self.index_of(key).is_some_and(|index| index.tree.is_some() && !index.is_changed(key.as_str()));
        if !is_cold || self.find(key).is_some() {
            return false;
        }
        let Entry { encoding, version, body, trailer, .. } = record.entry(key.clone());
        let (modified, trailer) = Modified::split_trailer(encoding, trailer);
        let inserted = match body {
            Body::Here(value) => self.insert_value(key, encoding, (version, modified), value),
            Body::Stored(stored) => self.insert_stub(key, encoding, (version, modified), (stored, trailer)),
        };
        if inserted.is_err() {
            return false;
        }
        self.add_key(key);
        let header = record.header();
        self.index_mut(key).into_iter().for_each(|index| index.cold.remove(key.as_str(), &header, record.stored()));
        self.catalogs[usize::from(key.star(self.geometry.stars).0)].load(key, header.trailer);
        record.stored().into_iter().for_each(|stored| self.mark_loaded(key, stored));
        true
    }

    /// Loads a key if it is cold, and blocks on the disk for that. Returns false if that has failed.
    pub(in crate::writer) fn load_now(&mut self, key: &Key) -> bool {
        if self.cold.is_unused() || self.is_resident(key) {
            return true;
        }
        let lookup = self.look_up_now(key).map(Option::<&Record>::cloned);
        lookup.is_ok_and(|record| record.is_none_or(|record| self.load_key(key, &record)))
    }
}
