//! Backpressure for catch-up: a learner limits how far the leader may order writes, so that they cannot outrun it.
//!
//! The leader holds a write beyond the limit without a stamp, as if it had arrived later. So safety does not depend on limits. A limit
//! expires unless the learner renews it, which it does only when it makes progress. A backup's short pause is such a limit too.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use star_types::{Seq, ServerId, Time, View, collections::Set, message::PauseAction};

use crate::{
    NodeConfig, WriteId,
    changes::{ChangeLog, Retention},
};

/// The least number of recent changes that members retain while a server joins, in full parts.
pub(super) const RETAINED_PARTS: usize = 64;

/// The least memory that those changes may take, whatever the member's budget.
const RETAINED_BYTES: usize = 4 << 20;

/// Returns how many recent changes to retain in a view.
#[inline]
pub(crate) fn changes_retained(config: &NodeConfig, view: &View, has_readers: bool) -> Retention {
    let readers_bytes = if has_readers { config.change_log_bytes } else { 0 };
    let (count, bytes) = (config.sessions_max, config.recent_bytes_max);
    if view.learners.is_empty() && view.joining.is_empty() {
        return Retention { count, bytes, readers_bytes };
    }
    Retention {
        count: count.max(config.part_entries.saturating_mul(RETAINED_PARTS)),
        bytes: bytes.max(RETAINED_BYTES),
        readers_bytes,
    }
}

/// Returns how many writes may get ahead of a learner that has caught up. The other retained changes are a margin for a new leader, and
/// for a source that is behind.
fn window(config: &NodeConfig, recent: &ChangeLog) -> usize {
    config.part_entries.saturating_mul(RETAINED_PARTS).min(recent.fitting(RETAINED_BYTES)) / 2
}

/// The bounds of a limit's lifetime, which is twice the longest time that the learner has needed for a part.
const LIFETIME_MIN: Duration = Duration::from_millis(500);
const LIFETIME_MAX: Duration = Duration::from_secs(4);

/// The next tick ends a pause, so a write waits for less than 100 ms.
const PAUSE: Duration = Duration::from_millis(70);

/// The writes that a learner permits.
#[derive(Debug, Default)]
pub(super) struct WriteBudget {
    /// Twice the last seq that is permitted, so that a single fetched write counts too. `None` unless the learner is behind.
    doubled_limit: Option<u64>,
}

impl WriteBudget {
    /// Records that the learner has fetched a full part with this many writes, and is still behind `committed`.
    pub(crate) fn add(&mut self, fetched: u64, committed: Seq) {
        // Writes that were stamped before the limit arrived are not charged, or clients would wait until all of them are fetched.
        self.doubled_limit = Some(self.doubled_limit.unwrap_or(0).max(2 * committed.0) + fetched);
    }

    /// Returns the last seq that the leader may assign. A learner that is behind permits one write for every two that it fetches.
    pub(crate) fn limit(&self, config: &NodeConfig, recent: &ChangeLog, position: Seq) -> Seq {
        match self.doubled_limit {
            Some(doubled) => Seq(doubled / 2),
            None => Seq(position.0.saturating_add(window(config, recent) as u64)),
        }
    }
}

/// The learners' limits at the leader, and the writes that wait for them.
#[derive(Debug, Default)]
pub(crate) struct WriteLimits {
    by_learner: BTreeMap<ServerId, Limit>,
    /// When the present pause ends, and when the next may begin.
    paused_until: Time,
    next_pause: Time,
    /// The lowest limit that has not expired.
    lowest: Option<Seq>,
    /// The waiting writes, in order of arrival. `[limits] buffer_bytes_max` at their origins bounds them.
    waiting: VecDeque<WriteId>,
    /// The same ids as `waiting`. Origins retransmit writes that wait.
    waiting_ids: Set<WriteId>,
}

#[derive(Debug)]
struct Limit {
    last: Seq,
    received_at: Time,
    lifetime: Duration,
}

impl WriteLimits {
    /// Whether the leader must not assign a seq after `last`.
    #[inline]
    pub(crate) fn is_reached(&self, last: Seq) -> bool {
        self.lowest.is_some_and(|limit| last >= limit)
    }

    /// Queues a write. Returns false if it is already queued.
    #[cold]
    pub(crate) fn delay(&mut self, id: WriteId) -> bool {
        let is_new = self.waiting_ids.insert(id);
        self.waiting.extend(is_new.then_some(id));
        is_new
    }

    /// Keeps the limits of servers that are still learners. The takeover decides which writes are stamped next.
    pub(crate) fn on_view(&mut self, view: &View, now: Time) {
        self.by_learner.retain(|learner, _| view.learners.contains(learner));
        (self.waiting, self.waiting_ids) = Default::default();
        self.update(now);
    }

    /// Records a learner's limit. It counts from the next [`Self::update`].
    pub(crate) fn set(&mut self, learner: ServerId, last: Seq, now: Time) {
        let limit = self.by_learner.entry(learner).or_insert(Limit { last, received_at: now, lifetime: LIFETIME_MIN });
        let interval = now.since(limit.received_at);
        // A longer interval was a stall, not a slow part.
        if interval <= LIFETIME_MAX {
            limit.lifetime = (2 * interval).clamp(limit.lifetime, LIFETIME_MAX);
        }
        limit.last = last;
        limit.received_at = now;
    }

    /// Begins or ends a pause. That counts from the next [`Self::update`].
    pub(crate) fn pause(&mut self, action: PauseAction, now: Time) {
        match action {
            PauseAction::Begin if now >= self.next_pause => {
                self.paused_until = now + PAUSE;
                self.next_pause = now + PauseAction::INTERVAL;
            }
            PauseAction::End => self.paused_until = now,
            PauseAction::Begin | PauseAction::Keep => {}
        }
    }

    /// Finds the lowest limit that has not expired.
    pub(crate) fn update(&mut self, now: Time) {
        let valid = self.by_learner.values().filter(|limit| now.since(limit.received_at) < limit.lifetime);
        self.lowest = valid.map(|limit| limit.last).chain((now < self.paused_until).then_some(Seq(0))).min();
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Dequeues the next write, if it may follow `last`.
    pub(crate) fn release(&mut self, last: Seq) -> Option<WriteId> {
        let is_reached = self.is_reached(last);
        let id = self.waiting.pop_front_if(|_| !is_reached)?;
        self.waiting_ids.remove(&id);
        Some(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_outlasts_slow_parts_but_not_a_stall() {
        let at = |ms: u64| Time(ms * 1_000_000);
        let mut limits = WriteLimits::default();
        // When the limit is renewed, and when it then expires.
        for (renewed, expires) in
            [(0, 500), (10, 510), (6_010, 6_510), (7_010, 9_010), (7_020, 9_020), (10_020, 14_020)]
        {
            limits.set(ServerId(2), Seq(7), at(renewed));
            limits.update(at(expires - 1));
            assert!(limits.is_reached(Seq(7)) && !limits.is_reached(Seq(6)), "{renewed}");
            limits.update(at(expires));
            assert!(!limits.is_reached(Seq(7)), "{renewed}");
        }
    }
}
