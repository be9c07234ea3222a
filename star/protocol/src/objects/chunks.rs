//! The two rules that keep every object's chunks, and the collection of chunks that nothing references.
//!
//! 1. The leader accepts an object only if all its chunks exist.
//! 2. It accepts the delete of a chunk only if no object and no hold references the chunk's run.
//!
//! Both count the writes that are stamped and not committed. Neither needs a clock.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use star_core::{
    key::Key,
    message::Condition,
    object::{Catalog, ChunkRanges, RunId, Trailer, is_internal},
    store::{Availability, KeyScan, prelude::*},
    time::Time,
};

use super::{ObjectBug, early_collection::RecentReaders, trailer_of};
use crate::{
    cold_keys::fetch_scan,
    context::{Context, Io},
    message::{Operation, WriteHead},
    replica::Replica,
};

/// The most chunks of a star whose deletes start in one tick.
const DELETES_PER_TICK: usize = 64;

/// The number of reviews of the unreferenced runs within the delay of their collection.
const REVIEWS_PER_DELAY: u32 = 10;

/// Tracks how long runs have been without references. Every member does, so that a new leader need not start again.
#[derive(Debug, Default)]
pub(crate) struct Collector {
    unreferenced_since: BTreeMap<RunId, Time>,
    /// Those whose delay had passed at the last review.
    due: Vec<RunId>,
    /// Runs that need no delay, because they have no readers.
    pub(super) unread: Vec<RunId>,
    pub(super) readers: RecentReaders,
    next_review: Time,
    /// [`star_core::status::Counters::no_space`] at the last tick.
    shortages: u64,
    /// Whether the keys of a run are being read from disk.
    awaits_keys: bool,
}

impl Collector {
    /// Records the server's count of refusals for lack of space, and returns whether it has grown.
    pub(super) fn record_shortages(&mut self, shortages: u64) -> bool {
        std::mem::replace(&mut self.shortages, shortages) != shortages
    }

    pub(super) fn review(&mut self, now: Time, catalog: &Catalog, delay: Duration) {
        if now < self.next_review {
            return;
        }
        self.next_review = now + delay / REVIEWS_PER_DELAY;
        self.readers.expire(now, delay);
        self.unread.retain(|run| catalog.garbage().contains(run));
        let since = |run: &RunId| (*run, self.unreferenced_since.get(run).copied().unwrap_or(now));
        self.unreferenced_since = catalog.garbage().iter().map(since).collect();
        let due = self.unreferenced_since.iter().filter(|(_, since)| now.since(**since) >= delay);
        self.due = due.map(|(run, _)| *run).collect();
    }
}

impl Replica {
    /// Rule 1: returns whether all chunks that a write references exist, with the sizes that it expects, and its fence too.
    #[cold]
    pub(crate) fn has_chunks(&self, cx: &Context<'_, impl Io>, head: &WriteHead) -> bool {
        if is_internal(head.key.as_str()) || cx.config.has_bug(ObjectBug::ChunksNotChecked) {
            return true;
        }
        let Some(trailer) = self.buffer.get(&head.id).and_then(|write| trailer_of(cx.store, write)) else {
            return false;
        };
        let has_ended =
            |fence: RunId| self.latest_value_bytes(cx, &fence.hold_key(self.star, cx.config.stars)).is_none();
        if trailer.fence().is_some_and(has_ended) && !cx.config.has_bug(ObjectBug::FenceIgnored) {
            return false;
        }
        ChunkRanges::new(trailer.runs(), 0..trailer.size()).all(|part| {
            let key = part.run.chunk_key(part.index, self.star, cx.config.stars);
            self.latest_value_bytes(cx, &key) == Some(part.chunk_bytes)
        })
    }

