//! What was recently read from key indexes, and what is being read. Results stay on the heap for a second or two.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    sync::Arc,
    time::Duration,
};

use star_core::{
    Key, StarId, Time,
    collections::Map,
    memory::{Budget, Consumer},
    store::KeyScan,
};
use star_journal::{Interval, Record};
use typed_arena::Arena;

const KEPT_FOR: Duration = Duration::from_secs(1);

/// The most memory of the older keys, of the newer keys, and of the scans.
fn bytes_max() -> usize {
    (Budget::current().share(Consumer::Keys) as usize / 16).clamp(1 << 20, 32 << 20)
}

/// The index is unreadable there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unreadable;

/// What an index has of one key.
pub(crate) type Lookup<R> = Result<Option<R>, Unreadable>;

type StarIntervals = (StarId, Vec<Arc<Interval>>);

pub(super) struct FetchedScan {
    pub(super) asked: ScanInFlight,
    pub(super) tag: u64,
    /// Whether it has arrived in this turn.
    pub(super) is_fresh: bool,
    pub(super) stars: Result<Vec<StarIntervals>, Unreadable>,
    pub(super) bytes: usize,
    pub(super) arrived: Time,
}

pub(super) struct ScanInFlight {
    pub(super) scan: KeyScan,
    /// [`Cache::removals`] when it began. Later removals may make its request visit further keys.
    pub(super) removals: u64,
    /// Whether a flush has outdated its last result.
    pub(super) is_repeated: bool,
}

impl FetchedScan {
    /// Returns the interval of a star that contains a position.
    fn interval_at(&self, star: StarId, position: &[u8]) -> Option<&Arc<Interval>> {
        let stars = self.stars.as_ref().ok()?;
        let intervals = &stars[stars.binary_search_by_key(&star, |(star, _)| *star).ok()?].1;
        let earlier = &intervals[..intervals.partition_point(|interval| *interval.range.start <= *position)];
        earlier.last().filter(|interval| interval.range.contains(position))
    }
}

#[derive(Default)]
pub(crate) struct Cache {
    /// Each key with its tag. The newer ones replace the older ones at intervals.
    newer: Map<Key, (u64, Lookup<Record>)>,
    older: Map<Key, (u64, Lookup<Record>)>,
    newer_bytes: usize,
    older_bytes: usize,
    next_rotation: Time,
    /// The oldest first.
    pub(super) scans: VecDeque<FetchedScan>,
    /// The scan that was last asked for. Only that one is searched.
    pub(super) current_scan: Cell<usize>,
    /// Counts the removed objects.
    pub(super) removals: u64,
    /// The keys in flight, each with whether a client reads it.
    pub(super) keys_in_flight: RefCell<Map<Key, bool>>,
    pub(super) scans_in_flight: RefCell<Vec<ScanInFlight>>,
    /// Cached keys that move into the mapped file at the end of the turn, each with whether a request waits for that.
    pub(crate) to_load: RefCell<Map<Key, bool>>,
    /// What the server's thread has read itself in this turn.
    pub(super) read_now: Arena<Record>,
}

impl Cache {
    /// Returns what is cached of a key with this tag or a later one.
    pub(super) fn get(&self, star: StarId, key: &Key, tag_min: u64) -> Option<Lookup<&Record>> {
        match self.newer.get(key).or_else(|| self.older.get(key)).filter(|(tag, _)| *tag >= tag_min) {
            Some((_, lookup)) => Some(lookup.as_ref().map(Option::as_ref).map_err(|unreadable| *unreadable)),
            None => Some(Ok(self.interval_at(star, key.as_str().as_bytes(), tag_min)?.get(key.as_str()))),
        }
    }

    pub(super) fn interval_at(&self, star: StarId, position: &[u8], tag_min: u64) -> Option<&Arc<Interval>> {
        self.scans.get(self.current_scan.get()).filter(|scan| scan.tag >= tag_min)?.interval_at(star, position)
    }

    pub(crate) fn insert(&mut self, key: Key, tag: u64, lookup: Lookup<Record>) {
        self.newer_bytes +=
            128 + key.len() + lookup.iter().flatten().map(|record| record.as_bytes().len()).sum::<usize>();
        self.newer.insert(key, (tag, lookup));
    }

    /// Drops what is old, or too much. The results of this turn are added afterwards.
    pub(super) fn end_turn(&mut self, now: Time) {
        self.end_step();
        if now >= self.next_rotation || self.newer_bytes > bytes_max() {
            self.next_rotation = now + KEPT_FOR;
            self.older = std::mem::take(&mut self.newer);
            self.older_bytes = std::mem::take(&mut self.newer_bytes);
        }
        let mut bytes = self.scan_bytes();
        while let Some(dropped) =
            self.scans.pop_front_if(|scan| bytes > bytes_max() || now.since(scan.arrived) > KEPT_FOR)
        {
            bytes -= dropped.bytes;
        }
        self.scans.iter_mut().rev().take_while(|scan| scan.is_fresh).for_each(|scan| scan.is_fresh = false);
    }

    /// Returns whether a scan that has had to start again is in flight, or has arrived in this turn.
    pub(super) fn has_repeated_scan(&self) -> bool {
        self.scans_in_flight.borrow().iter().any(|scan| scan.is_repeated)
            || self.scans.iter().rev().take_while(|scan| scan.is_fresh).any(|scan| scan.asked.is_repeated)
    }

    /// Frees the results of blocking reads.
    pub(crate) fn end_step(&mut self) {
        if self.read_now.len() > 0 {
            self.read_now = Arena::new();
        }
    }

    fn scan_bytes(&self) -> usize {
        self.scans.iter().map(|scan| scan.bytes).sum()
    }

    pub(super) fn heap_bytes(&self) -> u64 {
        (self.newer_bytes + self.older_bytes + self.scan_bytes()) as u64
    }

    /// Returns whether nothing is cached or in flight.
    #[inline]
    pub(super) fn is_idle(&mut self) -> bool {
        self.newer_bytes + self.older_bytes == 0
            && self.scans.is_empty()
            && self.keys_in_flight.get_mut().is_empty()
            && self.scans_in_flight.get_mut().is_empty()
            && self.to_load.get_mut().is_empty()
    }
}
