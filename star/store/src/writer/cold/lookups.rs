//! Finds cold keys: in the cache, through the reading threads, or as a last resort on the server's own thread.

use std::{sync::Arc, time::Duration};

use star_core::{
    Key, StarId, Time,
    planted::is_planted,
    store::{Availability, KeyScan, ValueFault},
};
use star_journal::{IndexJob, IndexReader, IndexResult, Interval, Record};

use super::{
    ColdKeys, StarIndex,
    cache::{FetchedScan, Lookup, ScanInFlight, Unreadable},
};

/// The most scans in flight. Each may return some megabytes.
const SCANS_MAX: usize = 4;

/// Reads wait this long for a flush that frees memory. They are then refused, because flushes may be failing.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// The outcome of a load that a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Load {
    Done,
    /// It is tried again in the next turn.
    Postponed,
    /// It has lacked memory for too long.
    Refused,
}

impl ColdKeys {
    /// Returns what is known of a key that is not resident. `None` if its index must be read.
    fn cached_lookup<'s>(&'s self, index: &StarIndex, key: &Key) -> Option<Lookup<&'s Record>> {
        if index.cold_tree().is_none() || index.is_changed(key.as_str()) {
            return Some(Ok(None));
        }
        let tag_min = if is_planted("index-outdated-read-used") { 0 } else { index.generation };
        self.cache.get(self.star_of(key), key, tag_min)
    }

    /// Returns the object of a key that is not resident. This blocks on the disk unless the key was fetched.
    fn look_up_now(&self, key: &Key) -> Result<Option<&Record>, ValueFault> {
        let Some(index) = self.index_of(key) else { return Ok(None) };
        match (self.cached_lookup(index, key), &index.tree) {
            (None, Some(tree)) => {
                self.count_blocking_read();
                Ok(tree.get(key.as_str())?.map(|record| &*self.cache.read_now.alloc(record)))
            }
            (cached, _) => cached.unwrap_or(Ok(None)).map_err(|Unreadable| ValueFault::Damaged),
        }
    }

    /// Returns a copy of what [`Self::look_up_now`] finds.
    pub(crate) fn copy_of(&self, key: &Key) -> Result<Option<Record>, ValueFault> {
        self.look_up_now(key).map(Option::<&Record>::cloned)
    }

    /// Like [`Self::look_up_now`], for callers that cannot fail.
    #[inline]
    pub(crate) fn cold_record(&self, key: &Key) -> Option<&Record> {
        if self.is_unused() { None } else { self.cold_record_or_stop(key) }
    }

    #[inline(never)]
    fn cold_record_or_stop(&self, key: &Key) -> Option<&Record> {
        self.look_up_now(key).map_err(|fault| self.on_failed_read(self.star_of(key), &fault)).ok()?
    }

    pub(super) fn count_blocking_read(&self) {
        self.blocking_reads.update(|count| count + u64::from(self.reader.is_some()));
    }

    /// Stops the server, because its caller would take unreadable keys for absent. A replay ends first, and is then repeated.
    pub(super) fn on_failed_read(&self, star: StarId, fault: &ValueFault) {
        assert!(self.reader.is_none(), "the key index of star {star} cannot be read ({fault:?}); restart the server");
        self.rejected.borrow_mut().insert(star);
    }

    /// Implements [`star_core::store::KeyIndex::fetch_key`]. `is_resident` is called only for a star with cold keys.
    pub(crate) fn fetch_key(&self, key: &Key, by_client: bool, is_resident: impl FnOnce() -> bool) -> Availability {
        let Some(index) = self.index_of(key) else { return Availability::Ready };
        let (Some(tree), Some(reader)) = (index.cold_tree(), &self.reader) else { return Availability::Ready };
        if is_resident() {
            return Availability::Ready;
        }
        let cache = &self.cache;
        // This comes before the caches, so that no write overtakes an earlier one that waits for the same key.
        if let Some(is_for_client) = cache.keys_in_flight.borrow_mut().get_mut(key) {
            *is_for_client |= by_client;
            return Availability::Pending;
        }
        match self.cached_lookup(index, key) {
            Some(Err(Unreadable)) => Availability::Damaged,
            Some(Ok(record)) => {
                if by_client && record.is_some() {
                    cache.to_load.borrow_mut().entry(key.clone()).or_default();
                }
                Availability::Ready
            }
            None => {
                cache.keys_in_flight.borrow_mut().insert(key.clone(), by_client);
                reader.submit(self.generation, IndexJob::Get(Arc::clone(tree), key.clone()));
                Availability::Pending
            }
        }
    }

    /// Implements [`star_core::store::KeyIndex::fetch_scan`].
    pub(crate) fn fetch_scan(&self, scan: &KeyScan) -> Availability {
        let indexes = || scan.stars.iter().filter_map(|star| self.stars.get(star));
        let has_cold_keys = indexes().any(|index| index.cold_tree().is_some());
        let Some(reader) = self.reader.as_ref().filter(|_| has_cold_keys) else { return Availability::Ready };
        let cache = &self.cache;
        let is_current = |fetched: &FetchedScan| indexes().all(|index| index.generation <= fetched.tag);
        let is_usable = |fetched: &FetchedScan| {
            fetched.asked.scan == *scan
                && (fetched.is_fresh || fetched.asked.removals == cache.removals)
                && is_current(fetched)
        };
        if let Some(place) = cache.scans.iter().rposition(is_usable) {
            cache.current_scan.set(place);
            return if cache.scans[place].stars.is_ok() { Availability::Ready } else { Availability::Damaged };
        }
        let mut in_flight = cache.scans_in_flight.borrow_mut();
        if in_flight.len() < SCANS_MAX && in_flight.iter().all(|asked| asked.scan != *scan) {
            let last = cache.scans.iter().rfind(|fetched| fetched.asked.scan == *scan);
            let is_repeated = last.is_some_and(|last| !is_current(last)) && !is_planted("index-scan-starts-again");
            in_flight.push(ScanInFlight { scan: scan.clone(), removals: cache.removals, is_repeated });
            let sources = indexes().filter_map(|index| Some((index.tree.clone()?, Arc::clone(&index.removed))));
            reader.submit(self.generation, IndexJob::Scan(scan.clone(), sources.collect()));
        }
        Availability::Pending
    }

    /// Returns whether no read or load is left to handle.
    #[inline]
    pub(crate) fn is_idle(&mut self) -> bool {
        self.is_unused() && self.cache.is_idle()
    }

    /// Ends a turn, and returns the reads that have ended, each with its tag.
    pub(crate) fn take_results(&mut self, now: Time) -> Vec<(u64, IndexResult)> {
        self.cache.end_turn(now);
        self.reader.as_ref().map_or_default(IndexReader::take_results)
    }

    /// Ends the read of a key. Returns whether to load it: a client reads it, and the result is not outdated.
    pub(crate) fn end_read(&mut self, key: &Key, tag: u64) -> bool {
        self.cache.keys_in_flight.get_mut().remove(key) == Some(true)
            && (tag >= self.generation_of(self.star_of(key)) || is_planted("index-outdated-read-used"))
    }

    pub(crate) fn on_scan(&mut self, scan: KeyScan, tag: u64, stars: Option<Vec<(StarId, Vec<Interval>)>>, now: Time) {
        let cache = &mut self.cache;
        let in_flight = cache.scans_in_flight.get_mut().extract_if(.., |asked| asked.scan == scan).next();
        let asked = in_flight.unwrap_or(ScanInFlight { scan, removals: 0, is_repeated: false });
        let bytes = 256 + stars.iter().flatten().flat_map(|(_, all)| all).map(Interval::heap_bytes).sum::<usize>();
        let share = |(star, intervals): (StarId, Vec<Interval>)| (star, intervals.into_iter().map(Arc::new).collect());
        let stars = stars.map(|stars| stars.into_iter().map(share).collect()).ok_or(Unreadable);
        cache.scans.push_back(FetchedScan { asked, tag, is_fresh: true, stars, bytes, arrived: now });
    }

    /// Has a key that a request waits for loaded at the end of the turn. Returns false if that was known.
    pub(crate) fn load_later(&self, key: &Key) -> bool {
        self.cache.to_load.borrow_mut().insert(key.clone(), true) != Some(true)
    }

    /// Returns the object to load for a key. It is read again if it `is_needed`, and no longer cached.
    pub(crate) fn record_to_load(&self, key: &Key, is_needed: bool) -> Option<Record> {
        if is_needed { self.copy_of(key).ok()? } else { self.cached_lookup(self.index_of(key)?, key)?.ok()?.cloned() }
    }

    /// Ends an attempt to load a key that a request waits for.
    pub(crate) fn end_load(&mut self, now: Time, key: &Key, is_done: bool) -> Load {
        if is_done {
            self.loads_fail_since = None;
            Load::Done
        } else if now.since(*self.loads_fail_since.get_or_insert(now)) < LOAD_TIMEOUT {
            self.load_later(key);
            Load::Postponed
        } else {
            Load::Refused
        }
    }
}
