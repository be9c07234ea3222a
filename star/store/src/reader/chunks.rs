//! Reads the chunks of a large object: copies them, maps them, or reports those that the server must load first.
//!
//! Chunks never change, so the read has taken effect at the head. `DESIGN/in_place.md` explains why mapped chunks stay.

use std::{mem, sync::Arc};

use star_core::{
    Key, KeyRef,
    object::{ChunkRanges, RunId, Trailer},
    store::StoredEncoding,
};

use super::{
    Candidate, Reader, Reason, Ref,
    joined::{ChunkLayout, Joined},
    look::Live,
    mapping_cache::{CachedMapping, MappedChunks},
    shared::Body,
};
use crate::{block::Block, chunk::MAPPED_BYTES_MIN, header::Header, layout::WORD, mapping::page_bytes, pins::Holder};

/// One chunk of an object.
#[derive(Clone, Debug)]
pub struct Chunk {
    /// Its run.
    pub run: RunId,
    /// Its number in the run.
    pub index: u32,
    /// Its internal key.
    pub key: Key,
    bytes: usize,
}

/// What the server must load before an object can be read from the mapped file. A read at that server loads a value or a chunk.
#[derive(Debug)]
pub enum Evicted {
    /// The key's own value, or the key itself. Such a key may have no object.
    Value,
    /// Some chunks of the key's object.
    Chunks(EvictedChunks),
}

/// The evicted chunks of an object. While this exists, the server evicts no more of them.
#[derive(Debug)]
pub struct EvictedChunks {
    /// The length of the whole object.
    pub size: u64,
    /// The chunks to load.
    pub chunks: Vec<Chunk>,
    _head: Ref,
}

