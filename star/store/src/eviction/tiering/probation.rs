//! Keeps a scan from evicting the values that are read often, as 2Q does (Johnson and Shasha, 1994).
//!
//! A value that is loaded into a full store is *on probation*: such values are evicted first, the oldest first. A *ghost table* remembers
//! them for a while. One that is loaded again in that time is not on probation, and only the clock evicts it.

use std::collections::VecDeque;

use star_core::{Key, Version, planted::is_planted};
use star_journal::VALUE_BYTES_MIN;

use super::clock::low_watermark;

/// This fraction of the store is left to values on probation, so that several readers of one value find it in memory.
const PROBATION_DIVISOR: u64 = 32;

/// The most pinned or dirty values that one call passes over.
const SKIPS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Probation {
    /// Oldest first. An entry may be outdated: its value was replaced, or the clock has evicted it.
    queue: VecDeque<OnProbation>,
    bytes: u64,
    /// The number of entries at the back whose readers have not been served yet.
    fresh: usize,
    /// A direct-mapped table. A collision only delays a promotion.
    ghosts: Vec<Ghost>,
    /// The KiB that were evicted from the queue so far. It wraps around.
    clock: u32,
}

#[derive(Debug)]
pub(crate) struct OnProbation {
    pub(crate) key: Key,
    pub(crate) version: Version,
    bytes: u64,
}

/// The upper half of a key's hash, and the clock at its eviction. A tuple of zeros needs no memory until it is written.
type Ghost = (u32, u32);

fn fingerprint(key: &Key) -> u32 {
    (key.hash() >> 32) as u32 | 1
}

impl Probation {
    /// Records that all values that were loaded so far have been served.
    pub(crate) fn end_turn(&mut self) {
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

    pub(crate) fn add_ghost(&mut self, entry: &OnProbation, store_bytes: u64) {
        if self.ghosts.is_empty() {
            self.ghosts = vec![(0, 0); store_bytes as usize / VALUE_BYTES_MIN];
        }
        self.clock = self.clock.wrapping_add((entry.bytes >> 10) as u32);
        if let Some(slot) = self.slot_of(&entry.key) {
            self.ghosts[slot] = (fingerprint(&entry.key), self.clock);
        }
    }

    fn pop(&mut self) -> Option<OnProbation> {
        let entry = self.queue.pop_front()?;
        self.bytes -= entry.bytes;
        Some(entry)
    }

    /// Returns whether a value that is about to be loaded goes on probation. It does not if it fits without causing an eviction.
    pub(crate) fn applies_to(&self, key: &Key, value_bytes: usize, free_bytes: u64, store_bytes: u64) -> bool {
        let spare_bytes = low_watermark(store_bytes) + store_bytes / PROBATION_DIVISOR;
        free_bytes < value_bytes as u64 + spare_bytes && !self.is_ghost(key, store_bytes) && !is_planted("no-probation")
    }

    pub(crate) fn add(&mut self, key: &Key, version: Version, bytes: u64, store_bytes: u64) {
        self.bytes += bytes;
        self.queue.push_back(OnProbation { key: key.clone(), version, bytes });
        self.fresh += 1;
        // Without evictions, the entries of replaced values would pile up.
        while self.bytes > store_bytes && self.pop().is_some() {}
    }

    /// Takes the next value to evict, if the values exceed their part of the store. `skipped` of them could not be evicted so far.
    pub(crate) fn next(&mut self, store_bytes: u64, skipped: usize) -> Option<OnProbation> {
        let has_excess = self.bytes > store_bytes / PROBATION_DIVISOR && self.queue.len() > self.fresh;
        if has_excess && skipped < SKIPS_MAX { self.pop() } else { None }
    }

    /// Queues a value again that could not be evicted.
    pub(crate) fn put_back(&mut self, entry: OnProbation) {
        self.bytes += entry.bytes;
        self.queue.insert(self.queue.len().saturating_sub(self.fresh), entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_evicted_once_it_is_served_and_stays_when_it_returns() {
        const STORE_BYTES: u64 = 1 << 20;
        let mut probation = Probation::default();
        let key = Key::new("key");
        assert!(!probation.applies_to(&key, 1 << 16, STORE_BYTES, STORE_BYTES));
        assert!(probation.applies_to(&key, 1 << 16, 0, STORE_BYTES));
        probation.add(&key, Version(1), 1 << 16, STORE_BYTES);
        assert!(probation.next(STORE_BYTES, 0).is_none());
        probation.end_turn();
        let entry = probation.next(STORE_BYTES, 0).unwrap();
        probation.add_ghost(&entry, STORE_BYTES);
        assert!(!probation.applies_to(&key, 1 << 16, 0, STORE_BYTES));
    }
}
