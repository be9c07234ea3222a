//! Decides when a star gets a key index, a flush of it, or a snapshot file again, and handles the end of a flush.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use star_core::{
    StarId, Time,
    memory::{Budget, Consumer},
    object::Catalog,
};
use tracing::info;

use super::{
    ChangedKeys, StarIndex,
    eviction::{EVICTED_FROM, THROTTLED_FROM},
};
use crate::{
    journal::{IndexTree, Totals},
    writer::MappedStore,
};

/// After this long without a write, a star with this many changed keys gets a flush. A start then has little to replay.
const IDLE_AFTER: Duration = Duration::from_secs(1);
const IDLE_KEYS_MIN: usize = 1024;

/// A refused write gets its response within this time after the shortage.
const SHORTAGE_LASTS: Duration = Duration::from_secs(2);

/// The longest that a flush's end waits for a scan that an earlier flush has made start again.
const END_HELD_MAX: Duration = Duration::from_secs(5);

/// How a snapshot is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::writer) enum SnapshotKind {
    /// A file with all objects.
    File,
    /// A new index with all objects.
    FirstFlush,
    /// The changed keys, into the star's index.
    Flush,
}

/// Returns the memory of changed keys from which flushes begin. Writes wait at twice that.
fn changed_bytes_max() -> u64 {
    Budget::current().share(Consumer::Keys) / 2
}

impl MappedStore {
    /// Does the index's background work of one turn. Returns the star whose flush would free memory, or whose index is not needed.
    #[inline]
    pub(in crate::writer) fn maintain_keys(&mut self, now: Time) -> Option<StarId> {
        if !self.cold.affects_requests() && self.cold.in_flight.is_none() && self.has_few_keys() {
            return None;
        }
        self.maintain_indexes(now)
    }

    #[inline(never)]
    fn maintain_indexes(&mut self, now: Time) -> Option<StarId> {
        let journaling = self.journaling.as_ref()?;
        if self.cold.last_turn.0 != journaling.last_turn {
            self.cold.last_turn = (journaling.last_turn, now);
        }
        self.cold.last_shortage.take_if(|time| now.since(*time) > SHORTAGE_LASTS);
        self.cold.has_many_keys = self.cold.is_enabled.load(Relaxed) && !self.has_few_keys();
        // Its end outdates the scans in flight. With many stars, flushes can follow each other faster than a listing ends.
        let is_awaited = self.cold.in_flight.is_some() && self.cold.cache.has_repeated_scan();
        self.cold.end_held_since = is_awaited.then(|| self.cold.end_held_since.unwrap_or(now));
        let is_held = self.cold.end_held_since.is_some_and(|since| now.since(since) < END_HELD_MAX);
        let ending = self.cold.in_flight.filter(|_| !is_held);
        if let Some(result) = ending.and_then(|_| journaling.engine.take_checkpoint_result()) {
            self.cold.end_held_since = None;
            self.end_flush(result);
        }
        if !self.cold.is_unused() {
            self.balance_keys(now);
            self.read_due_keys(now);
            self.review_reclaim(now);
        }
        let engine = &self.journaling.as_ref()?.engine;
        engine.set_memory_short(self.awaits_flush());
        if self.cold.in_flight.is_some() || !engine.accepts_snapshot() || !self.recovers_from_journal() {
            return None;
        }
        self.cold.offered = self.wanted_flush(now).or_else(|| self.next_extra_flush());
        self.cold.is_out_of_memory &= self.cold.offered.is_some();
        self.cold.offered
    }

    /// Returns whether further changes should wait, because only flushes free their memory.
    pub(in crate::writer) fn awaits_flush(&self) -> bool {
        !self.cold.is_unused() && (self.key_load() >= THROTTLED_FROM || self.changed_bytes() >= 2 * changed_bytes_max())
    }

    pub(in crate::writer) fn has_flush_in_flight(&self) -> bool {
        self.cold.in_flight.is_some()
    }

    fn changed_bytes(&self) -> u64 {
        self.cold.stars.values().map(StarIndex::heap_bytes).sum()
    }

    fn needs_more_indexes(&self) -> bool {
        let is_short = self.cold.is_out_of_memory || self.key_load() >= EVICTED_FROM;
        self.cold.is_enabled.load(Relaxed) && is_short && self.recovers_from_journal()
    }

    fn wanted_flush(&self, now: Time) -> Option<StarId> {
        // The server may refuse a star's snapshot for a while, so that star must not keep the others waiting.
        let is_candidate = |star: &StarId| self.cold.offered != Some(*star);
        let unneeded = self.cold.stars.keys().copied().filter(|star| !self.suspended.contains(star));
        if let Some(star) = unneeded.filter(is_candidate).find(|star| self.can_leave_index(*star)) {
            return Some(star);
        }
        let may_begin = self.needs_more_indexes();
        if !may_begin && self.cold.is_unused() {
            return None;
        }
        let unwritten = |star: &StarId| match self.cold.stars.get(star) {
            Some(index) => index.changed.len(),
            None if may_begin => self.keys[usize::from(star.0)].len(),
            None => 0,
        };
        let stars = || (0..self.geometry.stars).map(StarId);
        let star = stars().filter(is_candidate).max_by_key(unwritten).filter(|star| unwritten(star) > 0)?;
        let total = stars().map(|star| unwritten(&star) as u64).sum::<u64>();
        let is_due = match self.key_load() {
            _ if self.cold.is_out_of_memory => true,
            THROTTLED_FROM.. => total >= self.objects / 16,
            // Eviction keeps the load just below its mark.
            load if load + 4 >= EVICTED_FROM => total >= self.objects / 2,
            _ => false,
        };
        let is_idle = now.since(self.cold.last_turn.1) >= IDLE_AFTER;
        let most_changed = self.cold.stars.iter().filter(|(star, _)| is_candidate(star));
        let most_changed = most_changed.max_by_key(|(_, index)| index.changed.len()).filter(|(_, index)| {
            self.changed_bytes() >= changed_bytes_max() || is_idle && index.changed.len() >= IDLE_KEYS_MIN
        });
        is_due.then_some(star).or(most_changed.map(|(star, _)| *star))
    }

