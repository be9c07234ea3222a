//! Counts the cold keys whose values are lost. Marks would keep all those keys in memory, and a count needs one number per star.
//!
//! One walk visits all keys. Behind it, each such key that enters or leaves memory adjusts the count.

use std::collections::BTreeMap;

use star_core::{Key, StarId};
use star_journal::{Stored, VALUE_BYTES_MIN};

use super::walk::{Reach, Step, Walk};
use crate::{eviction::cold::ColdKeys, table::SortedKeys};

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
    pub(super) fn insert(&mut self, stored: Stored) {
        let (word, bit) = Self::position(stored);
        if self.0.len() < WORDS_MAX || self.0.contains_key(&word) {
            *self.0.entry(word).or_default() |= bit;
        }
    }

    pub(super) fn contains(&self, stored: Stored) -> bool {
        let (word, bit) = Self::position(stored);
        self.0.get(&word).is_some_and(|bits| bits & bit != 0)
    }

    pub(super) fn remove(&mut self, stored: Stored) {
        let (word, bit) = Self::position(stored);
        let rest = self.0.remove(&word).unwrap_or_default() & !bit;
        self.0.extend((rest != 0).then_some((word, rest)));
    }
}

#[derive(Debug, Default)]
pub(crate) struct Census {
    /// Whether it counts. If it is set without [`Self::begin`], all keys count as visited, and none as lost.
    pub(super) is_active: bool,
    /// `None` once all keys are visited.
    walk: Option<Walk>,
    /// The cold keys with lost values, among those that are visited.
    counts: BTreeMap<StarId, u64>,
}

impl Census {
    /// Returns a census that has visited no key.
    pub(super) fn begin() -> Self {
        Self { is_active: true, walk: Some(Walk::default()), counts: BTreeMap::new() }
    }

    #[inline]
    pub(crate) fn is_counting(&self) -> bool {
        self.walk.is_some()
    }

    pub(super) fn count(&self) -> u64 {
        self.counts.values().sum()
    }

    /// Returns the next key to visit.
    pub(crate) fn next(&mut self, keys: &SortedKeys, cold: &ColdKeys) -> Step {
        let step = self.walk.as_mut().map_or(Step::End, |walk| walk.next(keys, cold, Reach::Values));
        self.walk.take_if(|_| matches!(step, Step::End));
        step
    }

    /// Changes a star's count, if the walk has visited this key.
    pub(crate) fn adjust(&mut self, star: StarId, key: &Key, change: i64) {
        if self.is_active && self.walk.as_ref().is_none_or(|walk| walk.has_passed(star, key)) {
            let count = self.counts.entry(star).or_default();
            *count = count.saturating_add_signed(change);
        }
    }

    /// Records that a star has no cold keys any more.
    pub(super) fn clear(&mut self, star: StarId) {
        self.counts.remove(&star);
    }
}
