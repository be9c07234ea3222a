//! Expiry. An object expires when its star's leader deletes it, which is a write like any other. So clocks decide only when that
//! happens, and every history stays linearizable.

use star_core::{key::Key, message::Condition, protocol::Effects, store::Store};

use super::ObjectBug;
use crate::{
    context::Context,
    message::{Message, Operation, WriteId},
    replica::Replica,
};

/// The most objects of a star that expire in the background in one tick.
const DELETES_PER_TICK: usize = 256;

fn is_due(store: &impl Store, key: &Key, now_ms: u64) -> bool {
    let deadline = store.header_of(key).and_then(|header| header.trailer?.expires_ms());
    deadline.is_some_and(|deadline| deadline <= now_ms)
}

impl Replica {
    /// Returns whether an object is due by this server's clock, so that a read must ask the leader.
    pub(crate) fn seems_due<S: Store, E: Effects<Message>>(&self, cx: &Context<'_, S, E>, key: &Key) -> bool {
        cx.store.catalog(self.star).has_deadlines()
            && is_due(cx.store, key, cx.shared.wall_clock.own_ms(cx.now))
            && !cx.config.has_bug(ObjectBug::DueObjectServed)
    }

    /// At the leader: stamps the delete of an object if it is due. Returns whether it did; [`Self::advance`] is then due.
    pub(crate) fn expire_if_due<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        key: &Key,
    ) -> bool {
        let expires = cx.store.catalog(self.star).has_deadlines()
            && self.can_delete(cx)
            && !self.dirty.contains_key(key)
            && self.expiry_time_ms(cx).is_some_and(|now_ms| is_due(cx.store, key, now_ms));
        if expires {
            self.expire(cx, key.clone());
        }
        expires
    }

    /// At the leader: expires the object of a write that is about to be stamped, if the write's outcome depends on it.
    #[cold]
    pub(crate) fn expire_before<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, id: WriteId) {
        let Some(write) = self.buffer.get(&id).filter(|write| write.seq.is_none()) else { return };
        let is_internal_delete = write.is_own && write.asker.is_none();
        let depends = write.head.condition != Condition::Always || write.head.operation == Operation::Delete;
        if depends && !is_internal_delete {
            let key = write.head.key.clone();
            self.expire_if_due(cx, &key);
        }
    }

    /// At the leader: stamps the deletes of the objects that have been due longest.
    pub(super) fn expire_due<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        let catalog = cx.store.catalog(self.star);
        let Some(now_ms) = catalog.has_deadlines().then(|| self.expiry_time_ms(cx)).flatten() else { return };
        let due = catalog.due(now_ms).filter(|key| !self.dirty.contains_key(*key));
        for key in due.take(DELETES_PER_TICK).cloned().collect::<Vec<_>>() {
            if self.can_delete(cx) {
                self.expire(cx, key);
            }
        }
    }

    fn expire<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, key: Key) {
        let Some(version) = cx.store.look_up(&key).0 else { return };
        let is_unconditional = cx.config.has_bug(ObjectBug::ExpiryUnconditional);
        self.delete_internally(
            cx,
            key,
            if is_unconditional { Condition::Always } else { Condition::IfVersion(version) },
        );
    }
}
