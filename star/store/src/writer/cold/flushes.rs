//! Decides when a star gets a key index, a flush of it, or a snapshot file again, and handles the end of a flush.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use star_core::{
    StarId, Time,
    memory::{Budget, Consumer},
};
use star_journal::{IndexTree, Totals};

use super::{
    ChangedKeys, ColdKeys, ExtraFlush, StarIndex,
    eviction::{EVICTED_FROM, Occupancy, THROTTLED_FROM},
};
use crate::writer::keys::SortedKeys;

/// After this long without a write, a star with this many changed keys gets a flush. A start then has little to replay.
const IDLE_AFTER: Duration = Duration::from_secs(1);
const IDLE_KEYS_MIN: usize = 1024;

/// A refused write gets its response within this time after the shortage.
const SHORTAGE_LASTS: Duration = Duration::from_secs(2);

/// The longest that a flush's end waits for a scan that an earlier flush has made start again.
const END_HELD_MAX: Duration = Duration::from_secs(5);

/// How a snapshot is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotKind {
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

impl ColdKeys {
    /// Returns whether a turn has any work to do on indexes.
    #[inline]
    pub(crate) fn needs_turn(&self, occupancy: Occupancy) -> bool {
        self.affects_requests() || self.in_flight.is_some() || !occupancy.has_few_keys()
    }

    /// Begins a turn, given the last one of the log. Returns whether to handle the end of the flush in flight, if that has come.
    pub(crate) fn begin_turn(&mut self, now: Time, last_turn: u64, occupancy: Occupancy) -> bool {
        if self.last_turn.0 != last_turn {
            self.last_turn = (last_turn, now);
        }
        self.last_shortage.take_if(|time| now.since(*time) > SHORTAGE_LASTS);
        self.has_many_keys = self.is_enabled && !occupancy.has_few_keys();
        // Its end outdates the scans in flight. With many stars, flushes can follow each other faster than a listing ends.
        let is_awaited = self.in_flight.is_some() && self.cache.has_repeated_scan();
        self.end_held_since = is_awaited.then(|| self.end_held_since.unwrap_or(now));
        let is_held = self.end_held_since.is_some_and(|since| now.since(since) < END_HELD_MAX);
        self.in_flight.is_some() && !is_held
    }

    /// Returns the star whose flush would free memory, or whose index is not needed. The journal must be able to take a snapshot.
    pub(crate) fn offer_flush(
        &mut self,
        now: Time,
        occupancy: Occupancy,
        keys: &SortedKeys,
        suspended: &BTreeSet<StarId>,
    ) -> Option<StarId> {
        self.offered = self.wanted_flush(now, occupancy, keys, suspended).or_else(|| self.next_extra_flush());
        self.is_out_of_memory &= self.offered.is_some();
        self.offered
    }

    /// Returns whether further changes should wait, because only flushes free their memory.
    pub(crate) fn awaits_flush(&self, occupancy: Occupancy) -> bool {
        !self.is_unused() && (occupancy.load() >= THROTTLED_FROM || self.changed_bytes() >= 2 * changed_bytes_max())
    }

    pub(crate) fn has_flush_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    fn changed_bytes(&self) -> u64 {
        self.stars.values().map(StarIndex::heap_bytes).sum()
    }

    pub(crate) fn needs_more_indexes(&self, occupancy: Occupancy) -> bool {
        self.is_enabled && (self.is_out_of_memory || occupancy.is_high())
    }

