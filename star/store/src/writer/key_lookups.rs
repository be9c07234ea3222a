//! Answers the protocol's questions about cold keys, and loads the keys that reads of their index have found.

use star_core::{
    Clock, Key, StarId, Time,
    store::{Availability, KeyIndex, KeyScan, Object, prelude::*},
};
use star_journal::{IndexResult, Record};

use super::{
    MappedStore,
    cold::{
        Load,
        cache::{Lookup, Unreadable},
    },
};

const NO_MEMORY: &str = "its memory is full of changed keys, and no checkpoint of its key index has ended";

impl MappedStore {
    /// Returns the object of a cold key, whose value must be in memory.
    pub(super) fn cold_object(&self, key: &Key) -> Option<Object<'_>> {
        let record = self.cold.cold_record(key)?;
        record.object().or_else(|| {
            let header = record.header();
            let value = self.tiering.fetch_cache.get(key, header.version);
            let value = value.expect("a value is used only after it was fetched: see `missing_bytes`");
            Some(Object { value, encoding: header.encoding, version: header.version })
        })
    }

    /// Implements [`star_core::store::Space::missing_bytes`] for a key that is not resident. Values are read only for resident keys.
    pub(super) fn missing_cold_bytes(&self, key: &Key) -> usize {
        let Some(record) = self.cold.cold_record(key) else { return 0 };
        let Some(stored) = record.stored().filter(|_| self.tiering.fetch_cache.get(key, record.version()).is_none())
        else {
            return 0;
        };
        let is_refused = self.tiering.faults.of(key).is_some();
        if !is_refused && self.cold.load_later(key) {
            self.request_turn();
        }
        (stored.value_bytes as usize).max(1)
    }

    /// Handles the reads of indexes that have ended, and adds the keys that the server may wait for to `fetched`.
    #[inline]
    pub(super) fn finish_lookups(&mut self, fetched: &mut Vec<Key>) {
        if !self.cold.is_idle() {
            self.take_results(fetched);
        }
    }

    #[inline(never)]
    fn take_results(&mut self, fetched: &mut Vec<Key>) {
        let now = Clock.now();
        self.load_requested(now, fetched);
        for (tag, result) in self.cold.take_results(now) {
            match result {
                IndexResult::Key(key, record) => fetched.push(self.on_key(key, tag, Ok(record))),
                IndexResult::DamagedKey(key) => fetched.push(self.on_key(key, tag, Err(Unreadable))),
                IndexResult::Scan(scan, stars) => {
                    self.cold.on_scan(scan, tag, stars, now);
                    fetched.push(Key::new(""));
                }
                IndexResult::Due(star, objects, position) => self.on_due(star, tag, &objects, position),
            }
        }
    }

    fn on_key(&mut self, key: Key, tag: u64, lookup: Lookup<Record>) -> Key {
        if self.cold.end_read(&key, tag)
            && let Ok(Some(record)) = &lookup
        {
            self.load_key(&key, record);
        }
        self.cold.cache.insert(key.clone(), tag, lookup);
        key
    }

    fn on_due(&mut self, star: StarId, tag: u64, objects: &[(Key, Record)], position: Vec<u8>) {
        let is_complete = tag >= self.cold.generation_of(star)
            && objects.iter().all(|(key, record)| {
                self.load_key(key, record) || self.find(key).is_some() || self.cold.is_changed(star, key.as_str())
            });
        self.cold.end_due_read(star, position, is_complete);
    }

    /// Moves the cached keys that were asked for into the mapped file.
    fn load_requested(&mut self, now: Time, fetched: &mut Vec<Key>) {
        for (key, is_awaited) in self.cold.cache.to_load.take() {
            let record = self.cold.record_to_load(&key, is_awaited && !self.is_resident(&key));
            let is_done = record.is_none_or(|record| self.load_key(&key, &record) || self.is_resident(&key));
            if !is_awaited {
                continue;
            }
            match self.cold.end_load(now, &key, is_done) {
                Load::Done => {}
                Load::Postponed => continue,
                Load::Refused => self.tiering.faults.mark_inaccessible(&key, NO_MEMORY),
            }
            fetched.push(key);
        }
    }
}

impl KeyIndex for MappedStore {
    fn fetch_key(&self, key: &Key, by_client: bool) -> Availability {
        self.cold.fetch_key(key, by_client, || self.is_resident(key))
    }

    fn fetch_scan(&self, scan: &KeyScan) -> Availability {
        self.cold.fetch_scan(scan)
    }

    fn has_cold_keys(&self, star: StarId) -> bool {
        self.cold.has_cold_keys(star)
    }

    fn awaits_checkpoint(&self) -> bool {
        self.awaits_flush() && self.cold.has_flush_in_flight()
    }

    fn will_have_space(&self, value_bytes: usize) -> bool {
        self.cold.is_enabled
            && value_bytes as u64 <= self.allocator.limit_bytes() / 16
            && self.has_disk_room()
            && self.journaling.as_ref().is_some_and(|journaling| !journaling.is_idle)
    }

    fn damaged_since(&self, star: StarId) -> Option<Time> {
        self.cold.damaged_since(star)
    }
}
