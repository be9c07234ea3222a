//! Expiry. An object expires when its star's leader deletes it, which is a write like any other. So clocks decide only when that
//! happens, and every history stays linearizable.

use star_core::{
    key::Key,
    message::Condition,
    object::Trailer,
    store::{Availability, prelude::*},
};

use super::{ObjectBug, trailer_of};
use crate::{
    cold_keys::fetch_key,
    context::{Context, Io},
    message::{Operation, WriteId},
    replica::Replica,
};

/// The most objects of a star that expire in the background in one tick.
const DELETES_PER_TICK: usize = 256;

/// What the leader has done about a key's deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiration {
    /// The key has no object that is due.
    NotDue,
    /// The delete is stamped. [`Replica::advance`] is due.
    Stamped,
    /// The object may be due, but cannot be deleted yet. A read must not return it, and is tried again.
    Postponed,
}

impl Replica {
    /// Returns whether the object that a key has after all stamped writes is due at `now_ms`.
    fn is_due(&self, cx: &Context<'_, impl Io>, key: &Key, now_ms: u64) -> bool {
        let trailer = match self.latest_write(key) {
            Some(_) if cx.config.has_bug(ObjectBug::UncommittedDeadlineIgnored) => None,
            Some(write) => trailer_of(cx.store, write),
            None if cx.store.catalog(self.star).has_deadlines() => cx.store.header_of(key).and_then(|one| one.trailer),
            None => None,
        };
        trailer.and_then(Trailer::expires_ms).is_some_and(|deadline| deadline <= now_ms)
    }

    /// Returns whether an object is due by this server's clock or the cluster's, so that a read must ask the leader.
    pub(crate) fn seems_due(&self, cx: &Context<'_, impl Io>, key: &Key) -> bool {
        let clock = &cx.shared.wall_clock;
        self.is_due(cx, key, u64::MAX)
            && self.is_due(cx, key, clock.own_ms(cx.now).max(clock.time(cx.now, cx.config).now_ms))
            && !cx.config.has_bug(ObjectBug::DueObjectServed)
    }

    /// At the leader: stamps the delete of an object if it is due.
    pub(crate) fn expire_if_due(&mut self, cx: &mut Context<'_, impl Io>, key: &Key) -> Expiration {
        // Most objects have no deadline, and need no comparison of clocks.
        if !self.is_due(cx, key, u64::MAX) {
            return Expiration::NotDue;
        }
        let time = cx.shared.wall_clock.time(cx.now, cx.config);
        let is_due = self.is_due(cx, key, time.reached_ms);
        let may_be_due =
            || cx.shared.wall_clock.expects_reports(cx.now, cx.config) && self.is_due(cx, key, time.now_ms);
        if !is_due && !may_be_due() {
            return Expiration::NotDue;
        }
        // A view change may give the version of an uncommitted write to another object, so a delete must not name it.
        if is_due && self.can_delete(cx) && !self.dirty.contains_key(key) {
            self.expire(cx, key.clone());
            return Expiration::Stamped;
        }
        if cx.config.has_bug(ObjectBug::ReadNotPostponed) { Expiration::NotDue } else { Expiration::Postponed }
    }

    /// At the leader: expires the object of a write that is about to be stamped, if the write's outcome depends on it.
    #[cold]
    pub(crate) fn expire_before(&mut self, cx: &mut Context<'_, impl Io>, id: WriteId) {
        let Some(write) = self.buffer.get(&id).filter(|write| write.seq.is_none()) else { return };
        let is_internal_delete = write.is_own && write.asker.is_none() && write.place.is_none();
        let depends = write.head.condition != Condition::Always || write.head.operation == Operation::Delete;
        if depends && !is_internal_delete && !cx.config.has_bug(ObjectBug::ConditionSeesDueObject) {
            let key = write.head.key.clone();
            self.expire_if_due(cx, &key);
        }
    }

    /// At the leader: stamps the deletes of the objects that have been due longest.
    pub(super) fn expire_due(&mut self, cx: &mut Context<'_, impl Io>) {
        let catalog = cx.store.catalog(self.star);
        if !catalog.has_deadlines() || cx.config.has_bug(ObjectBug::ExpiredOnlyByReads) {
            return;
        }
        let due = catalog
            .due(cx.shared.wall_clock.time(cx.now, cx.config).reached_ms)
            .filter(|key| !self.dirty.contains_key(key));
        for key in due.take(DELETES_PER_TICK).cloned().collect::<Vec<_>>() {
            if self.can_delete(cx) && fetch_key(cx.store, &key, true) == Availability::Ready {
                self.expire(cx, key);
            }
        }
    }

    fn expire(&mut self, cx: &mut Context<'_, impl Io>, key: Key) {
        let Some(version) = cx.store.look_up(&key).0 else { return };
        let is_unconditional = cx.config.has_bug(ObjectBug::ExpiryUnconditional);
        self.delete_internally(
            cx,
            key,
            if is_unconditional { Condition::Always } else { Condition::IfVersion(version) },
        );
    }
}
