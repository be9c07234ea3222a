//! Waits for keys that are only in the store's key index on disk, so that the server's thread need not. `DESIGN/key_index.md` lists the waits.
//!
//! An index that is unreadable at a key says nothing about that key. A member with such an index leaves the star, and copies it again.

mod bug;

use std::collections::BTreeMap;

use star_core::{
    collections::Set,
    error::ErrorCode,
    ids::StarId,
    key::Key,
    message::ResponseBody,
    object::{ChunkRanges, is_internal},
    protocol::Effects,
    store::{Availability, KeyScan, Store},
    time::Time,
};

pub use self::bug::IndexBug;
use crate::{
    context::Context,
    message::{Message, Outcome, Stamp, WriteId},
    objects::trailer_of,
    replica::Replica,
    sessions::Standing,
    space::LEAVE_TIMEOUT,
};

/// A member that waits for the key of its next write also fetches the keys of this many later ones.
const FETCHED_AHEAD: usize = 64;

/// The leader fetches this many of the chunks that a write references. It reads further ones on its own thread.
const CHUNKS_FETCHED_MAX: usize = 4096;

/// A value of this size fits into any store after a flush of its key index.
const SMALL_VALUE_BYTES: usize = 64 << 10;

/// At the leader: the writes that get their stamps once their keys are in memory, each with whether its own key is being read.
pub(crate) type AwaitingKeys = BTreeMap<WriteId, bool>;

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
    /// Returns when this server has found the star's index to be damaged.
    pub(crate) fn index_damaged_since(&self, store: &impl Store) -> Option<Time> {
        store.key_index()?.damaged_since(self.star)
    }

    /// Returns the response to a request that needs an unreadable part of the index.
    pub(crate) fn index_damage_error<S: Store, E: Effects<Message>>(&self, cx: &Context<'_, S, E>) -> ResponseBody {
        // `ClientError::is_index_damage` depends on the first words.
        let what = format!("the key index of star {} is damaged on the disk of {}", self.star, cx.config.name);
        if self.peers.is_empty() {
            let advice = "Its other keys are served. `star status` names the next command";
            ResponseBody::error(ErrorCode::Damaged, format!("{what}, and no other server serves that star. {advice}"))
        } else {
            ResponseBody::error(ErrorCode::NotServing, format!("{what}. Try another server"))
        }
    }

    /// Returns whether the leader has in memory all keys that decide a write. If not, the write waits, or is refused.
    #[inline]
    pub(crate) fn has_keys_for<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        id: WriteId,
    ) -> bool {
        cx.store.key_index().is_none() || cx.config.has_bug(IndexBug::StampWithoutKey) || self.fetch_keys_for(cx, id)
    }

    #[inline(never)]
    fn fetch_keys_for<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, id: WriteId) -> bool {
        let Some(write) = self.buffer.get(&id).filter(|write| write.seq.is_none()) else { return false };
        let mut availability = fetch_key(cx.store, &write.head.key, false);
        let awaits_own_key = availability == Availability::Pending;
        let is_head = !is_internal(write.head.key.as_str()) && !cx.config.has_bug(IndexBug::HeadWithoutChunks);
        if let Some(trailer) = trailer_of(cx.store, write).filter(|_| is_head) {
            let stars = cx.config.stars;
            let chunks = ChunkRanges::new(trailer.runs(), 0..trailer.size()).take(CHUNKS_FETCHED_MAX);
            let chunks = chunks.map(|part| part.run.chunk_key(part.index, self.star, stars));
            let keys = chunks.chain(trailer.fence().map(|fence| fence.hold_key(self.star, stars)));
            availability = keys.map(|key| fetch_key(cx.store, &key, false)).fold(availability, worse);
        }
        match availability {
            Availability::Ready => return true,
            Availability::Damaged if self.peers.is_empty() || self.has_failed_to_leave(cx) => {
                self.refuse_unreadable_write(cx, id);
            }
            // With a damaged index, this server leaves the star, and the next leader stamps the write.
            _ => drop(self.awaiting_keys.insert(id, awaits_own_key)),
        }
        false
    }

    /// Returns whether the star still needs this member, although its index has been damaged for a while.
    fn has_failed_to_leave<S: Store, E: Effects<Message>>(&self, cx: &Context<'_, S, E>) -> bool {
        self.index_damaged_since(cx.store).is_some_and(|since| cx.now.since(since) >= LEAVE_TIMEOUT)
    }

    /// Ends a write whose version the leader cannot know. Its stamp is a refusal, which no replica remembers.
    fn refuse_unreadable_write<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, id: WriteId) {
        let Some(write) = self.buffer.get_mut(&id) else { return };
        let (outcome, repeat) = match self.sessions.judge(&write.head, None) {
            Standing::Done(outcome) => (outcome, true),
            Standing::Forgotten => (Outcome::Forgotten, false),
            Standing::New => (Outcome::NoSpace, false),
        };
        if let Some(asker) = write.asker.take_if(|_| outcome == Outcome::NoSpace) {
            let error = self.index_damage_error(cx);
            cx.answer(asker, &error, &[]);
        }
        let stamp = Stamp { write: id, outcome, repeat };
        self.add_stamp(stamp);
        self.outgoing.stamps_due.push(stamp);
        self.advance_ready(cx);
    }

    /// Returns whether a member must wait for the key of the next write that gets ready. A write may replace an unreadable object.
    #[inline]
    pub(crate) fn awaits_key<S: Store, E: Effects<Message>>(&self, cx: &Context<'_, S, E>) -> bool {
        cx.store.key_index().is_some() && !self.leads(cx.me()) && self.fetch_next_keys(cx)
    }

    #[inline(never)]
    fn fetch_next_keys<S: Store, E: Effects<Message>>(&self, cx: &Context<'_, S, E>) -> bool {
        let mut are_pending = self.log.iter_after(self.ready).take(FETCHED_AHEAD).map(|(_, stamp)| {
            let write = self.buffer.get(&stamp.write).filter(|_| stamp.effect().is_some());
            write.is_some_and(|write| fetch_key(cx.store, &write.head.key, false) == Availability::Pending)
        });
        let must_wait = are_pending.next() == Some(true);
        are_pending.take_while(|_| must_wait).for_each(drop);
        must_wait
    }

    /// Continues the writes that wait for keys.
    pub(crate) fn continue_writes<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        fetched: &Set<Key>,
    ) {
        let has_own_key = |id: &WriteId| self.buffer.get(id).is_none_or(|write| fetched.contains(&write.head.key));
        let waiting = self.awaiting_keys.extract_if(.., |id, awaits_own_key| !*awaits_own_key || has_own_key(id));
        let waiting: Vec<WriteId> = waiting.map(|(id, _)| id).collect();
        // A new leader stamps all writes when it installs its view.
        if self.installed && self.leads(cx.me()) {
            waiting.into_iter().for_each(|id| self.stamp(cx, id));
        }
        self.advance(cx);
    }

    /// With a damaged index, starts a learner's copy again, or ends the writes that have waited for another leader in vain.
    pub(crate) fn handle_index_damage<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if self.index_damaged_since(cx.store).is_none() {
            return;
        }
        let has_source = self.view.learners.contains(&cx.me()) && self.view.serving().next().is_some();
        if has_source && !cx.config.has_bug(IndexBug::DamagedCopyKept) {
            // The source may fail, so the star's files stay until the new copy is complete.
            if cx.config.is_durable {
                self.detach(cx);
            }
            self.begin_anew(cx);
        } else if !self.awaiting_keys.is_empty() {
            self.continue_writes(cx, &Set::default());
        }
    }
}
