//! Decides which writes wait for their keys from the disk.

use std::collections::BTreeMap;

use star_core::{
    collections::Set,
    key::Key,
    object::{ChunkRanges, is_internal},
    store::{Availability, Store},
};

use super::{IndexBug, fetch_key, index_damaged_since, worse};
use crate::{
    context::Facts, message::WriteId, objects::trailer_of, order::Order, replica::Buffered, space::LEAVE_TIMEOUT,
    uncommitted_writes::UncommittedWrites,
};

/// A member that waits for the key of its next write also fetches the keys of this many later ones.
const FETCHED_AHEAD: usize = 64;

/// The leader fetches this many of the chunks that a write references. It reads further ones on its own thread.
const CHUNKS_FETCHED_MAX: usize = 4096;

/// At the leader: the writes that get their stamps once their keys are in memory, each with whether its own key is being read.
#[derive(Debug, Default)]
pub(crate) struct KeyWaits(BTreeMap<WriteId, bool>);

impl KeyWaits {
    /// Starts to read the keys that decide a write, and queues it if it must wait. `is_alone`: whether the star has no other member.
    ///
    /// Returns `Damaged` only if no other leader will stamp the write.
    #[inline]
    pub(super) fn fetch(&mut self, facts: &Facts<'_, impl Store>, write: &Buffered, is_alone: bool) -> Availability {
        let Facts { now, config, store, star, .. } = *facts;
        let mut availability = fetch_key(store, &write.head.key, false);
        let awaits_own_key = availability == Availability::Pending;
        let is_head = !is_internal(write.head.key.as_str()) && !config.has_bug(IndexBug::HeadWithoutChunks);
        if let Some(trailer) = trailer_of(store, write).filter(|_| is_head) {
            let chunks = ChunkRanges::new(trailer.runs(), 0..trailer.size()).take(CHUNKS_FETCHED_MAX);
            let chunks = chunks.map(|part| part.run.chunk_key(part.index, star, config.stars));
            let keys = chunks.chain(trailer.fence().map(|fence| fence.hold_key(star, config.stars)));
            availability = keys.map(|key| fetch_key(store, &key, false)).fold(availability, worse);
        }
        // With a damaged index, this server leaves the star if it can, and the next leader stamps the write.
        let has_failed_to_leave =
            || index_damaged_since(store, star).is_some_and(|since| now.since(since) >= LEAVE_TIMEOUT);
        match availability {
            Availability::Ready => availability,
            Availability::Damaged if is_alone || has_failed_to_leave() => availability,
            _ => {
                self.0.insert(write.head.id, awaits_own_key);
                Availability::Pending
            }
        }
    }

    /// Removes and returns the writes that are worth another try, now that these keys are in memory.
    pub(super) fn take_fetched(&mut self, buffer: &UncommittedWrites, fetched: &Set<Key>) -> Vec<WriteId> {
        let has_own_key = |id: &WriteId| buffer.get(id).is_none_or(|write| fetched.contains(&write.head.key));
        self.0.extract_if(.., |id, awaits_own_key| !*awaits_own_key || has_own_key(id)).map(|(id, _)| id).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// At a member: returns whether the key of the write after `ready` is being read, and then also fetches those of later writes.
#[inline(never)]
pub(super) fn fetch_next_keys(store: &impl Store, order: &Order, buffer: &UncommittedWrites) -> bool {
    let mut are_pending = order.iter_after(order.ready()).take(FETCHED_AHEAD).map(|(_, stamp)| {
        let write = buffer.get(&stamp.write).filter(|_| stamp.effect().is_some());
        write.is_some_and(|write| fetch_key(store, &write.head.key, false) == Availability::Pending)
    });
    let must_wait = are_pending.next() == Some(true);
    are_pending.take_while(|_| must_wait).for_each(drop);
    must_wait
}
