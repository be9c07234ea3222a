//! Decides when keys leave the mapped file, which ones, and when they return.
//!
//! One hand sweeps the pages in order, and new blocks fill the pages behind it, so the oldest keys go first. A key that is still
//! in use comes back with its next read. That costs about as much as the detour through the server by which CLOCK would detect its use.

use std::time::Duration;

use star_core::Time;

/// [`Occupancy::load`] is in these parts of the store.
const PARTS: u64 = 64;

/// From this load on, stars get an index and keys are evicted.
pub(super) const EVICTED_FROM: u64 = 48;

/// From this load on, writes wait for flushes.
pub(super) const THROTTLED_FROM: u64 = 54;

/// The most blocks that a turn visits, and that an allocation visits. An empty page counts as one.
pub(super) const BLOCKS_PER_TURN: usize = 2048;
const BLOCKS_PER_ALLOCATION: usize = 1 << 18;

/// The pause after a whole sweep that has found nothing. A flush ends it.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// How full the store is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Occupancy {
    /// The memory of keys, stubs and small values.
    pub(crate) key_bytes: u64,
    pub(crate) limit_bytes: u64,
    pub(crate) reserve_bytes: u64,
    /// The resident objects, and the values that are placed. Each takes an entry.
    pub(crate) objects: u64,
    pub(crate) placed: u64,
    pub(crate) entries_limit: u64,
}

impl Occupancy {
    /// Returns how much of the store keys and small values take, in 64ths: of its memory or of its entries, whichever is more.
    pub(crate) fn load(self) -> u64 {
        self.load_with(0, 0)
    }

    pub(super) fn load_with(self, more_bytes: u64, more_keys: u64) -> u64 {
        // Writes become slow, and then fail, near the reserve.
        let usable_bytes = self.limit_bytes.saturating_sub(2 * self.reserve_bytes);
        let of_memory = (self.key_bytes + more_bytes) * PARTS / usable_bytes.max(1);
        of_memory.max(self.entry_load(more_keys))
    }

    fn entry_load(self, more_keys: u64) -> u64 {
        (self.objects + self.placed + more_keys) * PARTS / self.entries_limit
    }

    /// Returns whether keys take so little that no star needs an index.
    #[inline]
    pub(super) fn has_few_keys(self) -> bool {
        2 * self.key_bytes < self.limit_bytes && 2 * (self.objects + self.placed) < self.entries_limit
    }

    /// Returns whether keys should leave memory.
    pub(crate) fn is_high(self) -> bool {
        self.load() >= EVICTED_FROM
    }

    /// Returns whether keys should leave memory for the sake of their entries.
    pub(crate) fn lacks_entries(self) -> bool {
        self.entry_load(0) >= EVICTED_FROM
    }
}

/// What a turn does with keys in the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Balance {
    /// Sweep up to this many blocks, while the occupancy is high.
    Evict(usize),
    /// Load those of [`super::ColdKeys::next_to_load`].
    Load,
    Wait,
}

#[derive(Debug, Default)]
pub(crate) struct Hand {
    page: u64,
    /// The pages since the last eviction.
    idle_pages: u64,
    pub(super) paused_until: Time,
    /// Until then an allocation visits few blocks, because an earlier one has swept in vain.
    exhausted_until: Time,
}

impl Hand {
    /// Moves to the next of this many pages. `None` after a whole sweep without an eviction.
    pub(crate) fn advance(&mut self, pages: u64) -> Option<usize> {
        (self.idle_pages < pages).then(|| {
            self.page = (self.page + 1) % pages;
            self.page as usize
        })
    }

    pub(crate) fn end_page(&mut self, has_evicted: bool) {
        self.idle_pages = if has_evicted { 0 } else { self.idle_pages + 1 };
    }

    /// Pauses background eviction if a whole sweep has found nothing. Returns whether it has.
    pub(crate) fn pause_if_idle(&mut self, now: Time, pages: u64) -> bool {
        let is_idle = self.idle_pages >= pages;
        if is_idle {
            *self = Self { paused_until: now + PAUSE, idle_pages: 0, ..*self };
        }
        is_idle
    }

    /// Ends all pauses, because a flush has made further keys evictable.
    pub(crate) fn resume(&mut self) {
        *self = Self { page: self.page, ..Self::default() };
    }

    /// Returns the most blocks that an allocation may visit.
    pub(crate) fn begin_allocation(&mut self, now: Time) -> usize {
        self.idle_pages = 0;
        if now < self.exhausted_until { BLOCKS_PER_TURN } else { BLOCKS_PER_ALLOCATION }
    }

    /// Records that an allocation with this budget has swept in vain.
    pub(crate) fn fail_allocation(&mut self, now: Time, budget: usize) {
        if budget == BLOCKS_PER_ALLOCATION {
            self.exhausted_until = now + PAUSE;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eviction::cold::ColdKeys;

    #[test]
    fn keys_are_evicted_from_three_quarters_on_until_a_whole_sweep_finds_none() {
        let with = |objects| Occupancy {
            key_bytes: 0,
            limit_bytes: 1 << 20,
            reserve_bytes: 0,
            objects,
            placed: 0,
            entries_limit: 64,
        };
        let mut cold = ColdKeys::new(1);
        assert_eq!(cold.balance(Time::ZERO, with(47)), Balance::Wait);
        assert_eq!(cold.balance(Time::ZERO, with(48)), Balance::Evict(BLOCKS_PER_TURN));
        while cold.hand.advance(4).is_some() {
            cold.hand.end_page(false);
        }
        assert!(cold.hand.pause_if_idle(Time::ZERO, 4));
        assert_eq!(cold.balance(Time::ZERO, with(48)), Balance::Wait);
        cold.hand.resume();
        assert_eq!(cold.balance(Time::ZERO, with(48)), Balance::Evict(BLOCKS_PER_TURN));
    }
}
