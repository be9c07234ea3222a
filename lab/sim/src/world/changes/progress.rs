//! What one reader has received from one shard, and the checks of that.

use std::collections::BTreeMap;

use star_core::{
    ids::{Epoch, Seq, Version},
    key::Key,
    message::ShardPosition,
    object::is_internal,
};
use star_protocol::Applied;

use super::order::Order;

#[derive(Default)]
pub(super) struct Progress {
    /// The reader needs no change up to here, because it has started or acknowledged there.
    released: (Epoch, Seq),
    /// The last change of each key since the last gap. `None` stands for a delete.
    replay: BTreeMap<Key, Option<Version>>,
    /// Up to where `replay` has the changes.
    replayed: Seq,
    /// Whether `replay` has every key, because there was no gap.
    pub(super) is_whole: bool,
}

pub(super) fn covers(prefix: &str, key: &Key) -> bool {
    key.as_str().starts_with(prefix) && !is_internal(key.as_str())
}

impl Progress {
    /// Starts with the keys as a listing would show them at this position.
    pub(super) fn starting_at(order: &Order, prefix: &str, start: ShardPosition) -> Self {
        let is_whole = start.seq == Seq(0) || order.start(start.history) == Some(Seq(0));
        let mut progress = Self { released: (start.history, start.seq), is_whole, ..Self::default() };
        progress.apply(order.changes(prefix, Seq(0), start));
        progress
    }

    pub(super) fn release(&mut self, position: ShardPosition) {
        self.released = self.released.max((position.history, position.seq));
    }

    fn apply<'a>(&mut self, changes: impl Iterator<Item = &'a Applied>) {
        // A consumer that has restarted gets changes again.
        let before = self.replayed;
        for change in changes.filter(|change| change.seq > before) {
            self.replay
                .extend(change.effect.clone().map(|(key, version)| (key, (!change.is_delete).then_some(version))));
            self.replayed = change.seq;
        }
    }

    /// Checks the changes of a response that leads from one position to the next, and replays them.
    pub(super) fn advance(
        &mut self,
        order: &Order,
        prefix: &str,
        (from, next): (Option<ShardPosition>, ShardPosition),
        has_gap: bool,
        changes: &[Applied],
    ) -> Result<(), String> {
        let continued = from.filter(|from| from.history == next.history && from.seq <= next.seq);
        if from.is_some() && continued.is_none() && !has_gap {
            return Err(format!("no silent gap: {from:?} is continued with {next:?}"));
        }
        let after = continued.map_or(Seq(0), |from| from.seq);
        let start = order.start(next.history).unwrap_or(next.seq);
        let (earlier, later) = changes.split_at(changes.partition_point(|change| change.seq <= start));
        let expected: Vec<&Applied> = order.changes(prefix, after, next).collect();
        let (skipped, rest) = expected.split_at(expected.len().saturating_sub(later.len()));
        let is_ordered = changes.is_sorted_by(|first, second| first.seq < second.seq);
        let is_valid = |change: &Applied| change.seq > after && change.seq <= next.seq && order.has(change);
        if !is_ordered || !changes.iter().all(is_valid) {
            return Err(format!("only committed changes, once and in order: after {from:?} come {changes:?}"));
        }
        // A creation that was sent again may have replaced a lost feed.
        let is_recreated = from.is_none() && self.released.0 != next.history && order.excuses_gaps;
        let released = if self.released.0 == next.history { self.released.1 } else { Seq(0) };
        let is_excused = |change: &&Applied| earlier.is_empty() && (has_gap || is_recreated || change.seq <= released);
        if !rest.iter().copied().eq(later) || !skipped.iter().all(is_excused) {
            let lacking = expected.iter().rfind(|change| !changes.contains(change));
            return Err(format!("no silent gap: from {from:?} to {next:?}, the response lacks {lacking:?}"));
        }
        if has_gap || is_recreated {
            *self = Self { released: self.released, ..Self::default() };
        }
        if is_recreated {
            self.release(next);
        }
        // A recovery may have replaced the writes of earlier histories.
        self.apply(later.iter());
        Ok(())
    }

    /// Compares the replay with the shard's objects.
    pub(super) fn check_replay(&self, prefix: &str, objects: &BTreeMap<Key, Version>) -> Result<(), String> {
        let stored = objects.keys().filter(|key| self.is_whole && covers(prefix, key));
        for key in stored.chain(self.replay.keys()) {
            let (replayed, stored) = (self.replay.get(key).copied().flatten(), objects.get(key).copied());
            if replayed != stored {
                return Err(format!("a replay gives the store: key {key} is {replayed:?}, and stored as {stored:?}"));
            }
        }
        Ok(())
    }
}
