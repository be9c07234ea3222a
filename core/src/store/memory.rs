//! [`MemoryStore`]: a store on the heap for tests and simulations, with a simulated journal (write-ahead log) and injectable
//! disk faults.

mod cold_keys;
mod journal;
mod references;
mod snapshot;
mod store_impl;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

pub use self::snapshot::Snapshot;
use self::{cold_keys::ColdKeys, references::References};
use super::{Modified, Place, StoredEncoding, Summary, prelude::*};
use crate::{
    collections::Map,
    ids::{StarId, Version},
    key::Key,
    note::Note,
    object::{Catalog, Trailer},
    time::Time,
};

/// A store on the heap, for the simulator, for tests, and as the reference that other stores are compared with.
#[derive(Debug)]
pub struct MemoryStore {
    stars: u16,
    capacity_bytes: u64,
    used_bytes: u64,
    objects: u64,
    changes: u64,
    places: Map<u64, Placed>,
    next_place: u64,
    entries: BTreeMap<Key, Slot>,
    catalogs: Vec<Catalog>,
    /// The argument of the last [`crate::store::Objects::set_lease`].
    pub lease_until: Time,
    /// The stars for which readers may serve reads.
    pub serving: BTreeSet<StarId>,
    notes: BTreeMap<StarId, Note>,
    /// Journal batches not yet collected by [`Self::take_written`], and the number of the last synced batch.
    written: Vec<(u64, Vec<u8>)>,
    synced: u64,
    is_settled: bool,
    /// The star to snapshot next, and the snapshots not yet collected by [`Self::take_snapshots`].
    wanted: Option<StarId>,
    snapshots: Vec<Snapshot>,
    /// Set if the store simulates evicted values.
    on_disk: Option<RefCell<DiskReads>>,
    /// Set if the store simulates a key index.
    cold_keys: Option<ColdKeys>,
    damage: Damage,
    references: References,
}

/// Injected faults of a store and its journal, and the state of their repair.
#[derive(Debug, Default)]
struct Damage {
    is_disk_full: bool,
    /// The objects whose bytes cannot be read.
    values: BTreeMap<Key, Summary>,
    /// Repaired keys that [`crate::store::Space::take_fetched`] has not returned yet.
    repaired: Vec<Key>,
    /// The stars whose requested snapshots have not begun, and those whose snapshots are not on disk.
    requested: BTreeSet<StarId>,
    unfinished: BTreeSet<StarId>,
    /// The latest checkpoint not yet collected, with the number of its batch.
    checkpoint: Option<(u64, Vec<u8>)>,
}

/// The simulated reads of evicted values from disk.
#[derive(Debug, Default)]
struct DiskReads {
    resident: BTreeSet<Key>,
    requested: BTreeSet<Key>,
}

#[derive(Debug)]
struct Placed {
    encoding: StoredEncoding,
    value: Vec<u8>,
    modified: Modified,
}

impl Placed {
    fn trailer(&self) -> Option<Trailer<'_>> {
        self.encoding.trailer(&self.value)
    }
}

#[derive(Debug, Default)]
struct Slot {
    object: Option<(u64, Version)>,
    dirty: bool,
}

impl MemoryStore {
    /// Creates a store for a cluster of `stars` stars that holds at most `capacity_bytes` bytes of values.
    pub fn new(stars: u16, capacity_bytes: u64) -> Self {
        Self {
            stars,
            capacity_bytes,
            used_bytes: 0,
            objects: 0,
            changes: 0,
            places: Map::default(),
            next_place: 0,
            entries: BTreeMap::new(),
            catalogs: vec![Catalog::default(); stars.into()],
            lease_until: Time::ZERO,
            serving: BTreeSet::new(),
            notes: BTreeMap::new(),
            written: Vec::new(),
            synced: 0,
            is_settled: false,
            wanted: None,
            snapshots: Vec::new(),
            on_disk: None,
            cold_keys: None,
            damage: Damage::default(),
            references: References::default(),
        }
    }