    fn wanted_flush(
        &self,
        now: Time,
        occupancy: Occupancy,
        keys: &SortedKeys,
        suspended: &BTreeSet<StarId>,
    ) -> Option<StarId> {
        // The server may refuse a star's snapshot for a while, so that star must not keep the others waiting.
        let is_candidate = |star: &StarId| self.offered != Some(*star);
        let unneeded = self.stars.keys().copied().filter(|star| !suspended.contains(star));
        if let Some(star) = unneeded.filter(is_candidate).find(|star| self.can_leave_index(*star, occupancy)) {
            return Some(star);
        }
        let may_begin = self.needs_more_indexes(occupancy);
        if !may_begin && self.is_unused() {
            return None;
        }
        let unwritten = |star: &StarId| match self.stars.get(star) {
            Some(index) => index.changed.len(),
            None if may_begin => keys[usize::from(star.0)].len(),
            None => 0,
        };
        let stars = || (0..self.star_count).map(StarId);
        let star = stars().filter(is_candidate).max_by_key(unwritten).filter(|star| unwritten(star) > 0)?;
        let total = stars().map(|star| unwritten(&star) as u64).sum::<u64>();
        let is_due = match occupancy.load() {
            _ if self.is_out_of_memory => true,
            THROTTLED_FROM.. => total >= occupancy.objects / 16,
            // Eviction keeps the load just below its mark.
            load if load + 4 >= EVICTED_FROM => total >= occupancy.objects / 2,
            _ => false,
        };
        let is_idle = now.since(self.last_turn.1) >= IDLE_AFTER;
        let most_changed = self.stars.iter().filter(|(star, _)| is_candidate(star));
        let most_changed = most_changed.max_by_key(|(_, index)| index.changed.len()).filter(|(_, index)| {
            self.changed_bytes() >= changed_bytes_max() || is_idle && index.changed.len() >= IDLE_KEYS_MIN
        });
        is_due.then_some(star).or(most_changed.map(|(star, _)| *star))
    }

    pub(crate) fn can_leave_index(&self, star: StarId, occupancy: Occupancy) -> bool {
        self.stars.get(&star).is_some_and(|index| index.cold.objects == 0) && self.fits_all_keys(occupancy)
    }

    /// Chooses how a star's next snapshot is written, and sets its changed keys apart. Returns the index that it continues.
    pub(crate) fn begin_snapshot(&mut self, star: StarId, needs_index: bool) -> (SnapshotKind, Option<Arc<IndexTree>>) {
        self.offered = None;
        if !needs_index && !self.stars.contains_key(&star) {
            return (SnapshotKind::File, None);
        }
        self.in_flight = Some(star);
        let index = self.stars.entry(star).or_default();
        if index.extra_flush == ExtraFlush::Due {
            index.extra_flush = ExtraFlush::InFlight;
        }
        index.flushing = Some((std::mem::take(&mut index.changed), std::mem::take(&mut index.changed_bytes)));
        (if index.tree.is_some() { SnapshotKind::Flush } else { SnapshotKind::FirstFlush }, index.tree.clone())
    }

    /// Returns the keys that a star's flush writes.
    pub(crate) fn keys_of_flush(&self, star: StarId) -> Option<&ChangedKeys> {
        self.stars.get(&star)?.flushing.as_ref().map(|(keys, _)| keys)
    }

    /// `tree` is the index that has the flush, unless that has failed. Returns the star if this is its first index.
    pub(crate) fn end_flush(&mut self, tree: Option<Arc<IndexTree>>) -> Option<StarId> {
        self.end_held_since = None;
        self.is_out_of_memory = false;
        let star = self.in_flight.take()?;
        let index = self.stars.get_mut(&star)?;
        let (written, _) = index.flushing.take()?;
        if index.extra_flush == ExtraFlush::InFlight {
            index.extra_flush = if tree.is_some() { ExtraFlush::Unneeded } else { ExtraFlush::Due };
        }
        match (tree, &index.tree) {
            (None, None) => drop(self.stars.remove(&star)),
            (None, Some(_)) => written.keys().for_each(|key| index.record_change(key, false)),
            (Some(tree), before) => {
                let is_first = before.is_none();
                self.generation += 1;
                index.generation = self.generation;
                index.removed.lock().retain(|key| index.changed.contains_key(key));
                tree.acknowledge_flushes();
                index.tree = Some(tree);
                self.loads_fail_since = None;
                self.hand.resume();
                return is_first.then_some(star);
            }
        }
        None
    }

    /// Adopts an index that a start has opened. All its objects are cold.
    pub(crate) fn restore(&mut self, tree: &Arc<IndexTree>, cold: Totals) {
        self.stars.insert(tree.star(), StarIndex { tree: Some(Arc::clone(tree)), cold, ..StarIndex::default() });
    }

    /// Ends the use of a star's index, and returns the totals of the objects that were only there.
    pub(crate) fn detach(&mut self, star: StarId) -> Totals {
        self.generation += 1;
        self.stars.remove(&star).unwrap_or_default().cold
    }
}
