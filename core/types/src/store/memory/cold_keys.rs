//! Simulates a [`KeyIndex`] for a [`MemoryStore`]: a key is only on disk unless it is dirty, or was fetched in one of the last turns.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

use compact_str::CompactString;

use super::MemoryStore;
use crate::{
    ids::StarId,
    key::Key,
    store::{Availability, KeyIndex, KeyScan},
    time::Time,
};

/// What was fetched is evicted after this many turns.
const TURNS_KEPT: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct ColdKeys {
    /// Whether a key that was not fetched reads as absent. Otherwise the read stands for one that blocks on the disk.
    pub(super) is_strict: Cell<bool>,
    turn: u64,
    pub(super) resident: BTreeSet<Key>,
    scans: Vec<KeyScan>,
    requested: RefCell<(BTreeSet<Key>, Vec<KeyScan>)>,
    /// For each damaged star, a key that cannot be read, and since when.
    pub(super) damaged: Vec<(StarId, CompactString, Time)>,
}

impl ColdKeys {
    /// Ends a turn, and returns the keys that have arrived.
    pub(super) fn take_fetched(&mut self) -> Vec<Key> {
        self.turn += 1;
        if self.turn.is_multiple_of(TURNS_KEPT) {
            self.resident.clear();
            self.scans.clear();
        }
        let (keys, scans) = self.requested.take();
        let fetched = keys.iter().cloned().chain((!scans.is_empty()).then(|| Key::new(""))).collect();
        self.resident.extend(keys);
        self.scans.extend(scans);
        fetched
    }

    pub(super) fn keep(&mut self, key: &Key) {
        self.resident.insert(key.clone());
    }

    pub(super) fn repair(&mut self, star: StarId) {
        self.damaged.retain(|(damaged, ..)| *damaged != star);
    }

    /// Returns whether a scan that was fetched may have visited this key. Any later key counts.
    pub(super) fn has_scanned(&self, star: StarId, key: &str) -> bool {
        let has_key = |scan: &KeyScan| key.starts_with(scan.prefix.as_str()) && Some(key) >= scan.after.as_deref();
        self.scans.iter().any(|scan| scan.stars.contains(&star) && has_key(scan))
    }
}

impl KeyIndex for MemoryStore {
    fn fetch_key(&self, key: &Key, _: bool) -> Availability {
        let Some(cold) = &self.cold_keys else { return Availability::Ready };
        if cold.damaged.iter().any(|(_, damaged, _)| damaged == key.as_str()) {
            return Availability::Damaged;
        }
        let is_ready = self.is_in_memory(cold, key);
        // A key that is asked for again stays, while its caller waits for other keys.
        if !is_ready || (cold.turn + 1).is_multiple_of(TURNS_KEPT) {
            cold.requested.borrow_mut().0.insert(key.clone());
        }
        if is_ready { Availability::Ready } else { Availability::Pending }
    }

    fn fetch_scan(&self, scan: &KeyScan) -> Availability {
        let Some(cold) = &self.cold_keys else { return Availability::Ready };
        let is_visited = |key: &str| key.starts_with(scan.prefix.as_str()) && Some(key) > scan.after.as_deref();
        if cold.damaged.iter().any(|(star, key, _)| scan.stars.contains(star) && is_visited(key)) {
            return Availability::Damaged;
        }
        let is_ready = cold.scans.contains(scan);
        if !is_ready || (cold.turn + 1).is_multiple_of(TURNS_KEPT) {
            cold.requested.borrow_mut().1.push(scan.clone());
        }
        if is_ready { Availability::Ready } else { Availability::Pending }
    }

    fn has_cold_keys(&self, star: StarId) -> bool {
        self.objects().any(|(key, ..)| key.star(self.stars) == star)
    }

    fn awaits_checkpoint(&self) -> bool {
        false
    }

    fn will_have_space(&self, _: usize) -> bool {
        false
    }

    fn damaged_since(&self, star: StarId) -> Option<Time> {
        self.cold_keys.as_ref()?.damaged.iter().find(|(damaged, ..)| *damaged == star).map(|(.., since)| *since)
    }
}
