//! Begins and ends the use of a star's key index, and passes its flushes between [`ColdKeys`](super::ColdKeys) and the journal.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::AtomicU64},
};

use star_core::{Key, StarId, Time, object::Catalog, planted::is_planted, storage::KeyIndexStatus, store::prelude::*};
use star_journal::{IndexTree, Totals};
use tracing::info;

use super::{MappedStore, cold::SnapshotKind, keys::keys_in_order};

impl MappedStore {
    /// Lets keys move to a key index when memory is short. No key may then exceed [`star_journal::INDEXED_KEY_BYTES_MAX`].
    ///
    /// A store with a journal uses an existing index in any case, until that star's keys fit into memory.
    pub fn enable_key_index(&mut self) {
        self.cold.is_enabled = true;
    }

    /// Returns the stars of which the replay has needed keys that their indexes could not read. If there are any, this store is not
    /// usable: [reject those indexes](star_journal::Journal::reject_index), and replay again.
    pub fn rejected_indexes(&self) -> BTreeSet<StarId> {
        self.cold.rejected.borrow().clone()
    }

    pub(super) fn key_index_status(&self) -> KeyIndexStatus {
        self.cold.status(self.objects, |star| self.missing_snapshot_bytes(star) > 0)
    }

    /// Returns the number of the last request to compact the key indexes. Any thread may store another number to make a new request.
    pub fn key_index_compaction_request(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.cold.compaction_request)
    }

    /// Does the index's background work of one turn. Returns the star whose flush would free memory, or whose index is not needed.
    #[inline]
    pub(super) fn maintain_keys(&mut self, now: Time) -> Option<StarId> {
        if self.cold.needs_turn(self.occupancy()) { self.maintain_indexes(now) } else { None }
    }

    /// Sets the time up to which the keys of due objects are loaded from disk, in milliseconds since 1970.
    pub fn set_expiry_time(&mut self, unix_ms: u64) {
        self.cold.expiry_time_ms = Some(unix_ms);
    }

    #[inline(never)]
    fn maintain_indexes(&mut self, now: Time) -> Option<StarId> {
        let journaling = self.journaling.as_ref()?;
        if self.cold.begin_turn(now, journaling.last_turn, self.occupancy())
            && let Some(tree) = journaling.engine.take_checkpoint_result()
            && let Some(star) = self.cold.end_flush(tree)
        {
            self.announce_index(star);
            info!(%star, "memory is short, so keys of this star move to an index on disk");
        }
        if !self.cold.is_unused() {
            self.balance_keys(now);
            self.cold.read_due_keys(now, self.occupancy(), &self.catalogs);
            if self.cold.is_review_due(now) {
                self.cold.review_reclaim(now, self.is_disk_low());
            }
        }
        let engine = &self.journaling.as_ref()?.engine;
        engine.set_memory_short(self.awaits_flush());
        if self.cold.has_flush_in_flight() || !engine.accepts_snapshot() || !self.recovers_from_journal() {
            return None;
        }
        self.cold.offer_flush(now, self.occupancy(), &self.keys, &self.suspended)
    }

    #[inline]
    pub(super) fn awaits_flush(&self) -> bool {
        self.cold.awaits_flush(self.occupancy())
    }

    /// Returns how a star's next snapshot is written, and the index that it continues.
    pub(super) fn prepare_snapshot(&mut self, star: StarId) -> (SnapshotKind, Option<Arc<IndexTree>>) {
        // A star that is being repaired gets no snapshot, so only an index can take its keys.
        let is_suspended = self.suspended.contains(&star);
        if self.cold.can_leave_index(star, self.occupancy()) && !is_suspended {
            self.detach_index(star);
            info!(%star, "all keys fit into memory, so this star needs no key index any more");
        }
        let has_keys = !self.keys[usize::from(star.0)].is_empty();
        let is_short = has_keys && self.cold.needs_more_indexes(self.occupancy()) && self.recovers_from_journal();
        self.cold.begin_snapshot(star, is_suspended || is_short)
    }

    /// Makes an index of a journal the objects of its star, which has none. Adds the value files that they reference to `files`.
    pub(super) fn restore_index(&mut self, tree: &Arc<IndexTree>, catalog: &Catalog, files: &mut BTreeSet<u32>) {
        let star = tree.star();
        let cold = tree.totals();
        files.extend(cold.files.keys());
        self.tiering.count_cold_values(&cold);
        self.catalogs[usize::from(star.0)] = catalog.clone();
        self.cold.restore(tree, cold);
        self.announce_index(star);
    }

    /// Tells readers that a miss no longer proves absence. This comes before the star's first eviction.
    fn announce_index(&mut self, star: StarId) {
        self.count_hidden();
        self.update_serving(star, self.header().serves(star));
    }

    /// Ends the use of a star's index, and returns the totals of the objects that were only there.
    fn detach_index(&mut self, star: StarId) -> Totals {
        let had_index = self.cold.has_index(star);
        let cold = self.cold.detach(star);
        if had_index {
            self.tiering.uncount_hidden();
            self.update_serving(star, self.header().serves(star));
        }
        cold
    }

    /// Implements [`star_core::store::Store::drop_cold_keys`]. The index's files stay until the star's next snapshot.
    pub(super) fn drop_index(&mut self, star: StarId) -> u64 {
        if !self.cold.stars.contains_key(&star) {
            return 0;
        }
        self.abandon_snapshot_of(star);
        let is_damaged = self.cold.is_damaged(star);
        self.tiering.faults.repairs += u64::from(is_damaged);
        let cold = self.detach_index(star);
        self.tiering.forget_cold_values(star, &cold);
        self.catalogs[usize::from(star.0)] = Catalog::default();
        let keys: Vec<Key> = keys_in_order(&self.keys, star, "", None).map(Key::new).collect();
        for key in &keys {
            self.find(key).into_iter().for_each(|(.., block)| self.add_to_catalog(key, block));
        }
        if is_damaged && !self.suspended.contains(&star) {
            self.request_snapshot(star);
        }
        cold.objects
    }

    /// Implements [`star_core::store::Objects::set_serving`].
    pub(super) fn update_serving(&mut self, star: StarId, is_serving: bool) {
        let is_partial = self.cold.has_index(star) && !is_planted("index-miss-proves-absence");
        self.header().set_serving(star, is_serving, is_partial);
        if let Some(journaling) = &self.journaling {
            journaling.engine.set_intact(star, is_serving && !self.cold.is_damaged(star));
        }
    }
}
