//! Finds cold keys: in the cache, through the reading threads, or as a last resort on the server's own thread.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use star_core::{
    Clock, Key, StarId, Time,
    planted::is_planted,
    store::{Availability, KeyIndex, KeyScan, Object, Store, ValueFault},
};

use super::{
    StarIndex,
    cache::{FetchedScan, Lookup, ScanInFlight, Unreadable},
};
use crate::{
    journal::{IndexJob, IndexResult, IndexTree, Interval, Record},
    writer::MappedStore,
};

/// The most scans in flight. Each may return some megabytes.
const SCANS_MAX: usize = 4;

/// Reads wait this long for a flush that frees memory. They are then refused, because flushes may be failing.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3);
const NO_MEMORY: &str = "its memory is full of changed keys, and no checkpoint of its key index has ended";

impl MappedStore {
    /// Returns what is known of a key that is not resident. `None` if its index must be read.
    pub(super) fn cached_lookup<'s>(&'s self, index: &StarIndex, key: &Key) -> Option<Lookup<&'s Record>> {
        if index.cold_tree().is_none() || index.is_changed(key.as_str()) {
            return Some(Ok(None));
        }
        let tag_min = if is_planted("index-outdated-read-used") { 0 } else { index.generation };
        self.cold.cache.get(self.star_of(key), key, tag_min)
    }

    /// Returns the object of a key that is not resident. This blocks on the disk unless the key was fetched.
    pub(super) fn look_up_now(&self, key: &Key) -> Result<Option<&Record>, ValueFault> {
        let Some(index) = self.index_of(key) else { return Ok(None) };
        match (self.cached_lookup(index, key), &index.tree) {
            (None, Some(tree)) => {
                self.count_blocking_read();
                Ok(tree.get(key.as_str())?.map(|record| &*self.cold.cache.read_now.alloc(record)))
            }
            (cached, _) => cached.unwrap_or(Ok(None)).map_err(|Unreadable| ValueFault::Damaged),
        }
    }

    /// Like [`Self::look_up_now`], for callers that cannot fail.
    #[inline]
    pub(in crate::writer) fn cold_record(&self, key: &Key) -> Option<&Record> {
        if self.cold.is_unused() { None } else { self.cold_record_or_stop(key) }
    }

    #[inline(never)]
    fn cold_record_or_stop(&self, key: &Key) -> Option<&Record> {
        self.look_up_now(key).map_err(|fault| self.on_failed_read(self.star_of(key), &fault)).ok()?
    }

    pub(super) fn count_blocking_read(&self) {
        self.cold.blocking_reads.update(|count| count + u64::from(self.journaling.is_some()));
    }

    /// Stops the server, because its caller would take unreadable keys for absent. A replay ends first, and is then repeated.
    pub(super) fn on_failed_read(&self, star: StarId, fault: &ValueFault) {
        assert!(
            self.journaling.is_none(),
            "the key index of star {star} cannot be read ({fault:?}); restart the server"
        );
        self.cold.rejected.borrow_mut().insert(star);
    }

    /// Returns the object of a cold key, whose value must be in memory.
    pub(in crate::writer) fn cold_object(&self, key: &Key) -> Option<Object<'_>> {
        let record = self.cold_record(key)?;
        record.object().or_else(|| {
            let header = record.header();
            let value = self.tiering.fetched_value(key, header.version);
            let value = value.expect("a value is used only after it was fetched: see `missing_bytes`");
            Some(Object { value, encoding: header.encoding, version: header.version })
        })
    }

    /// Implements [`star_core::store::Store::missing_bytes`] for a key that is not resident. Values are read only for resident keys.
    pub(in crate::writer) fn missing_cold_bytes(&self, key: &Key) -> usize {
        let Some(record) = self.cold_record(key) else { return 0 };
        let Some(stored) = record.stored().filter(|_| self.tiering.fetched_value(key, record.version()).is_none())
        else {
            return 0;
        };
        let is_refused = self.tiering.faults.of(key).is_some();
        if !is_refused && self.cold.cache.to_load.borrow_mut().insert(key.clone(), true) != Some(true) {
            self.request_turn();
        }
        (stored.value_bytes as usize).max(1)
    }

    /// Handles the reads of indexes that have ended, and adds the keys that the server may wait for to `fetched`.
    #[inline]
    pub(in crate::writer) fn finish_lookups(&mut self, fetched: &mut Vec<Key>) {
        if !self.cold.is_unused() || !self.cold.cache.is_idle() {
            self.take_results(fetched);
        }
    }

    #[inline(never)]
    fn take_results(&mut self, fetched: &mut Vec<Key>) {
        let now = Clock.now();
        self.load_requested(now, fetched);
        self.cold.cache.end_turn(now);
        let results = self.cold.reader.as_ref().map(|reader| reader.take_results()).unwrap_or_default();
        for (tag, result) in results {
            match result {
                IndexResult::Key(key, record) => fetched.push(self.on_key(key, tag, Ok(record))),
                IndexResult::DamagedKey(key) => fetched.push(self.on_key(key, tag, Err(Unreadable))),
                IndexResult::Scan(scan, stars) => {
                    self.on_scan(scan, tag, stars, now);
                    fetched.push(Key::new(""));
                }
                IndexResult::Due(star, objects, position) => self.on_due(star, tag, &objects, position),
                _ => {}
            }
        }
    }

    fn on_key(&mut self, key: Key, tag: u64, lookup: Lookup<Record>) -> Key {
        let by_client = self.cold.cache.keys_in_flight.get_mut().remove(&key) == Some(true);
        if let Ok(Some(record)) = &lookup
            && by_client
            && (tag >= self.cold.generation_of(self.star_of(&key)) || is_planted("index-outdated-read-used"))
        {
            self.load_key(&key, record);
        }
        self.cold.cache.insert(key.clone(), tag, lookup);
        key
    }

    fn on_scan(&mut self, scan: KeyScan, tag: u64, stars: Option<Vec<(StarId, Vec<Interval>)>>, now: Time) {
        let cache = &mut self.cold.cache;
        let in_flight = cache.scans_in_flight.get_mut().extract_if(.., |asked| asked.scan == scan).next();
        let (removals, is_repeated) = in_flight.map_or((0, false), |asked| (asked.removals, asked.is_repeated));
        let bytes = 256 + stars.iter().flatten().flat_map(|(_, all)| all).map(Interval::heap_bytes).sum::<usize>();
        let share = |(star, intervals): (StarId, Vec<Interval>)| (star, intervals.into_iter().map(Arc::new).collect());
        let stars = stars.map(|stars| stars.into_iter().map(share).collect()).ok_or(Unreadable);
        cache.scans.push_back(FetchedScan {
            scan,
            tag,
            removals,
            is_fresh: true,
            is_repeated,
            stars,
            bytes,
            arrived: now,
        });
    }

    /// Moves the cached keys that were asked for into the mapped file.
    fn load_requested(&mut self, now: Time, fetched: &mut Vec<Key>) {
        for (key, is_awaited) in self.cold.cache.to_load.take() {
            let cached = || self.cached_lookup(self.index_of(&key)?, &key)?.ok()?;
            let record =
                if is_awaited && !self.is_resident(&key) { self.look_up_now(&key).ok().flatten() } else { cached() }
                    .cloned();
            let is_done = record.is_none_or(|record| self.load_key(&key, &record) || self.is_resident(&key));
            if !is_awaited {
                continue;
            }
            if is_done {
                self.cold.loads_fail_since = None;
            } else if now.since(*self.cold.loads_fail_since.get_or_insert(now)) < LOAD_TIMEOUT {
                self.cold.cache.to_load.get_mut().insert(key, true);
                continue;
            } else {
                self.tiering.faults.mark_inaccessible(&key, NO_MEMORY);
            }
            fetched.push(key);
        }
    }
}

