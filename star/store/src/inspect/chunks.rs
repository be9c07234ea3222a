//! Finds the chunks of the objects in a store's file.

use std::collections::{BTreeMap, BTreeSet};

use star_core::{
    Key,
    object::{ChunkRanges, Trailer, is_internal},
};

use super::{Content, Damage, Found, State, StoreFile, Verified};
use crate::index::{Extent, Table, tag};

/// Where the chunks of an object are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkState {
    /// All are intact in the file, or the object has none.
    InMemory,
    /// Some are only in the journal.
    Evicted,
    /// One is missing or damaged.
    Missing,
}

/// Looks up single keys in a [`StoreFile`].
pub struct Lookup<'f> {
    pub(super) file: &'f StoreFile,
    pub(super) state: State,
}

impl std::fmt::Debug for Lookup<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lookup").field("file", &self.file.path).finish_non_exhaustive()
    }
}

impl Lookup<'_> {
    /// Returns the number of stars of the cluster.
    pub fn stars(&self) -> u16 {
        self.file.geometry.stars
    }

    /// Returns a key's intact value. In a live file, a key that is changing may not be found.
    pub fn get(&self, key: &Key) -> Option<Found> {
        self.find(key)?.pop()
    }

    /// Reads the chunks of an object, and returns where they are.
    pub fn chunks_of(&self, object: &Found) -> ChunkState {
        let mut state = ChunkState::InMemory;
        for key in self.chunk_keys(object) {
            match self.get(&key) {
                Some(chunk) if chunk.is_evicted => state = ChunkState::Evicted,
                Some(_) => {}
                None => return ChunkState::Missing,
            }
        }
        state
    }

    fn chunk_keys(&self, object: &Found) -> impl Iterator<Item = Key> + use<> {
        let (runs, size) =
            object.encoding.trailer(&object.value).map_or((Vec::new(), 0), |end| (end.runs(), end.size()));
        let star = object.key.star(self.stars());
        let stars = self.stars();
        ChunkRanges::new(runs, 0..size).map(move |part| part.run.chunk_key(part.index, star, stars))
    }

    /// Returns the intact values with this key; `None` if it or its bucket is changing.
    fn find(&self, key: &Key) -> Option<Vec<Found>> {
        let Self { file, state } = self;
        let extent = || state.still.as_ref().map_or_else(|| Extent::load(&file.memory), |still| still.extent);
        loop {
            let home = file.table.home_among(extent(), key.hash());
            let settled = file.settled(home, state, || {
                let mut found = Vec::new();
                let mut is_changing = false;
                let ticket = Table::begin(&file.memory, home);
                let is_stable =
                    || state.still.is_some() || ticket.is_some_and(|ticket| Table::unchanged(&file.memory, ticket));
                file.each(home, state, |slot| {
                    if slot.tag() == tag(key.hash()) {
                        match file.content(home, extent(), slot, is_stable) {
                            Content::Object(object, ..) if object.key == *key => found.push(object),
                            // Eviction changes the slot before it marks the block.
                            Content::Mark => is_changing = state.still.is_none(),
                            _ => {}
                        }
                    }
                });
                (!is_changing || !found.is_empty()).then_some(found)
            });
            // A live index may have split the bucket.
            if file.table.home_among(extent(), key.hash()) == home {
                return settled.flatten();
            }
        }
    }
}

/// Counts the intact objects of a pass over all buckets. An object with chunks is judged at the end, when all chunks have been seen.
#[derive(Default)]
pub(super) struct ChunkCheck {
    objects_without_chunks: u64,
    /// The objects with chunks, and their buckets.
    heads: Vec<(u64, Found)>,
    intact: BTreeSet<Key>,
    /// The buckets of the chunks and holds with a wrong checksum.
    damaged: BTreeMap<Key, u64>,
}

impl ChunkCheck {
    pub(super) fn add(&mut self, bucket: u64, found: Found) {
        if is_internal(found.key.as_str()) {
            self.intact.insert(found.key);
        } else if found.encoding.trailer(&found.value).is_some_and(Trailer::has_runs) {
            self.heads.push((bucket, found));
        } else {
            self.objects_without_chunks += 1;
        }
    }

    pub(super) fn add_damaged(&mut self, bucket: u64, key: Key) {
        self.damaged.insert(key, bucket);
    }

    pub(super) fn finish(mut self, lookup: &Lookup<'_>, verified: &mut Verified) {
        verified.objects += self.objects_without_chunks;
        for (bucket, head) in self.heads {
            let mut lacks_chunk = false;
            for key in lookup.chunk_keys(&head).filter(|key| !self.intact.contains(key)) {
                self.damaged.remove(&key);
                // In a live file, the chunk may have been written after its bucket was read.
                lacks_chunk |= lookup.find(&key).is_some_and(|found| found.is_empty());
            }
            // The object may also have been replaced since, and its chunks deleted.
            if lacks_chunk && lookup.get(&head.key).is_some_and(|now| now.version == head.version) {
                let what = "a part of the object is missing or does not match its checksum";
                verified.damage.push(Damage { bucket, what, key: Some(head.key) });
            } else {
                verified.objects += 1;
            }
        }
        let what = "data of an unfinished or replaced object that does not match its checksum";
        verified.damage.extend(self.damaged.into_values().map(|bucket| Damage { bucket, what, key: None }));
    }
}
