//! Brings deletes into the key indexes soon, so that compaction can free their space. Also carries out `star index compact`.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use star_core::{StarId, Time, storage::IndexCompactionStatus};

use super::{ColdKeys, StarIndex, eviction::Occupancy};
use crate::writer::keys::SortedKeys;

const REVIEW_INTERVAL: Duration = Duration::from_millis(100);

/// Fewer deletes in all stars together wait for the next ordinary flushes, unless the disk is low.
const DELETES_MIN: usize = 1024;

/// Deletes get their flushes once no further one has come for this long.
const QUIET_AFTER: Duration = Duration::from_secs(1);

/// While deletes continue, a round of flushes begins after a multiple of the last one's duration, within these bounds.
const ROUND_FACTOR: u32 = 5;
const ROUND_INTERVAL_MIN: Duration = Duration::from_secs(5);
const ROUND_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Whether a star needs a flush for its deletes, or for a requested compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ExtraFlush {
    #[default]
    Unneeded,
    Due,
    InFlight,
}

#[derive(Debug, Default)]
pub(super) struct Reclaim {
    accepted: u64,
    finished: u64,
    next_review: Time,
    /// The count of removed objects, and when that was first seen.
    removals: (u64, Time),
    /// Since when enough deletes have been waiting.
    waiting_since: Option<Time>,
    /// When the last round of flushes began, and how long it has taken.
    round_begun: Time,
    round_duration: Duration,
}

impl ColdKeys {
    pub(crate) fn is_review_due(&self, now: Time) -> bool {
        now >= self.reclaim.next_review
    }

    pub(crate) fn review_reclaim(&mut self, now: Time, is_disk_low: bool) {
        self.reclaim.next_review = now + REVIEW_INTERVAL;
        self.review_request();
        self.review_deletes(now, is_disk_low);
    }

    /// Takes each star through a flush, and then through a full compaction.
    fn review_request(&mut self) {
        let reclaim = &mut self.reclaim;
        let requested = self.compaction_request.load(Relaxed);
        let is_new = std::mem::replace(&mut reclaim.accepted, requested) != requested;
        let mut is_finished = true;
        for index in self.stars.values_mut() {
            if index.changed.is_empty() && index.flushing.is_none() {
                index.extra_flush = ExtraFlush::Unneeded;
            } else if is_new {
                index.extra_flush = ExtraFlush::Due;
            }
            let tree = index.tree.as_ref().filter(|tree| tree.damaged_since().is_none());
            if let Some(tree) = tree.filter(|_| reclaim.finished != requested) {
                index.flushed_for =
                    if index.extra_flush == ExtraFlush::Unneeded { requested } else { index.flushed_for };
                is_finished &= index.flushed_for == requested && tree.request_compaction(requested);
            }
        }
        if is_finished {
            reclaim.finished = requested;
        }
    }

    fn review_deletes(&mut self, now: Time, is_disk_low: bool) {
        let deletes_min = if is_disk_low { 1 } else { DELETES_MIN };
        let reclaim = &mut self.reclaim;
        if reclaim.removals.0 != self.cache.removals {
            reclaim.removals = (self.cache.removals, now);
        }
        if self.stars.values().any(|index| index.extra_flush != ExtraFlush::Unneeded) {
            reclaim.round_duration = now.since(reclaim.round_begun);
        }
        // A damaged tree is not compacted, and takes only a limited number of further flushes.
        let is_damaged = |index: &StarIndex| index.tree.as_ref().is_some_and(|tree| tree.damaged_since().is_some());
        let is_waiting = |index: &StarIndex| {
            index.extra_flush == ExtraFlush::Unneeded && !index.changed.is_empty() && !is_damaged(index)
        };
        let waiting = self.stars.values().filter(|index| is_waiting(index));
        if waiting.map(StarIndex::pending_deletes).sum::<usize>() < deletes_min {
            reclaim.waiting_since = None;
            return;
        }
        let interval = (reclaim.round_duration * ROUND_FACTOR).clamp(ROUND_INTERVAL_MIN, ROUND_INTERVAL_MAX);
        let has_waited = now.since(*reclaim.waiting_since.get_or_insert(now)) >= interval;
        if has_waited || now.since(reclaim.removals.1) >= QUIET_AFTER {
            reclaim.waiting_since = None;
            reclaim.round_begun = now;
            for index in self.stars.values_mut().filter(|index| is_waiting(index) && index.pending_deletes() > 0) {
                index.extra_flush = ExtraFlush::Due;
            }
        }
    }

    /// Returns the next star whose flush is due. The server may refuse the one that was offered last, so that one is passed over.
    pub(super) fn next_extra_flush(&self) -> Option<StarId> {
        let mut due =
            self.stars.iter().filter(|(_, index)| index.extra_flush == ExtraFlush::Due).map(|(star, _)| *star);
        due.find(|star| Some(*star) > self.offered)
    }

    /// Estimates the disk space of a star's next or current flush. `None` if its snapshot has all of its objects.
    ///
    /// `all_bytes` is for all resident objects, and `value_bytes` for the values that are not on disk yet. Deletes need neither.
    pub(crate) fn flush_space(
        &self,
        star: StarId,
        occupancy: Occupancy,
        keys: &SortedKeys,
        all_bytes: u64,
        value_bytes: u64,
    ) -> Option<u64> {
        let index =
            self.stars.get(&star).filter(|index| index.tree.is_some() && !self.can_leave_index(star, occupancy))?;
        let changed = index.changed.len() + index.flushing.as_ref().map_or(0, |(keys, _)| keys.len());
        let resident = keys[usize::from(star.0)].len().max(1);
        let written = changed.saturating_sub(index.pending_deletes()).min(resident) as u64;
        let object_bytes = if written == 0 { 0 } else { all_bytes / resident as u64 * written + value_bytes };
        Some(index.heap_bytes() + object_bytes)
    }

    pub(super) fn compaction_status(&self, lacks_space: impl Fn(StarId) -> bool) -> IndexCompactionStatus {
        let mut status = IndexCompactionStatus::default();
        self.trees().for_each(|tree| tree.report_compaction(&mut status));
        status.pending_deletes = self.stars.values().map(|index| index.pending_deletes() as u64).sum();
        status.accepted_request = self.reclaim.accepted;
        status.finished_request = self.reclaim.finished;
        let mut due = self.stars.iter().filter(|(_, index)| index.extra_flush == ExtraFlush::Due);
        if status.error.is_empty() && due.any(|(star, _)| lacks_space(*star)) {
            status.error = "the journal's disk is too full for a checkpoint. Free some space on it".into();
        }
        status
    }
}
