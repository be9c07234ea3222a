//! [`MemoryStore`]: a store on the heap for tests and simulations, with a simulated journal (write-ahead log) and injectable
//! disk faults.

mod cold_keys;
mod store_impl;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use self::cold_keys::ColdKeys;
use super::{Commit, Modified, Object, Place, StoredEncoding, Summary, ValueFault, ValueFiles, ValueRef, prelude::*};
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

/// A star as it was at the end of a turn.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The star.
    pub star: StarId,
    /// The protocol's encoded state for the star.
    pub state: Vec<u8>,
    /// Its objects. A plain value with a time has [a trailer](Trailer::for_plain) here.
    pub objects: Vec<(Key, StoredEncoding, Version, Vec<u8>)>,
    /// Whether it answers [`crate::store::Journal::request_snapshot`].
    pub is_requested: bool,
}

#[derive(Debug, Default)]
struct References {
    files: Option<Arc<dyn ValueFiles>>,
    /// The places that hold only the trailer of their value.
    places: Map<u64, ValueRef>,
}

impl References {
    fn read(&self, key: &Key, encoding: StoredEncoding, value: &ValueRef) -> Result<Vec<u8>, ValueFault> {
        self.files.as_ref().ok_or(ValueFault::Damaged)?.read_value(key, encoding, value)
    }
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

    /// Removes and returns the journal batches written so far, with their numbers.
    pub fn take_written(&mut self) -> Vec<(u64, Vec<u8>)> {
        std::mem::take(&mut self.written)
    }

    /// Marks all batches up to `batch` as synced to disk.
    pub fn now_synced(&mut self, batch: u64) {
        self.synced = batch;
    }

    /// Returns whether the server has called [`crate::store::Journal::settle_journal`] since the last call.
    pub fn take_settled(&mut self) -> bool {
        std::mem::take(&mut self.is_settled)
    }

    /// Requests a snapshot of a star at the end of the next turn.
    pub fn want_snapshot(&mut self, star: StarId) {
        self.wanted = Some(star);
    }

    /// Removes and returns the snapshots taken so far.
    pub fn take_snapshots(&mut self) -> Vec<Snapshot> {
        std::mem::take(&mut self.snapshots)
    }

    /// Marks the requested snapshot of a star as written to disk.
    pub fn finish_requested_snapshot(&mut self, star: StarId) {
        self.damage.unfinished.remove(&star);
    }

    /// Takes the latest checkpoint, with the number of its batch.
    pub fn take_checkpoint(&mut self) -> Option<(u64, Vec<u8>)> {
        self.damage.checkpoint.take()
    }

    /// Sets whether the journal's disk is nearly full.
    pub fn set_disk_full(&mut self, is_full: bool) {
        self.damage.is_disk_full = is_full;
    }

    /// Loads the objects of a snapshot. The store must have no objects of that star.
    pub fn restore(&mut self, snapshot: &Snapshot) {
        for (key, encoding, version, value) in &snapshot.objects {
            let (value, encoding, modified) = match Trailer::split_plain(value).filter(|_| encoding.plain().is_none()) {
                Some((data, encoding, time)) => (data, encoding.into(), Modified::from_bytes(time)),
                None => (&value[..], *encoding, Modified::NONE),
            };
            let place = self.place_value(key, encoding, value).expect("the snapshot fits into the store");
            self.publish(Commit { modified, ..Commit::new(key, place, *version) });
        }
    }

    fn snapshot_objects(&self, star: StarId) -> Vec<(Key, StoredEncoding, Version, Vec<u8>)> {
        let of_star = self.entries.iter().filter(|(key, _)| key.star(self.stars) == star);
        let objects = of_star.filter_map(|(key, slot)| {
            let (place, version) = slot.object?;
            let Placed { encoding, value, modified } = &self.places[&place];
            Some(match encoding.plain().filter(|_| *modified != Modified::NONE) {
                Some(plain) => {
                    let trailer = Trailer::for_plain(plain, value.len(), *modified);
                    (key.clone(), StoredEncoding::Extended, version, [&value[..], &trailer].concat())
                }
                None => (key.clone(), *encoding, version, value.clone()),
            })
        });
        objects.collect()
    }

    /// Resolves the references of a journal in these files.
    #[must_use]
    pub fn with_value_files(mut self, files: Arc<dyn ValueFiles>) -> Self {
        self.references.files = Some(files);
        self
    }

    /// Reads the value of an object that was published by reference. `None` for other objects, and if the value is unreadable.
    pub fn read_referenced(&self, key: &Key) -> Option<Vec<u8>> {
        let place = self.place_of(key)?;
        self.references.read(key, self.places[&place].encoding, self.references.places.get(&place)?).ok()
    }

    fn append_to_files(&self, place: u64) -> Option<ValueRef> {
        let placed @ Placed { encoding, value, .. } = &self.places[&place];
        let location = self.references.files.as_ref()?.append_value(value)?;
        let digest = Object { value, encoding: *encoding, version: Version(0) }.digest();
        Some(ValueRef::new(location, value.len() as u32, digest, placed.trailer().map_or(&[], Trailer::as_bytes)))
    }

    /// Marks a newly published object as damaged if its place holds a reference.
    fn mark_if_referenced(&mut self, key: &Key, place: Place, version: Version) {
        if let Some(ValueRef { value_bytes, digest, .. }) = self.references.places.get(&place.0) {
            self.damage
                .values
                .insert(key.clone(), Summary { version, value_bytes: *value_bytes as usize, digest: *digest });
        }
    }

    /// Gives a place all bytes of its value, of which it may hold only the trailer.
    fn refill(&mut self, place: u64, value: &[u8]) {
        self.references.places.remove(&place);
        let placed = self.places.get_mut(&place).expect("an object has a place");
        self.used_bytes += (value.len() - placed.value.len()) as u64;
        placed.value = value.to_vec();
    }

    /// Simulates a [`KeyIndex`](super::KeyIndex) that has all keys.
    #[must_use]
    pub fn with_keys_on_disk(mut self) -> Self {
        self.cold_keys = Some(ColdKeys::default());
        self
    }

    /// Sets whether a key that was not fetched reads as absent, so that a missing wait for the index has a visible effect.
    pub fn hide_cold_keys(&self, is_hidden: bool) {
        self.cold_keys.iter().for_each(|cold| cold.is_strict.set(is_hidden));
    }

    /// Makes a star's index unreadable for one key.
    pub fn damage_key(&mut self, key: &Key, now: Time) {
        let star = key.star(self.stars);
        self.cold_keys.iter_mut().for_each(|cold| cold.damaged.push((star, key.as_str().into(), now)));
    }

    fn is_in_memory(&self, cold: &ColdKeys, key: &Key) -> bool {
        cold.resident.contains(key)
            || self.entries.get(key).is_some_and(|slot| slot.dirty)
            || self.damage.values.contains_key(key)
    }

    /// Returns whether a key reads as absent, whatever it has.
    #[inline]
    fn is_hidden(&self, key: &Key) -> bool {
        self.cold_keys.as_ref().is_some_and(|cold| {
            cold.is_strict.get()
                && !self.is_in_memory(cold, key)
                && !cold.has_scanned(key.star(self.stars), key.as_str())
        })
    }
}
