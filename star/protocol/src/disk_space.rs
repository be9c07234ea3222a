//! Lets a replica catch up on deletes while its disk is nearly full, so that it regains space.
//!
//! A server leaves its stars (shards) when its disk is nearly full, and then misses the deletes that would free space. So it becomes a
//! learner at intervals. It compares its keys with a member's, removes what is outdated, and takes no new values until the disk has space.

use std::time::Duration;

use bytes::Bytes;
use star_core::{ServerId, protocol::Effects, replication::catch_up::Since, store::Store, time::Time};

use super::{
    context::Context,
    message::{ChangedObject, Changes, Message},
    replica::Replica,
};

/// A server without stars reports its full disk for this long, and then is a learner for as long.
const RETRY_INTERVAL: Duration = Duration::from_secs(20);

/// Whether a server whose disk has been nearly full for this long is due to be a learner.
pub(crate) fn is_retry_due(since: Time, now: Time) -> bool {
    (now.since(since).as_secs() / RETRY_INTERVAL.as_secs()) % 2 == 1
}

/// What a learner has left out for lack of disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Skipped {
    #[default]
    Nothing,
    /// Some values of the current pass over all keys. That pass must be repeated.
    InThisPass,
    /// Some values of the last pass. The next one waits for space, or for another view.
    InLastPass,
}

impl Replica {
    /// Whether this is a learner whose disk is nearly full.
    pub(crate) fn learns_without_space(&self, me: ServerId, store: &impl Store) -> bool {
        self.view.learners.contains(&me) && !store.has_disk_room()
    }

    /// Whether the next catch-up request waits for disk space, or for the next view. Even an empty reply adds a batch to the log.
    pub(crate) fn awaits_space(&self, me: ServerId, store: &impl Store) -> bool {
        (self.is_between_passes() || self.copy.catch_up.is_exact()) && self.learns_without_space(me, store)
    }

    /// Allows another pass, in a new view.
    pub(crate) fn end_wait_for_space(&mut self) {
        if self.copy.catch_up.since.is_none() {
            self.disk.skipped = Skipped::Nothing;
        }
    }

    fn is_between_passes(&self) -> bool {
        self.disk.skipped == Skipped::InLastPass && self.copy.catch_up.since.is_none()
    }

    /// Applies only the removals of a catch-up reply, if the disk has no space for its values. Returns the reply if all of it is to be
    /// applied.
    pub(crate) fn skip_values<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        mut changes: Changes,
        values: &Bytes,
    ) -> Option<Changes> {
        let lacks_space = self.learns_without_space(cx.me(), cx.store);
        if self.disk.skipped != Skipped::InThisPass && (!lacks_space || values.is_empty()) {
            return Some(changes);
        }
        // Only a pass over all keys may be incomplete, because it begins again after a crash.
        if !lacks_space || !matches!(self.copy.catch_up.since, Some(Since::Objects { .. })) {
            self.forget_order(cx);
            self.ask_for_changes(cx);
            return None;
        }
        for changed in &mut changes.objects {
            let local = cx.store.look_up(&changed.key).0;
            let same = changed.object.take().filter(|object| Some(object.version) == local);
            changed.object = same.map(|object| ChangedObject { value_bytes: 0, is_kept: true, ..object });
        }
        let next = changes.next.clone();
        self.take_part(cx, changes, &Bytes::new());
        cx.shared.copy_pace.took(cx.now, values.len(), cx.config.copy_bytes_per_second);
        if matches!(next, Since::Objects { .. }) {
            self.disk.skipped = Skipped::InThisPass;
            self.copy.catch_up.advance(next);
        } else {
            self.forget_order(cx);
            self.disk.skipped = Skipped::InLastPass;
        }
        None
    }
}
