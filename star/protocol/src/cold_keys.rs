//! Waits for keys that are only in the store's key index on disk, so that the server's thread need not. `DESIGN/key_index.md` lists the waits.
//!
//! An index that is unreadable at a key says nothing about that key. A member with such an index leaves the star, and copies it again.
//!
//! [`KeyWaits`] decides for writes. This file passes facts to it, and carries out its decisions.

mod bug;
mod waits;

use star_core::{
    Failure, FailureKind,
    collections::Set,
    error::ErrorCode,
    ids::StarId,
    key::Key,
    message::ResponseBody,
    store::{Availability, KeyScan, Store},
    time::Time,
};

pub use self::bug::IndexBug;
pub(crate) use self::waits::KeyWaits;
use self::waits::fetch_next_keys;
use crate::{
    context::{Context, Io},
    message::{Outcome, Stamp, WriteId},
    replica::Replica,
};

/// A value of this size fits into any store after a flush of its key index.
const SMALL_VALUE_BYTES: usize = 64 << 10;

/// Starts to read a key from the store's index, if that is necessary.
#[inline]
pub(crate) fn fetch_key(store: &impl Store, key: &Key, by_client: bool) -> Availability {
    store.key_index().map_or(Availability::Ready, |index| index.fetch_key(key, by_client))
}

/// Starts to read the keys of a scan from the store's index, if that is necessary.
#[inline]
pub(crate) fn fetch_scan(store: &impl Store, scan: impl FnOnce() -> KeyScan) -> Availability {
    store.key_index().map_or(Availability::Ready, |index| index.fetch_scan(&scan()))
}

pub(crate) fn has_cold_keys(store: &impl Store, star: StarId) -> bool {
    store.key_index().is_some_and(|index| index.has_cold_keys(star))
}

/// Returns when this server has found a star's index to be damaged.
pub(crate) fn index_damaged_since(store: &impl Store, star: StarId) -> Option<Time> {
    store.key_index()?.damaged_since(star)
}

/// Returns the response to a write that lacks memory, if a flush of the key index will free enough. Clients retry it.
pub(crate) fn retry_after_flush(store: &impl Store, value_bytes: usize) -> Option<ResponseBody> {
    store.key_index()?.will_have_space(value_bytes).then(flush_pending)
}

/// Like [`retry_after_flush`], if any replica may lack the memory. Its store may be much smaller than this one.
pub(crate) fn retry_after_any_flush(store: &impl Store, value_bytes: usize) -> Option<ResponseBody> {
    let is_enabled = || store.storage().is_some_and(|storage| storage.key_index.is_enabled);
    retry_after_flush(store, value_bytes)
        .or_else(|| (value_bytes <= SMALL_VALUE_BYTES && is_enabled()).then(flush_pending))
}

fn flush_pending() -> ResponseBody {
    let text = "the write was not applied: the memory of a replica is full until it has written more keys to its index. Try again";
    ResponseBody::error(ErrorCode::Overloaded, text)
}

/// Returns the worse of two results.
pub(crate) fn worse(one: Availability, other: Availability) -> Availability {
    if one == Availability::Ready || other == Availability::Damaged { other } else { one }
}

impl Replica {
    /// Returns the response to a request that needs an unreadable part of the index.
    pub(crate) fn index_damage_error(&self, cx: &Context<'_, impl Io>) -> ResponseBody {
        let what = format!("the key index of star {} is damaged on the disk of {}", self.star, cx.config.name);
        if self.view.peers().is_empty() {
            let advice = "Its other keys are served. `star status` names the next command";
            let text = format!("{what}, and no other server serves that star. {advice}");
            ResponseBody::Error(Failure::new(ErrorCode::Damaged, text).with_kind(FailureKind::IndexDamaged))
        } else {
            ResponseBody::error(ErrorCode::NotServing, format!("{what}. Try another server"))
        }
    }

    /// Returns whether the leader has in memory all keys that decide a write. If not, the write waits, or is refused.
    #[inline]
    pub(crate) fn has_keys_for(&mut self, cx: &mut Context<'_, impl Io>, id: WriteId) -> bool {
        cx.store.key_index().is_none() || cx.config.has_bug(IndexBug::StampWithoutKey) || self.fetch_keys_for(cx, id)
    }

    #[inline(never)]
    fn fetch_keys_for(&mut self, cx: &mut Context<'_, impl Io>, id: WriteId) -> bool {
        let Some(write) = self.buffer.get(&id).filter(|write| write.seq.is_none()) else { return false };
        let keys = self.key_waits.fetch(
            &cx.facts(self.star, &self.view, self.order.committed()),
            write,
            self.view.peers().is_empty(),
        );
        if keys == Availability::Damaged {
            self.refuse_unreadable_write(cx, id);
        }
        keys == Availability::Ready
    }

    /// Ends a write whose version the leader cannot know. Its stamp is a refusal, which no replica remembers.
    fn refuse_unreadable_write(&mut self, cx: &mut Context<'_, impl Io>, id: WriteId) {
        let Some(write) = self.buffer.get_mut(&id) else { return };
        let stamp = self.sessions.judge(&write.head, || self.order.last().next(), None).refusal(id);
        if let Some(asker) = write.asker.take_if(|_| stamp.outcome == Outcome::NoSpace) {
            cx.answer(asker, &self.index_damage_error(cx), &[]);
        }
        self.add_stamp(stamp);
        self.advance_ready(cx, None);
    }

    /// Returns whether a member must wait for the key of the next write that gets ready. A write may replace an unreadable object.
    #[inline]
    pub(crate) fn awaits_key(&self, cx: &Context<'_, impl Io>, stamp: &Stamp) -> bool {
        cx.store.key_index().is_some()
            && !self.view.is_leader()
            && self.is_held(stamp)
            && fetch_next_keys(cx.store, &self.order, &self.buffer)
    }

    /// Continues the writes that wait for keys.
    pub(crate) fn continue_writes(&mut self, cx: &mut Context<'_, impl Io>, fetched: &Set<Key>) {
        let waiting = self.key_waits.take_fetched(&self.buffer, fetched);
        // A new leader stamps all writes when it installs its view.
        if self.installed && self.view.is_leader() {
            waiting.into_iter().for_each(|id| self.stamp(cx, id));
        }
        self.advance(cx);
    }

    /// With a damaged index, starts a learner's copy again, or ends the writes that have waited for another leader in vain.
    pub(crate) fn handle_index_damage(&mut self, cx: &mut Context<'_, impl Io>) {
        if index_damaged_since(cx.store, self.star).is_none() {
            return;
        }
        let has_source = self.view.learners.contains(&cx.me()) && self.view.serving().next().is_some();
        if has_source && !cx.config.has_bug(IndexBug::DamagedCopyKept) {
            // The source may fail, so the star's files stay until the new copy is complete.
            if cx.config.is_durable {
                self.detach(cx);
            }
            self.begin_anew(cx);
        } else if !self.key_waits.is_empty() {
            self.continue_writes(cx, &Set::default());
        }
    }
}
