//! Keeps the mappings of recently read objects in chunks, so that the next read of one need not map each chunk again.
//!
//! An entry holds no pin, and so no space in the store. `DESIGN/in_place.md` explains when it may be used.

use std::sync::Arc;

use star_core::StarId;

use super::joined::{ChunkLayout, Joined};
use crate::header::ChunkEpoch;

/// The most objects in the cache.
const ENTRIES_MAX: usize = 32;
/// The most chunks in the cache. Each takes one of the 65,530 mappings that a process has by default.
const CHUNKS_MAX: usize = 8192;

/// The chunks of one object, mapped side by side.
#[derive(Debug)]
pub(super) struct MappedChunks {
    pub(super) joined: Joined,
    pub(super) layout: ChunkLayout,
}

/// A mapping, and the object that it was made for.
#[derive(Debug)]
pub(super) struct CachedMapping {
    pub(super) star: StarId,
    /// The head's trailer, which names the runs.
    pub(super) trailer: Box<[u8]>,
    /// The epoch from before the chunks were looked up.
    pub(super) epoch: ChunkEpoch,
    pub(super) chunks: Arc<MappedChunks>,
}

/// The entries, the least recently used one first.
#[derive(Debug, Default)]
pub(super) struct MappingCache(Vec<CachedMapping>);

impl MappingCache {
    /// Returns the entry of an object, and marks it as the most recently used.
    pub(super) fn find(&mut self, star: StarId, trailer: &[u8]) -> Option<&CachedMapping> {
        let index = self.0.iter().rposition(|entry| entry.star == star && *entry.trailer == *trailer)?;
        self.0[index..].rotate_left(1);
        self.0.last()
    }

    /// Adds or replaces an entry. Returns the evicted ones, so that the caller can unmap them without holding a lock.
    pub(super) fn insert(&mut self, new: CachedMapping) -> Vec<CachedMapping> {
        let is_replaced = |entry: &mut CachedMapping| entry.star == new.star && entry.trailer == new.trailer;
        let mut evicted: Vec<_> = self.0.extract_if(.., is_replaced).collect();
        self.0.push(new);
        while self.0.len() > ENTRIES_MAX || self.chunk_count() > CHUNKS_MAX {
            evicted.push(self.0.remove(0));
        }
        evicted
    }

    fn chunk_count(&self) -> usize {
        self.0.iter().map(|entry| entry.chunks.layout.ranges.len()).sum()
    }
}