    /// Returns the length that a key's value has after all stamped writes.
    fn latest_value_bytes(&self, cx: &Context<'_, impl Io>, key: &Key) -> Option<usize> {
        match self.latest_write(key).map(|write| &write.head) {
            Some(head) if head.operation != Operation::Delete => Some(head.value_bytes as usize),
            Some(_) if !cx.config.has_bug(ObjectBug::UncommittedDeleteIgnored) => None,
            _ => cx.store.header_of(key).map(|header| header.value_bytes),
        }
    }

    /// Rule 2: returns whether a key is a chunk that must stay.
    #[inline]
    pub(crate) fn is_referenced_chunk(&self, cx: &Context<'_, impl Io>, key: &Key) -> bool {
        RunId::of_chunk(key.as_str()).is_some_and(|run| {
            !cx.config.has_bug(ObjectBug::ReferencesNotRechecked)
                && (cx.store.catalog(self.star).is_referenced(run) || self.uncommitted_references(cx).contains(&run))
        })
    }

    /// Returns the runs that stamped, uncommitted writes reference.
    fn uncommitted_references(&self, cx: &Context<'_, impl Io>) -> BTreeSet<RunId> {
        if cx.config.has_bug(ObjectBug::UncommittedReferenceIgnored) {
            return BTreeSet::new();
        }
        let trailers =
            self.buffer.values().filter(|write| write.seq.is_some()).filter_map(|write| trailer_of(cx.store, write));
        trailers.flat_map(Trailer::runs).map(|run| run.id).collect()
    }

    /// Continues a collection that waits for keys from the disk.
    pub(crate) fn continue_collection(&mut self, cx: &mut Context<'_, impl Io>) {
        let has_capacity = self.order.last().0 - self.order.committed().0 < super::UNCOMMITTED_MAX;
        if std::mem::take(&mut self.collector.awaits_keys) && has_capacity && self.can_delete(cx) {
            self.collect_chunks(cx, false);
            self.advance(cx);
        }
    }

    /// At the leader: stamps deletes of chunks without references. The delay lets readers finish, unless space is short.
    pub(super) fn collect_chunks(&mut self, cx: &mut Context<'_, impl Io>, was_refused: bool) {
        let garbage = cx.store.catalog(self.star).garbage();
        // The second copy may still have an earlier object of these chunks, and its scan would remove them before it replaces that.
        if garbage.is_empty() || self.needs_second_copy(cx.config) || cx.config.has_bug(ObjectBug::GarbageKept) {
            return;
        }
        if was_refused || !cx.store.has_disk_room() || cx.store.free_bytes() < cx.store.usage().capacity_bytes / 4 {
            self.collector.due = garbage.iter().take(DELETES_PER_TICK).copied().collect();
        }
        let referenced = self.uncommitted_references(cx);
        let mut keys = Vec::new();
        while keys.len() < DELETES_PER_TICK {
            let Collector { unread, due, .. } = &mut self.collector;
            let queue = if unread.is_empty() { due } else { unread };
            let Some(run) = queue.pop() else { break };
            if garbage.contains(&run) && !referenced.contains(&run) {
                let prefix = run.chunk_prefix();
                // The deletes of the last ticks may still be in flight.
                let limit = 8 * DELETES_PER_TICK;
                match fetch_scan(cx.store, || KeyScan::of_star(self.star, &prefix, None, limit)) {
                    Availability::Ready => {}
                    Availability::Pending => {
                        queue.push(run);
                        self.collector.awaits_keys = true;
                        break;
                    }
                    Availability::Damaged => continue,
                }
                cx.store.list(self.star, &prefix, None, &mut |key| {
                    keys.extend(Some(Key::new(key)).filter(|key| !self.dirty.contains_key(key)));
                    keys.len() < DELETES_PER_TICK
                });
                queue.extend((keys.len() == DELETES_PER_TICK).then_some(run));
            }
        }
        for key in keys {
            if self.can_delete(cx) {
                self.delete_internally(cx, key, Condition::Always);
            }
        }
    }
}