    /// Treats every value as evicted. [`crate::store::Objects::get`] panics unless the value was requested and fetched first.
    #[must_use]
    pub fn with_values_on_disk(mut self) -> Self {
        self.on_disk = Some(RefCell::default());
        self
    }

    /// Makes the bytes of a key's object unreadable.
    pub fn damage_value(&mut self, key: &Key) {
        let (Some(summary), Some(place)) = (self.summary(key), self.place_of(key)) else { return };
        // A trailer is never only on disk.
        let trailer = self.places[&place].trailer();
        if trailer.is_none_or(|trailer| !trailer.has_runs()) {
            let data_bytes = summary.value_bytes - trailer.map_or(0, |trailer| trailer.as_bytes().len());
            self.damage.values.insert(key.clone(), summary);
            self.fill(Place(place), 0, &vec![0; data_bytes]);
        }
    }

    /// Returns what survives a process crash: the published objects, all clean, and the progress records. The lease is gone.
    #[must_use]
    pub fn after_crash(mut self) -> Self {
        self.entries.retain(|_, slot| slot.object.is_some());
        self.entries.values_mut().for_each(|slot| slot.dirty = false);
        let published: BTreeSet<u64> =
            self.entries.values().filter_map(|slot| slot.object.map(|(place, _)| place)).collect();
        self.places.retain(|place, _| published.contains(place));
        self.used_bytes = self.places.values().map(|placed| placed.value.len() as u64).sum();
        self.lease_until = Time::ZERO;
        self.serving = BTreeSet::new();
        self
    }

    /// Iterates over all committed objects in key order. Replicas must agree on these.
    pub fn objects(&self) -> impl Iterator<Item = (&Key, Version, &[u8])> {
        self.entries.iter().filter_map(|(key, slot)| {
            let (place, version) = slot.object?;
            Some((key, version, self.places[&place].value.as_slice()))
        })
    }

    /// Returns a counter that grows with every change of an object or a dirty mark.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns a key's version and whether the key is dirty, without reading its value.
    pub fn look_up(&self, key: &Key) -> (Option<Version>, bool) {
        let slot = self.entries.get(key);
        slot.map_or((None, false), |slot| (slot.object.map(|(_, version)| version), slot.dirty))
    }

    /// Iterates over the keys that are marked dirty.
    pub fn dirty_keys(&self) -> impl Iterator<Item = &Key> {
        self.entries.iter().filter(|(_, slot)| slot.dirty).map(|(key, _)| key)
    }

    /// Returns the number of values that are placed but not published.
    pub fn unpublished(&self) -> usize {
        self.places.len() - self.entries.values().filter(|slot| slot.object.is_some()).count()
    }

    /// Returns the place of a key's object, also if the key is hidden.
    fn place_of(&self, key: &Key) -> Option<u64> {
        Some(self.entries.get(key)?.object?.0)
    }

    fn visible(&self, key: &Key) -> Option<&Slot> {
        self.entries.get(key).filter(|_| !self.is_hidden(key))
    }

    fn replace(&mut self, key: &Key, object: Option<(u64, Version)>, dirty: bool) {
        self.changes += 1;
        self.damage.values.remove(key);
        self.cold_keys.iter_mut().for_each(|cold| cold.keep(key));
        let slot = self.entries.entry(key.clone()).or_default();
        slot.dirty = dirty;
        self.objects += u64::from(object.is_some());
        let old = std::mem::replace(&mut slot.object, object);
        self.objects -= u64::from(old.is_some());
        if slot.object.is_none() && !dirty {
            self.entries.remove(key);
        }
        let catalog = &mut self.catalogs[usize::from(key.star(self.stars).0)];
        old.iter().for_each(|(place, _)| catalog.remove(key, self.places[place].trailer()));
        object.iter().for_each(|(place, _)| catalog.add(key, self.places[place].trailer()));
        if let Some((place, _)) = old {
            self.discard(Place(place));
        }
    }
}
