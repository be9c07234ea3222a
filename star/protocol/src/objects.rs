//! Objects with attributes, expiry times or chunks. They are ordinary values for replication; these modules add the rules that
//! `DESIGN/objects.md` explains.

mod assembly;
mod bug;
mod chunks;
mod early_collection;
mod expiry;
mod guards;
mod requests;
mod wall_clock;
mod write_time;

use bytes::Bytes;
use star_core::{
    ids::RequestId,
    key::Key,
    message::{Condition, ResponseBody},
    object::Trailer,
    replication::requests::{NewWrite, Operation},
    store::{Modified, Store, StoredEncoding, prelude::*},
};

pub use self::bug::ObjectBug;
use self::guards::Guards;
pub(crate) use self::{
    assembly::Assembly,
    chunks::Collector,
    expiry::Expiration,
    guards::GuardChanges,
    requests::{Arrived, ObjectRequests, Step},
    wall_clock::WallClock,
    write_time::WriteClock,
};
use crate::{
    context::{Context, Io},
    replica::{Buffered, Replica},
    space::Allowance,
};

/// The leader starts no delete of its own while this many of the star's writes are uncommitted, so that clients' writes come first.
const UNCOMMITTED_MAX: u64 = 4096;

/// Returns the trailer of an uncommitted write.
pub(crate) fn trailer_of<'s>(store: &'s impl Store, write: &Buffered) -> Option<Trailer<'s>> {
    let is_extended = write.head.operation == Operation::Set(StoredEncoding::Extended) && write.is_complete();
    Trailer::split(store.placed(write.place.filter(|_| is_extended)?)).map(|(_, trailer)| trailer)
}

impl Replica {
    #[inline]
    fn guards<'a>(&'a self, store: &'a impl Store, stars: u16) -> Guards<'a> {
        let Self { guard_changes: changes, dirty, .. } = self;
        Guards {
            catalog: store.catalog(self.star),
            changes,
            committed: self.order.committed(),
            dirty,
            star: self.star,
            stars,
        }
    }

    /// Returns the response to a native write that its bucket's guard forbids. A restore applies the bucket's rules itself.
    #[inline]
    pub(crate) fn refuse_native(
        &self,
        cx: &Context<'_, impl Io>,
        key: &Key,
        condition: Condition,
    ) -> Option<ResponseBody> {
        let guards = self.guards(cx.store, cx.config.stars);
        let is_upgrading = cx.shared.cluster.as_ref().is_some_and(|cluster| cluster.lacks_guards);
        if !(guards.may_exist() || is_upgrading) || matches!(condition, Condition::Restore { .. }) {
            return None;
        }
        // The guards of a server that does not serve the shard may be outdated.
        guards.refuse(key, is_upgrading).map(|refusal| self.refuse_service(cx).unwrap_or(refusal))
    }

    /// Returns the last stamped write that changes a key, unless it is committed.
    fn latest_write(&self, key: &Key) -> Option<&Buffered> {
        self.buffer.get(&self.order.get(self.dirty.get(key)?.last)?.write)
    }

    /// Returns whether this server leads the star, and would stamp a write of its own at once.
    fn can_delete(&self, cx: &Context<'_, impl Io>) -> bool {
        self.installed
            && self.view.is_leader()
            && self.serves(cx.me())
            && cx.lease_valid()
            && !self.copy.write_limits.is_reached(self.order.last())
    }

    /// Starts a delete that no client has asked for. [`Self::advance`] is due.
    ///
    /// After a view change, any later leader may stamp it. So its safety must follow from its condition and the leader's checks.
    fn delete_internally(&mut self, cx: &mut Context<'_, impl Io>, key: Key, condition: Condition) {
        let operation = Operation::Delete;
        let request_id = RequestId::Unnamed;
        let value = Bytes::new();
        let write = NewWrite { key, operation, condition, request_id, value, is_admitted: true };
        self.originate(cx, None, write, None, Allowance::Ordinary, Modified::NONE);
    }

    /// Deletes expired objects and unreferenced chunks, and continues the reads that wait for chunks or for expiry.
    pub(crate) fn maintain_objects(&mut self, cx: &mut Context<'_, impl Io>) {
        self.continue_assemblies(cx);
        std::mem::take(&mut self.reads.postponed).into_iter().for_each(|read| self.read(cx, read));
        let was_refused = self.collector.record_shortages(cx.shared.counters.no_space);
        self.collector.review(cx.now, cx.store.catalog(self.star), cx.config.garbage_delay);
        self.check_unknown_readers(cx);
        let last = self.order.last();
        if self.can_delete(cx) && last.0 - self.order.committed().0 < UNCOMMITTED_MAX {
            self.expire_due(cx);
            self.collect_chunks(cx, was_refused);
        }
        if self.order.last() > last {
            self.advance(cx);
        }
    }
}