impl Reader {
    /// Returns what is evicted of a key's object, or is about to be. This is only a hint, for a read that was refused.
    pub fn evicted<'k>(&self, key: impl Into<KeyRef<'k>>) -> Option<Evicted> {
        let key = key.into();
        let is_partial = Header(&self.memory).is_partial(key.star(self.stars()));
        let Some(block) = self.guess_block(key) else { return is_partial.then_some(Evicted::Value) };
        if block.is_hidden() {
            return Some(Evicted::Value);
        }
        if block.told_encoding() != StoredEncoding::Extended {
            return None;
        }
        let (head, block) = self.pin_block(self.holder.as_ref()?, key, &mut Live(&self.clock)).ok()??;
        // A shared object is in memory.
        let trailer = head.shared().is_none().then(|| block.told_encoding().trailer(&head))??;
        let is_hidden = |chunk: &Chunk| self.guess_block((&chunk.key).into()).map_or(is_partial, Block::is_hidden);
        let size = trailer.size();
        let chunks = self.chunks(key, trailer).filter(is_hidden).collect::<Vec<_>>();
        (!chunks.is_empty()).then(|| Evicted::Chunks(EvictedChunks { size, chunks, _head: head }))
    }

    /// Returns a key's block without checking that its bucket was stable.
    fn guess_block(&self, key: KeyRef<'_>) -> Option<Block> {
        let block = |at| Block::read(&self.memory, &self.geometry, at);
        let has_key = |block: Block| block.has_key(&self.memory, key.as_str());
        let (_, slot) =
            self.table.find(&self.memory, key.hash(), |slot| block(slot.block_at()).is_some_and(has_key))?;
        block(slot.block_at())
    }

    fn chunks(&self, key: KeyRef<'_>, head: Trailer<'_>) -> impl Iterator<Item = Chunk> + use<> {
        let star = key.star(self.stars());
        let stars = self.stars();
        ChunkRanges::new(head.runs(), 0..head.size()).map(move |part| {
            let key = part.run.chunk_key(part.index, star, stars);
            Chunk { run: part.run, index: part.index, key, bytes: part.range.len() }
        })
    }

    /// Reads a chunk. If it is absent, the server must say whether its object was replaced or is damaged.
    fn read_chunk<T>(&self, chunk: &Chunk, mut take: impl FnMut(Candidate<'_>) -> Option<T>) -> Result<T, Reason> {
        let found = self.read((&chunk.key).into(), &mut Live(&self.clock), |found| {
            found.block.encoding()?;
            if found.bytes() == chunk.bytes { take(found).map(Ok) } else { Some(Err(Reason::Dirty)) }
        })?;
        found.ok_or(Reason::Dirty)
    }

    /// Returns all chunks of an object with the offsets of their values.
    fn locate_chunks(&self, key: KeyRef<'_>, head: Trailer<'_>) -> Result<Vec<(Chunk, usize)>, Reason> {
        let locate = |chunk| self.read_chunk(&chunk, |found| Some(found.block.value_at())).map(|at| (chunk, at));
        let chunks = self.chunks(key, head).map(locate).collect::<Result<Vec<_>, _>>()?;
        let size: u64 = chunks.iter().map(|(chunk, _)| chunk.bytes as u64).sum();
        if size == head.size() { Ok(chunks) } else { Err(Reason::Contended) }
    }

    /// Copies an object's chunks. It needs no pin, and starts only if all are in memory.
    pub(super) fn copy_chunks(&self, key: KeyRef<'_>, head: Trailer<'_>) -> Result<Vec<u8>, Reason> {
        let chunks = self.locate_chunks(key, head)?;
        let mut all = Vec::new();
        all.try_reserve_exact(head.size() as usize).map_err(|_| Reason::Contended)?;
        for (chunk, _) in &chunks {
            let before = all.len();
            self.read_chunk(chunk, |found| {
                all.truncate(before);
                found.memory.append(found.block.value_at() / WORD, found.bytes(), &mut all).then_some(())
            })?;
        }
        Ok(all)
    }

    /// Maps the chunks of a head that is pinned. Returns `NoPin` if they cannot form one buffer.
    pub(super) fn map_chunks(&self, holder: &Holder, key: KeyRef<'_>, head: Trailer<'_>) -> Result<Body, Reason> {
        let cache = || holder.records().shared.mappings();
        let star = key.star(self.stars());
        let epoch = Header(&self.memory).chunk_epoch();
        let cached = cache().and_then(|mut cache| {
            cache.find(star, head.as_bytes()).map(|entry| (entry.epoch, Arc::clone(&entry.chunks)))
        });
        let cached = match cached {
            Some((verified, chunks)) if verified == epoch => return Ok(Body::Chunks(chunks)),
            other => other.map(|(_, chunks)| chunks),
        };
        let layout = self.chunk_layout(key, head)?;
        let chunks = if let Some(chunks) = cached.filter(|chunks| chunks.layout.ranges == layout.ranges) {
            chunks
        } else {
            let map = || Joined::map(holder.records().source.get()?, &layout, false);
            let mapped = map().or_else(|_| {
                // The process may be out of addresses or mappings.
                drop(cache().map(|mut cache| mem::take(&mut *cache)));
                map()
            });
            Arc::new(MappedChunks { joined: mapped.map_err(|_| Reason::NoPin)?, layout })
        };
        let entry = CachedMapping { star, trailer: head.as_bytes().into(), epoch, chunks: Arc::clone(&chunks) };
        drop(cache().map(|mut cache| cache.insert(entry)));
        Ok(Body::Chunks(chunks))
    }

    /// Looks up the chunks of a head that is pinned.
    fn chunk_layout(&self, key: KeyRef<'_>, head: Trailer<'_>) -> Result<ChunkLayout, Reason> {
        let mut chunks = self.locate_chunks(key, head)?;
        let mut layout = ChunkLayout::default();
        if let Some((last, _)) = chunks.pop_if(|(last, _)| last.bytes < MAPPED_BYTES_MIN) {
            self.read_chunk(&last, |found| found.copy_into(&mut layout.tail).then_some(()))?;
        }
        let page = page_bytes();
        let mut left = head.size() as usize;
        for (Chunk { bytes, .. }, at) in chunks {
            left -= bytes;
            if bytes < MAPPED_BYTES_MIN || !at.is_multiple_of(page) || left > 0 && !bytes.is_multiple_of(page) {
                return Err(Reason::NoPin);
            }
            layout.ranges.push(at..at + bytes);
        }
        Ok(layout)
    }
}
