//! Counts the cold keys whose values are lost. Marks would keep all those keys in memory, and a count needs one number per star.
//!
//! One walk visits all keys. Behind it, each such key that enters or leaves memory adjusts the count.

use std::collections::BTreeMap;

use star_core::{Key, StarId};

use super::{Reach, Step, Walk};
use crate::{
    block::Block,
    journal::{Stored, VALUE_BYTES_MIN},
    writer::MappedStore,
};

/// The most keys that the walk visits in one turn.
const KEYS_PER_TURN: usize = 2048;

/// The most words of [`CorruptRecords`]. They take about 8 MiB, and cover up to 16 GiB of files.
const WORDS_MAX: usize = 256 << 10;

/// The corrupt records of cold keys, in files that exist. A sparse bitmap has one bit for each place where a record may begin.
#[derive(Debug, Default)]
pub(super) struct CorruptRecords(BTreeMap<(u32, u32), u64>);

impl CorruptRecords {
    fn position(stored: Stored) -> ((u32, u32), u64) {
        let place = ((stored.end(0) - stored.record_bytes(0) as u64) / VALUE_BYTES_MIN as u64) as u32;
        ((stored.spot.file, place / u64::BITS), 1 << (place % u64::BITS))
    }

    /// A record that does not fit is found again by the scrubber.
    fn insert(&mut self, stored: Stored) {
        let (word, bit) = Self::position(stored);
        if self.0.len() < WORDS_MAX || self.0.contains_key(&word) {
            *self.0.entry(word).or_default() |= bit;
        }
    }

    fn contains(&self, stored: Stored) -> bool {
        let (word, bit) = Self::position(stored);
        self.0.get(&word).is_some_and(|bits| bits & bit != 0)
    }

    fn remove(&mut self, stored: Stored) {
        let (word, bit) = Self::position(stored);
        let rest = self.0.remove(&word).unwrap_or_default() & !bit;
        self.0.extend((rest != 0).then_some((word, rest)));
    }
}

#[derive(Debug, Default)]
pub(super) struct Census {
    /// `None` once all keys are visited.
    walk: Option<Walk>,
    /// The cold keys with lost values, among those that are visited.
    counts: BTreeMap<StarId, u64>,
}

impl Census {
    /// Returns a census that has visited no key. The default one is complete, and has found none.
    pub(super) fn begin() -> Self {
        Self { walk: Some(Walk::default()), counts: BTreeMap::new() }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.walk.is_none()
    }

    pub(super) fn count(&self) -> u64 {
        self.counts.values().sum()
    }
}

impl MappedStore {
    /// Visits some more keys. It marks the resident ones with lost values, and counts the cold ones.
    #[inline]
    pub(super) fn continue_census(&mut self) {
        // Without an index, all lost values get marks at once.
        if self.tiering.faults.census.is_none() || self.cold.is_unused() {
            return;
        }
        for _ in 0..KEYS_PER_TURN {
            let Some(mut census) = self.tiering.faults.census.take_if(|census| !census.is_complete()) else { return };
            let step = census.walk.as_mut().map_or(Step::End, |walk| walk.next(self, Reach::Values));
            census.walk.take_if(|_| matches!(step, Step::End));
            self.tiering.faults.census = Some(census);
            match step {
                Step::Resident(key) => self.mark_if_lost(&key),
                Step::Cold(key, record) => {
                    if record.stored().is_some_and(|stored| self.is_lost(&key, stored)) {
                        self.adjust_census(&key, 1);
                    }
                }
                Step::Pending | Step::End => return,
            }
        }
        self.request_turn();
    }

    /// Returns whether the value of a cold key is known to be unreadable.
    pub(super) fn is_lost(&self, key: &Key, stored: Stored) -> bool {
        !self.has_record(key, stored) || self.tiering.faults.corrupt.contains(stored)
    }

    /// Lets a key leave memory, and counts it if its value is lost. Returns false if a read or a repair still needs its stub.
    pub(in crate::writer) fn release_to_index(&mut self, key: &Key, block: Block) -> bool {
        let was_marked = self.tiering.faults.is_damaged(key);
        if !self.tiering.release_key(key, block, self.marks_max()) {
            return false;
        }
        if block.is_evicted() && self.tiering.faults.census.is_some() {
            let stored = self.location_of(block);
            if was_marked && self.has_record(key, stored) {
                self.tiering.faults.corrupt.insert(stored);
            }
            if self.is_lost(key, stored) {
                self.adjust_census(key, 1);
            }
        }
        true
    }

    /// Stops counting a cold key, because it is loaded or replaced. Returns whether its value is lost.
    pub(in crate::writer) fn uncount_cold(&mut self, key: &Key, stored: Stored) -> bool {
        let is_lost = self.is_lost(key, stored);
        if is_lost {
            self.tiering.faults.corrupt.remove(stored);
            self.adjust_census(key, -1);
        }
        is_lost
    }

    /// Marks a key that was cold until now, if its value is lost.
    pub(in crate::writer) fn mark_loaded(&mut self, key: &Key, stored: Stored) {
        if self.uncount_cold(key, stored) {
            self.mark_damaged(key, stored);
        }
    }

    fn adjust_census(&mut self, key: &Key, change: i64) {
        let star = key.star(self.geometry.stars);
        let is_visited = |census: &&mut Census| census.walk.as_ref().is_none_or(|walk| walk.has_passed(star, key));
        if let Some(census) = self.tiering.faults.census.as_mut().filter(is_visited) {
            let count = census.counts.entry(star).or_default();
            *count = count.saturating_add_signed(change);
        }
    }

    /// Records that a star has no cold keys any more.
    pub(in crate::writer) fn clear_census(&mut self, star: StarId) {
        if let Some(census) = &mut self.tiering.faults.census {
            census.counts.remove(&star);
        }
    }
}
