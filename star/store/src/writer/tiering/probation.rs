//! Keeps a scan from evicting the values that are read often, as 2Q does (Johnson and Shasha, 1994).
//!
//! A value that is loaded into a full store is *on probation*: such values are evicted first, the oldest first. A *ghost table* remembers
//! them for a while. One that is loaded again in that time is not on probation, and only the clock evicts it.

use std::collections::VecDeque;

use star_core::{Key, Version};

use crate::{block::Block, journal::VALUE_BYTES_MIN, writer::MappedStore};

/// This fraction of the store is left to values on probation, so that several readers of one value find it in memory.
const PROBATION_DIVISOR: u64 = 32;

/// The most pinned or dirty values that one call passes over.
const SKIPS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Probation {
    /// Oldest first. An entry may be outdated: its value was replaced, or the clock has evicted it.
    queue: VecDeque<Entry>,
    bytes: u64,
    /// The number of entries at the back whose readers have not been served yet.
    fresh: usize,
    /// A direct-mapped table. A collision only delays a promotion.
    ghosts: Vec<Ghost>,
    /// The KiB that were evicted from the queue so far. It wraps around.
    clock: u32,
}

#[derive(Debug)]
struct Entry {
    key: Key,
    version: Version,
    bytes: u64,
}

/// The upper half of a key's hash, and the clock at its eviction. A tuple of zeros needs no memory until it is written.
type Ghost = (u32, u32);

fn fingerprint(key: &Key) -> u32 {
    (key.hash() >> 32) as u32 | 1
}

impl Probation {
    /// Records that all values that were loaded so far have been served.
    pub(super) fn end_turn(&mut self) {
        self.fresh = 0;
    }

    fn slot_of(&self, key: &Key) -> Option<usize> {
        (key.hash() as usize >> 10).checked_rem(self.ghosts.len())
    }

    /// Returns whether fewer than `store_bytes` were evicted after this key. A longer loop would not fit into the store anyway.
    fn is_ghost(&self, key: &Key, store_bytes: u64) -> bool {
        self.slot_of(key).map(|slot| self.ghosts[slot]).is_some_and(|(found, evicted_at)| {
            found == fingerprint(key) && u64::from(self.clock.wrapping_sub(evicted_at)) << 10 < store_bytes
        })
    }

    fn add_ghost(&mut self, entry: &Entry, store_bytes: u64) {
        if self.ghosts.is_empty() {
            self.ghosts = vec![(0, 0); store_bytes as usize / VALUE_BYTES_MIN];
        }
        self.clock = self.clock.wrapping_add((entry.bytes >> 10) as u32);
        if let Some(slot) = self.slot_of(&entry.key) {
            self.ghosts[slot] = (fingerprint(&entry.key), self.clock);
        }
    }

    fn pop(&mut self) -> Option<Entry> {
        let entry = self.queue.pop_front()?;
        self.bytes -= entry.bytes;
        Some(entry)
    }
}

impl MappedStore {
    /// Returns whether a value fits without causing an eviction.
    fn has_spare_memory_for(&self, value_bytes: usize) -> bool {
        let spare_bytes = self.low_watermark() + self.allocator.limit_bytes() / PROBATION_DIVISOR;
        self.allocator.free_bytes() >= value_bytes as u64 + spare_bytes
    }

    /// Loads an evicted value that a client reads. Returns false if there is no space.
    pub(super) fn admit(&mut self, key: &Key, value: &[u8]) -> bool {
        let store_bytes = self.allocator.limit_bytes();
        let is_kept = self.has_spare_memory_for(value.len()) || self.tiering.probation.is_ghost(key, store_bytes);
        let Some(block) = self.load(key, value) else { return false };
        if !is_kept && !star_core::planted::is_planted("no-probation") {
            let entry = Entry { key: key.clone(), version: block.version(&self.memory), bytes: value.len() as u64 };
            let probation = &mut self.tiering.probation;
            probation.bytes += entry.bytes;
            probation.queue.push_back(entry);
            probation.fresh += 1;
            // Without evictions, the entries of replaced values would pile up.
            while probation.bytes > store_bytes && probation.pop().is_some() {}
        }
        true
    }

    /// Evicts values on probation beyond their part of the store, until `free_bytes` are free. Returns whether they are.
    pub(super) fn evict_on_probation(&mut self, free_bytes: u64) -> bool {
        let store_bytes = self.allocator.limit_bytes();
        let mut skipped = Vec::new();
        while self.allocator.free_bytes() < free_bytes && skipped.len() < SKIPS_MAX {
            let probation = &mut self.tiering.probation;
            if probation.bytes <= store_bytes / PROBATION_DIVISOR || probation.queue.len() <= probation.fresh {
                break;
            }
            let Some(entry) = probation.pop() else { break };
            match self.resident_block(&entry) {
                Some(block) if !self.evict_now(block) => skipped.push(entry),
                _ => self.tiering.probation.add_ghost(&entry, store_bytes),
            }
        }
        let probation = &mut self.tiering.probation;
        for entry in skipped {
            probation.bytes += entry.bytes;
            probation.queue.insert(probation.queue.len().saturating_sub(probation.fresh), entry);
        }
        self.allocator.free_bytes() >= free_bytes
    }

    fn resident_block(&self, entry: &Entry) -> Option<Block> {
        let (.., block) = self.find(&entry.key)?;
        (!block.is_evicted() && block.version(&self.memory) == entry.version).then_some(block)
    }
}
