//! Decides whether a bucket's [`Guard`] forbids a native write. `DESIGN/s3.md` explains why the origin can do that alone.

use star_types::{
    ErrorCode, Failure, FailureKind,
    ids::{Seq, StarId, Version},
    key::Key,
    message::ResponseBody,
    object::{Catalog, Guard},
    replication::dirty_keys::DirtyKeys,
};

use crate::message::WriteHead;

/// What a replica knows of its guards beyond the catalog, which has the committed ones.
#[derive(Debug, Default)]
pub(crate) struct GuardChanges {
    /// The last change of a guard that became ready. Its client may have a response before it is committed here.
    last: Seq,
}

impl GuardChanges {
    /// Records a write that has become ready. Every change of a guard uses the reserve.
    #[inline]
    pub(crate) fn record(&mut self, seq: Seq, head: &WriteHead) {
        if head.uses_reserve && Guard::is_key(head.key.as_str()) {
            self.last = seq;
        }
    }
}

/// The guards of one shard at one server.
#[derive(Clone, Copy)]
pub(crate) struct Guards<'a> {
    pub(crate) catalog: &'a Catalog,
    pub(crate) changes: &'a GuardChanges,
    pub(crate) committed: Seq,
    pub(crate) dirty: &'a DirtyKeys,
    pub(crate) star: StarId,
    pub(crate) stars: u16,
}

impl Guards<'_> {
    /// Returns `false` if the shard certainly has no guard.
    #[inline]
    pub(crate) fn may_exist(self) -> bool {
        self.catalog.has_guards() || self.changes.last > self.committed
    }

    /// Returns whether a guard exists; `None` while a change of it is uncommitted.
    pub(crate) fn settled(self, guard: Guard<'_>) -> Option<bool> {
        self.uncommitted(guard).is_none().then(|| self.catalog.is_referenced(guard.run()))
    }

    /// Returns the response to a native write of `key`, if a guard forbids that. While `is_upgrading`, any guard may be missing.
    #[inline(never)]
    pub(crate) fn refuse(self, key: &Key, is_upgrading: bool) -> Option<ResponseBody> {
        let guard = Guard::of(key.as_str())?;
        if is_upgrading {
            let text = "after an upgrade, the servers must first read the rules of the S3 buckets, which needs all shards. Try again";
            return Some(ResponseBody::error(ErrorCode::NotServing, text));
        }
        let exists = self.uncommitted(guard).unwrap_or_else(|| self.catalog.is_referenced(guard.run()));
        exists.then(|| refusal(guard.bucket))
    }

    /// Returns whether a guard exists after its last uncommitted change, if there is one.
    fn uncommitted(self, guard: Guard<'_>) -> Option<bool> {
        if self.changes.last <= self.committed {
            return None;
        }
        self.dirty.get(&guard.key(self.star, self.stars)).map(|dirty| dirty.version != Version(0))
    }
}

#[cold]
fn refusal(bucket: &str) -> ResponseBody {
    let text = format!(
        "the bucket {bucket} has versioning, object lock, a quota or lifecycle rules, which a native write or delete would skip. \
         Use an S3 client. With an admin key or the key folder, `star put`, `delete`, `cp` and `sync` work too"
    );
    ResponseBody::Error(Failure::new(ErrorCode::Forbidden, text).with_kind(FailureKind::BucketHasRules))
}