impl KeyIndex for MappedStore {
    fn fetch_key(&self, key: &Key, by_client: bool) -> Availability {
        let Some(index) = self.index_of(key) else { return Availability::Ready };
        let (Some(tree), Some(reader)) = (index.cold_tree(), &self.cold.reader) else { return Availability::Ready };
        if self.is_resident(key) {
            return Availability::Ready;
        }
        let cache = &self.cold.cache;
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
                reader.submit(self.cold.generation, IndexJob::Get(Arc::clone(tree), key.clone()));
                Availability::Pending
            }
        }
    }

    fn fetch_scan(&self, scan: &KeyScan) -> Availability {
        let indexes = || scan.stars.iter().filter_map(|star| self.cold.stars.get(star));
        let has_cold_keys = indexes().any(|index| index.cold_tree().is_some());
        let Some(reader) = self.cold.reader.as_ref().filter(|_| has_cold_keys) else { return Availability::Ready };
        let cache = &self.cold.cache;
        let is_current = |fetched: &FetchedScan| indexes().all(|index| index.generation <= fetched.tag);
        let is_usable = |fetched: &FetchedScan| {
            fetched.scan == *scan && (fetched.is_fresh || fetched.removals == cache.removals) && is_current(fetched)
        };
        if let Some(place) = cache.scans.iter().rposition(is_usable) {
            cache.current_scan.set(place);
            return if cache.scans[place].stars.is_ok() { Availability::Ready } else { Availability::Damaged };
        }
        let mut in_flight = cache.scans_in_flight.borrow_mut();
        if in_flight.len() < SCANS_MAX && in_flight.iter().all(|asked| asked.scan != *scan) {
            let last = cache.scans.iter().rfind(|fetched| fetched.scan == *scan);
            let is_repeated = last.is_some_and(|last| !is_current(last)) && !is_planted("index-scan-starts-again");
            in_flight.push(ScanInFlight { scan: scan.clone(), removals: cache.removals, is_repeated });
            let sources = indexes().filter_map(|index| Some((index.tree.clone()?, Arc::clone(&index.removed))));
            reader.submit(self.cold.generation, IndexJob::Scan(scan.clone(), sources.collect()));
        }
        Availability::Pending
    }

    fn has_cold_keys(&self, star: StarId) -> bool {
        self.cold.stars.get(&star).is_some_and(|index| index.cold_tree().is_some())
    }

    fn awaits_checkpoint(&self) -> bool {
        Self::awaits_flush(self) && self.has_flush_in_flight()
    }

    fn will_have_space(&self, value_bytes: usize) -> bool {
        self.cold.is_enabled.load(Relaxed)
            && value_bytes as u64 <= self.allocator.limit_bytes() / 16
            && self.has_disk_room()
            && self.journaling.as_ref().is_some_and(|journaling| !journaling.is_idle)
    }

    fn damaged_since(&self, star: StarId) -> Option<Time> {
        self.cold.stars.get(&star)?.tree.as_deref().and_then(IndexTree::damaged_since)
    }
}
