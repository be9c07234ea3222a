//! Lets a replica catch up on deletes while its disk is nearly full, so that it regains space.
//!
//! A server leaves its stars (shards) when its disk is nearly full, and then misses the deletes that would free space. So it becomes a
//! learner at intervals. It compares its keys with a member's, removes what is outdated, and takes no new values until the disk has space.

use std::time::Duration;

use star_core::{
    replication::catch_up::Since,
    store::{Modified, Store},
    time::Time,
};

use super::{Decision, Learner, Part, Step};
use crate::{
    context::Facts,
    message::{ChangedObject, Changes, Content},
};

/// A server without stars reports its full disk for this long, and then is a learner for as long.
const RETRY_INTERVAL: Duration = Duration::from_secs(20);

/// Whether a server whose disk has been nearly full for this long is due to be a learner.
pub(crate) fn is_retry_due(since: Time, now: Time) -> bool {
    (now.since(since).as_secs() / RETRY_INTERVAL.as_secs()) % 2 == 1
}

/// What a learner has left out for lack of disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Skipped {
    #[default]
    Nothing,
    /// Some values of the current pass over all keys. That pass must be repeated.
    InThisPass,
    /// Some values of the last pass. The next one waits for space, or for another view.
    InLastPass,
}

/// Whether this is a learner whose disk is nearly full.
pub(crate) fn learns_without_space(facts: &Facts<'_, impl Store>) -> bool {
    facts.is_learner() && !facts.store.has_disk_room()
}

impl Learner {
    /// Whether the next request waits for disk space, or for the next view. Even an empty reply adds a batch to the log.
    pub(super) fn awaits_space(&self, facts: &Facts<'_, impl Store>) -> bool {
        let is_between_passes = self.skipped == Skipped::InLastPass && self.catch_up.since.is_none();
        (is_between_passes || self.is_exact()) && learns_without_space(facts)
    }

    /// Decides to apply a part and take its step. If the disk has no space for the values, only the removals are applied.
    pub(super) fn apply_or_skip(
        &self,
        facts: &Facts<'_, impl Store>,
        mut part: Box<Part>,
        step: impl FnOnce(&Changes) -> Step,
    ) -> Decision {
        let lacks_space = learns_without_space(facts);
        // A damaged plain value has no bytes in the part, but its entry takes space too.
        let is_damaged = |object: ChangedObject| matches!(object.content, Content::Damaged { .. });
        let needs_space =
            || !part.values.is_empty() || part.changes.objects.iter().filter_map(|one| one.object).any(is_damaged);
        if self.skipped != Skipped::InThisPass && (!lacks_space || !needs_space()) {
            let step = step(&part.changes);
            return Decision::Apply(Some(part), step);
        }
        // Only a pass over all keys may be incomplete, because it begins again after a crash.
        if !lacks_space || !self.is_scanning() {
            return Decision::Restart;
        }
        // An outdated object may be the second copy of its key's last acknowledged write.
        let keeps_outdated = facts.shared.cluster.as_ref().is_some_and(|cluster| cluster.lacks_copies(facts.view));
        for changed in &mut part.changes.objects {
            let both = changed.object.take().zip(facts.store.look_up(&changed.key).0);
            changed.object =
                both.filter(|(object, local)| object.version == *local || keeps_outdated).map(|(object, version)| {
                    ChangedObject { version, modified: Modified::NONE, content: Content::Kept, ..object }
                });
        }
        let skipped_bytes = std::mem::take(&mut part.values).len();
        Decision::ApplyRemovals(part, skipped_bytes)
    }

    /// Advances after the removals of a part. Returns false at the end of the pass, where the replica must forget its order.
    pub(crate) fn continue_pass(&mut self, next: Since) -> bool {
        let continues = matches!(next, Since::Objects { .. });
        if continues {
            self.skipped = Skipped::InThisPass;
            self.catch_up.advance(next);
        }
        continues
    }

    /// Makes the next pass wait for disk space, or for another view.
    pub(crate) fn end_pass(&mut self) {
        self.skipped = Skipped::InLastPass;
    }
}