    pub(super) fn can_leave_index(&self, star: StarId) -> bool {
        self.cold.stars.get(&star).is_some_and(|index| index.cold.objects == 0) && self.fits_all_keys()
    }

    /// Chooses how a star's next snapshot is written, and sets its changed keys apart. Returns the index that it continues.
    pub(in crate::writer) fn prepare_snapshot(&mut self, star: StarId) -> (SnapshotKind, Option<Arc<IndexTree>>) {
        self.cold.offered = None;
        // A star that is being repaired gets no snapshot, so only an index can take its keys.
        let is_suspended = self.suspended.contains(&star);
        if self.can_leave_index(star) && !is_suspended {
            self.detach_index(star);
            info!(%star, "all keys fit into memory, so this star needs no key index any more");
        }
        let has_keys = !self.keys[usize::from(star.0)].is_empty();
        if !(self.cold.stars.contains_key(&star) || is_suspended || has_keys && self.needs_more_indexes()) {
            return (SnapshotKind::File, None);
        }
        self.cold.in_flight = Some(star);
        let index = self.cold.stars.entry(star).or_default();
        index.extra_flush.on_flush_begun();
        index.flushing = Some((std::mem::take(&mut index.changed), std::mem::take(&mut index.changed_bytes)));
        (if index.tree.is_some() { SnapshotKind::Flush } else { SnapshotKind::FirstFlush }, index.tree.clone())
    }

    /// Returns the keys that a star's flush writes.
    pub(in crate::writer) fn keys_of_flush(&self, star: StarId) -> Option<&ChangedKeys> {
        self.cold.stars.get(&star)?.flushing.as_ref().map(|(keys, _)| keys)
    }

    /// `tree` is the index that has the flush, unless that has failed.
    fn end_flush(&mut self, tree: Option<Arc<IndexTree>>) {
        self.cold.is_out_of_memory = false;
        let Some(star) = self.cold.in_flight.take() else { return };
        let Some(index) = self.cold.stars.get_mut(&star) else { return };
        let Some((written, _)) = index.flushing.take() else { return };
        index.extra_flush.on_flush_ended(tree.is_some());
        match (tree, &index.tree) {
            (None, None) => drop(self.cold.stars.remove(&star)),
            (None, Some(_)) => written.keys().for_each(|key| index.record_change(key, false)),
            (Some(tree), before) => {
                let is_first = before.is_none();
                self.cold.generation += 1;
                index.generation = self.cold.generation;
                index.removed.lock().retain(|key| index.changed.contains_key(key));
                tree.acknowledge_flushes();
                index.tree = Some(tree);
                self.cold.loads_fail_since = None;
                self.cold.hand.idle_pages = 0;
                self.cold.hand.paused_until = Time::ZERO;
                self.cold.hand.exhausted_until = Time::ZERO;
                if is_first {
                    self.announce_index(star);
                    info!(%star, "memory is short, so keys of this star move to an index on disk");
                }
            }
        }
    }

    /// Makes an index of a journal the objects of its star, which has none. Adds the value files that they reference to `files`.
    pub(in crate::writer) fn restore_index(
        &mut self,
        tree: &Arc<IndexTree>,
        catalog: &Catalog,
        files: &mut BTreeSet<u32>,
    ) {
        let star = tree.star();
        let cold = tree.totals();
        files.extend(cold.files.keys());
        self.tiering.count_cold_values(&cold);
        self.catalogs[usize::from(star.0)] = catalog.clone();
        self.cold.stars.insert(star, StarIndex { tree: Some(Arc::clone(tree)), cold, ..StarIndex::default() });
        self.announce_index(star);
    }

    /// Tells readers that a miss no longer proves absence. This comes before the star's first eviction.
    fn announce_index(&mut self, star: StarId) {
        self.count_hidden();
        self.update_serving(star, self.header().serves(star));
    }

    /// Ends the use of a star's index, and returns the totals of the objects that were only there.
    pub(super) fn detach_index(&mut self, star: StarId) -> Totals {
        let index = self.cold.stars.remove(&star).unwrap_or_default();
        self.cold.generation += 1;
        if index.tree.is_some() {
            self.tiering.uncount_hidden();
            self.update_serving(star, self.header().serves(star));
        }
        index.cold
    }

    /// Implements [`star_core::store::Store::set_serving`].
    pub(in crate::writer) fn update_serving(&mut self, star: StarId, is_serving: bool) {
        let is_partial = self.cold.has_index(star) && !star_core::planted::is_planted("index-miss-proves-absence");
        self.header().set_serving(star, is_serving, is_partial);
        if let Some(journaling) = &self.journaling {
            journaling.engine.set_intact(star, is_serving && self.cold.damaged_stars().all(|damaged| damaged != star));
        }
    }
}
