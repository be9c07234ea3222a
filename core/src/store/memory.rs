//! [`MemoryStore`]: an object [`Store`] on the heap for tests and simulations, with a simulated journal (write-ahead log) and injectable
//! disk faults.

mod journal;
mod references;
mod snapshot;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

use self::references::References;
pub use self::snapshot::Snapshot;
use super::{
    Entry, Header, Hint, Modified, NoSpace, Object, Place, Store, StoredEncoding, Summary, Usage, ValueFault, ValueRef,
};
use crate::{
    collections::Map,
    ids::{Seq, StarId, Version},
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
    /// The argument of the last [`Store::set_lease`].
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
    damage: Damage,
    references: References,
}

/// Injected faults of a store and its journal, and the state of their repair.
#[derive(Debug, Default)]
struct Damage {
    is_disk_full: bool,
    /// The objects whose bytes cannot be read.
    values: BTreeMap<Key, Summary>,
    /// Repaired keys that [`Store::take_fetched`] has not returned yet.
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
            damage: Damage::default(),
            references: References::default(),
        }
    }

    /// Treats every value as evicted. [`Store::get`] panics unless the value was requested and fetched first.
    #[must_use]
    pub fn with_values_on_disk(mut self) -> Self {
        self.on_disk = Some(RefCell::default());
        self
    }

    /// Makes the bytes of a key's object unreadable.
    pub fn damage_value(&mut self, key: &Key) {
        if let (Some(summary), Some((place, _))) =
            (self.summary(key), self.entries.get(key).and_then(|slot| slot.object))
        {
            // A trailer is never only on disk.
            let trailer = self.places[&place].trailer();
            if trailer.is_none_or(|trailer| !trailer.has_runs()) {
                let data_bytes = summary.value_bytes - trailer.map_or(0, |trailer| trailer.as_bytes().len());
                self.damage.values.insert(key.clone(), summary);
                self.fill(Place(place), 0, &vec![0; data_bytes]);
            }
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

    fn replace(&mut self, key: &Key, object: Option<(u64, Version)>, dirty: bool) {
        self.changes += 1;
        self.damage.values.remove(key);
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

impl Store for MemoryStore {
    fn place(&mut self, _key: &Key, encoding: impl Into<StoredEncoding>, value_bytes: usize) -> Result<Place, NoSpace> {
        let wanted_bytes = value_bytes as u64;
        if self.used_bytes + wanted_bytes > self.capacity_bytes {
            return Err(NoSpace { wanted_bytes, free_bytes: self.capacity_bytes - self.used_bytes });
        }
        self.used_bytes += wanted_bytes;
        self.next_place += 1;
        let placed = Placed { encoding: encoding.into(), value: vec![0; value_bytes], modified: Modified::NONE };
        self.places.insert(self.next_place, placed);
        Ok(Place(self.next_place))
    }

    fn fill(&mut self, place: Place, offset: usize, bytes: &[u8]) {
        let placed = self.places.get_mut(&place.0).expect("a place is filled while it is held");
        placed.value[offset..offset + bytes.len()].copy_from_slice(bytes);
    }

    fn placed(&self, place: Place) -> &[u8] {
        &self.places[&place.0].value
    }

    fn discard(&mut self, place: Place) {
        let placed = self.places.remove(&place.0).expect("a place is discarded only once");
        self.used_bytes -= placed.value.len() as u64;
        self.references.places.remove(&place.0);
    }

    fn mark_dirty(&mut self, key: &Key) -> Result<(), NoSpace> {
        self.changes += 1;
        self.entries.entry(key.clone()).or_default().dirty = true;
        Ok(())
    }

    fn mark_clean(&mut self, key: &Key) {
        self.changes += 1;
        if let Some(slot) = self.entries.get_mut(key) {
            slot.dirty = false;
            if slot.object.is_none() {
                self.entries.remove(key);
            }
        }
    }

    fn publish(&mut self, key: &Key, place: Place, version: Version, dirty: bool) {
        self.replace(key, Some((place.0, version)), dirty);
        self.mark_if_referenced(key, place, version);
    }

    fn publish_with_time(&mut self, key: &Key, _: Hint, place: Place, written: (Version, Modified), dirty: bool) {
        self.places.get_mut(&place.0).expect("a place is published while it is held").modified = written.1;
        self.publish(key, place, written.0, dirty);
    }

    fn remove(&mut self, key: &Key, dirty: bool) {
        self.replace(key, None, dirty);
    }

    fn get(&self, key: &Key) -> Entry<'_> {
        let Some(slot) = self.entries.get(key) else { return Entry { object: None, dirty: false } };
        assert!(!self.damage.values.contains_key(key), "{key:?} is damaged");
        let is_resident = |on_disk: &RefCell<DiskReads>| on_disk.borrow().resident.contains(key);
        let has_bytes = slot.object.is_some_and(|(place, _)| !self.places[&place].value.is_empty());
        assert!(!has_bytes || self.on_disk.as_ref().is_none_or(is_resident), "{key:?} is only on disk");
        let object = slot.object.map(|(place, version)| {
            let placed = &self.places[&place];
            Object { value: &placed.value, encoding: placed.encoding, version }
        });
        Entry { object, dirty: slot.dirty }
    }

    fn missing_bytes(&self, key: &Key, _: bool) -> usize {
        if let Some(summary) = self.damage.values.get(key) {
            return summary.value_bytes.max(1);
        }
        let (Some(on_disk), Some((place, _))) = (&self.on_disk, self.entries.get(key).and_then(|slot| slot.object))
        else {
            return 0;
        };
        let mut on_disk = on_disk.borrow_mut();
        let value_bytes = self.places[&place].value.len();
        // Request a resident value again, so that it stays resident while the caller waits for other values.
        on_disk.requested.insert(key.clone());
        if on_disk.resident.contains(key) { 0 } else { value_bytes }
    }

    fn take_fetched(&mut self) -> Vec<Key> {
        let repaired = std::mem::take(&mut self.damage.repaired);
        let Some(on_disk) = &mut self.on_disk else { return repaired };
        let on_disk = on_disk.get_mut();
        on_disk.resident = std::mem::take(&mut on_disk.requested);
        on_disk.resident.iter().cloned().chain(repaired).collect()
    }

    fn look_up(&self, key: &Key) -> (Option<Version>, bool) {
        Self::look_up(self, key)
    }

    fn summary(&self, key: &Key) -> Option<Summary> {
        if let Some(summary) = self.damage.values.get(key) {
            return Some(*summary);
        }
        let (place, version) = self.entries.get(key)?.object?;
        let Placed { encoding, value, .. } = &self.places[&place];
        let digest = Object { value, encoding: *encoding, version }.digest();
        Some(Summary { version, value_bytes: value.len(), digest })
    }

    fn list(&self, star: StarId, prefix: &str, after: Option<&str>, visit: &mut dyn FnMut(&str) -> bool) {
        let start = after.map_or(prefix, |after| after.max(prefix));
        for (key, slot) in self.entries.range(Key::new(start)..) {
            if !key.as_str().starts_with(prefix) {
                // Keys that sort before the prefix cannot come: the range begins at it.
                break;
            }
            let wanted = slot.object.is_some() && key.star(self.stars) == star && Some(key.as_str()) != after;
            if wanted && !visit(key.as_str()) {
                break;
            }
        }
    }

    fn set_lease(&mut self, until: Time) {
        self.lease_until = until;
    }

    fn set_serving(&mut self, star: StarId, serving: bool) {
        if serving {
            self.serving.insert(star);
        } else {
            self.serving.remove(&star);
        }
    }

    fn usage(&self) -> Usage {
        let objects = self.objects - self.catalogs.iter().map(Catalog::internal_keys).sum::<u64>();
        Usage { objects, used_bytes: self.used_bytes, capacity_bytes: self.capacity_bytes }
    }

    fn note(&mut self, star: StarId, note: &Note) {
        self.notes.insert(star, *note);
    }

    fn note_progress(&mut self, star: StarId, ready: Seq, committed: Seq) {
        if let Some(note) = self.notes.get_mut(&star) {
            note.ready = ready;
            note.committed = committed;
        }
    }

    fn note_bounds(&mut self, star: StarId, version_floor: Version, youngest: u64) {
        if let Some(note) = self.notes.get_mut(&star) {
            note.version_floor = version_floor;
            note.youngest = youngest;
        }
    }

    fn noted(&self, star: StarId) -> Option<Note> {
        self.notes.get(&star).filter(|note| note.epoch.0 > 0).copied()
    }

    fn write_journal(&mut self, number: u64, records: &mut Vec<u8>, _count: usize) {
        self.written.push((number, std::mem::take(records)));
    }

    fn log_placed(&mut self, place: Place) -> Option<ValueRef> {
        self.append_to_files(place.0)
    }

    fn log_object(&mut self, key: &Key) -> Option<ValueRef> {
        self.append_to_files(self.entries.get(key)?.object?.0)
    }

    fn place_reference(&mut self, key: &Key, encoding: StoredEncoding, value: &ValueRef) -> Result<Place, NoSpace> {
        self.place_trailer(key, encoding, value)
    }

    fn placed_reference(&self, place: Place) -> Option<ValueRef> {
        self.references.places.get(&place.0).cloned()
    }

    fn read_reference(&self, key: &Key, encoding: StoredEncoding, value: &ValueRef) -> Result<Vec<u8>, ValueFault> {
        self.references.read(key, encoding, value)
    }

    fn synced_journal(&self) -> u64 {
        self.synced
    }

    fn settle_journal(&mut self) {
        self.is_settled = true;
    }

    fn wants_snapshot(&mut self) -> Option<StarId> {
        self.damage.requested.first().copied().or_else(|| self.wanted.take())
    }

    fn begin_snapshot(&mut self, star: StarId, state: &[u8]) {
        let objects = self.snapshot_objects(star);
        let is_requested = self.damage.requested.remove(&star);
        self.snapshots.push(Snapshot { star, state: state.to_vec(), objects, is_requested });
    }

    fn checkpoint_journal(&mut self, number: u64, records: &[u8]) {
        self.damage.checkpoint = Some((number, records.to_vec()));
    }

    fn request_snapshot(&mut self, star: StarId) {
        self.damage.requested.insert(star);
        self.damage.unfinished.insert(star);
    }

    fn suspend_snapshots(&mut self, star: StarId) {
        self.damage.requested.remove(&star);
    }

    fn has_requested_snapshot(&self, star: StarId) -> bool {
        !self.damage.unfinished.contains(&star)
    }

    fn has_disk_room(&self) -> bool {
        !self.damage.is_disk_full
    }

    fn value_fault(&self, key: &Key) -> Option<ValueFault> {
        self.damage.values.contains_key(key).then_some(ValueFault::Damaged)
    }

    fn damaged_keys(&self, after: Option<&Key>, count: usize) -> Vec<Key> {
        self.damage.values.keys().filter(|key| after.is_none_or(|after| *key > after)).take(count).cloned().collect()
    }

    fn repair_value(&mut self, key: &Key, version: Version, value: &[u8]) -> bool {
        let (Some(encoding), Some((place, _))) =
            (self.header_of(key).map(|header| header.encoding), self.entries.get(key).and_then(|slot| slot.object))
        else {
            return false;
        };
        let summary =
            Summary { version, value_bytes: value.len(), digest: Object { value, encoding, version }.digest() };
        let fits = self.damage.values.get(key) == Some(&summary);
        if fits {
            self.refill(place, value);
            self.damage.values.remove(key);
            self.damage.repaired.push(key.clone());
        }
        fits
    }

    fn publish_damaged(
        &mut self,
        key: &Key,
        encoding: StoredEncoding,
        summary: Summary,
        trailer: &[u8],
    ) -> Result<(), NoSpace> {
        let (modified, trailer) = Modified::split_trailer(encoding, trailer);
        let place = self.place(key, encoding, summary.value_bytes.max(trailer.len()))?;
        self.fill(place, summary.value_bytes.saturating_sub(trailer.len()), trailer);
        self.publish_with_time(key, Hint::default(), place, (summary.version, modified), false);
        self.damage.values.insert(key.clone(), summary);
        Ok(())
    }

    fn header_of(&self, key: &Key) -> Option<Header<'_>> {
        let (place, version) = self.entries.get(key)?.object?;
        let Placed { encoding, value, modified } = &self.places[&place];
        Some(Header::new(version, *encoding, value.len(), value).with_time(*modified))
    }

    fn catalog(&self, star: StarId) -> &Catalog {
        &self.catalogs[usize::from(star.0)]
    }
}
