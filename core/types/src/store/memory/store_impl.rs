//! [`MemoryStore`] as the [`Store`] that the protocols drive.

use std::cell::RefCell;

use super::{ColdKeys, DiskReads, MemoryStore, Placed, Snapshot};
use crate::{
    ids::{Seq, StarId, Version},
    key::Key,
    note::Note,
    object::Catalog,
    store::{
        Commit, Entry, Header, Hint, Journal, JournalUsage, KeyIndex, Modified, NoSpace, Object, Objects, Place,
        ReadersUsage, Repair, Space, Store, StoredEncoding, Summary, Usage, ValueFault, ValueRef, first_keys,
    },
    time::Time,
};

impl Objects for MemoryStore {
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

    fn place_value(&mut self, key: &Key, encoding: impl Into<StoredEncoding>, value: &[u8]) -> Result<Place, NoSpace> {
        let place = self.place(key, encoding, value.len())?;
        self.fill(place, 0, value);
        Ok(place)
    }

    fn place_in_reserve(&mut self, key: &Key, encoding: StoredEncoding, value_bytes: usize) -> Result<Place, NoSpace> {
        self.place(key, encoding, value_bytes)
    }

    fn placed(&self, place: Place) -> &[u8] {
        &self.places[&place.0].value
    }

    fn discard(&mut self, place: Place) {
        let placed = self.places.remove(&place.0).expect("a place is discarded only once");
        self.used_bytes -= placed.value.len() as u64;
        self.references.places.remove(&place.0);
    }

    fn mark_dirty(&mut self, key: &Key, _: Hint) -> Result<Hint, NoSpace> {
        self.changes += 1;
        self.entries.entry(key.clone()).or_default().dirty = true;
        Ok(Hint::default())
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

    fn commit(&mut self, commit: Commit<'_>) {
        self.publish(commit);
    }

    fn free_replaced(&mut self) {}

    fn publish(&mut self, Commit { key, place, version, modified, dirty, .. }: Commit<'_>) {
        self.places.get_mut(&place.0).expect("a place is published while it is held").modified = modified;
        self.replace(key, Some((place.0, version)), dirty);
        self.mark_if_referenced(key, place, version);
    }

    fn remove(&mut self, key: &Key, dirty: bool) {
        self.replace(key, None, dirty);
    }

    fn get(&self, key: &Key) -> Entry<'_> {
        let Some(slot) = self.visible(key) else { return Entry { object: None, dirty: false } };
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

    fn look_up(&self, key: &Key) -> (Option<Version>, bool) {
        if self.is_hidden(key) { (None, false) } else { Self::look_up(self, key) }
    }

    fn look_for(&self, key: &Key) -> (Option<Version>, Hint) {
        (self.look_up(key).0, Hint::default())
    }

    fn header_of(&self, key: &Key) -> Option<Header<'_>> {
        let (place, version) = self.visible(key)?.object?;
        let Placed { encoding, value, modified } = &self.places[&place];
        Some(Header::new(version, *encoding, value.len(), value).with_time(*modified))
    }

    fn catalog(&self, star: StarId) -> &Catalog {
        &self.catalogs[usize::from(star.0)]
    }

    fn expect<'k>(&self, _keys: impl Iterator<Item = &'k Key> + Clone) {}

    fn prefetch_commits(&self, _writes: impl Iterator<Item = (Hint, Option<Place>)> + Clone) {}

    fn list(&self, star: StarId, prefix: &str, after: Option<&str>, visit: &mut dyn FnMut(&str) -> bool) {
        let start = after.map_or(prefix, |after| after.max(prefix));
        for (key, slot) in self.entries.range(Key::new(start)..) {
            if !key.as_str().starts_with(prefix) {
                // Keys that sort before the prefix cannot come: the range begins at it.
                break;
            }
            let wanted = slot.object.is_some() && key.star(self.stars) == star && Some(key.as_str()) != after;
            if wanted && !self.is_hidden(key) && !visit(key.as_str()) {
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

    fn readers_usage(&self) -> Option<ReadersUsage> {
        None
    }
}

impl Journal for MemoryStore {
    fn note(&mut self, star: StarId, note: &Note) {
        self.notes.insert(star, *note);
    }

    fn note_progress(&mut self, star: StarId, ready: Seq, committed: Seq) {
        if let Some(note) = self.notes.get_mut(&star) {
            note.ready = ready;
            note.committed = committed;
        }
    }

    fn note_applying(&mut self, _star: StarId, _seq: Seq, _key: &Key, _version: Option<Version>) {}

    fn note_version_floor(&mut self, star: StarId, version_floor: Version) {
        if let Some(note) = self.notes.get_mut(&star) {
            note.version_floor = version_floor;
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
        self.append_to_files(self.place_of(key)?)
    }

    fn place_reference(&mut self, key: &Key, encoding: StoredEncoding, value: &ValueRef) -> Result<Place, NoSpace> {
        let place = self.place_value(key, encoding, &value.trailer)?;
        self.references.places.insert(place.0, value.clone());
        Ok(place)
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

    fn journal_usage(&self) -> Option<JournalUsage> {
        None
    }

    fn storage(&self) -> Option<crate::storage::StorageStatus> {
        None
    }

    fn journal_blocked_since(&self) -> Option<Time> {
        None
    }

    fn disk_trouble(&self) -> Option<Time> {
        None
    }

    fn rely_on_journal(&mut self, _relies: bool) {}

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

    fn suspend_snapshots(&mut self, star: StarId) {
        self.damage.requested.remove(&star);
    }

    fn request_snapshot(&mut self, star: StarId) {
        self.damage.requested.insert(star);
        self.damage.unfinished.insert(star);
    }

    fn has_requested_snapshot(&self, star: StarId) -> bool {
        !self.damage.unfinished.contains(&star)
    }
}

impl Space for MemoryStore {
    fn missing_bytes(&self, key: &Key, _: bool) -> usize {
        if let Some(summary) = self.damage.values.get(key) {
            return summary.value_bytes.max(1);
        }
        let (Some(on_disk), Some(place)) = (&self.on_disk, self.place_of(key)) else { return 0 };
        let mut on_disk = on_disk.borrow_mut();
        let value_bytes = self.places[&place].value.len();
        // Request a resident value again, so that it stays resident while the caller waits for other values.
        on_disk.requested.insert(key.clone());
        if on_disk.resident.contains(key) { 0 } else { value_bytes }
    }

    fn fetch_range(&self, key: &Key, range: std::ops::Range<usize>) -> Option<&[u8]> {
        (self.missing_bytes(key, true) == 0)
            .then(|| self.get(key).object.and_then(|object| object.data().get(range)).unwrap_or_default())
    }

    fn take_fetched(&mut self) -> Vec<Key> {
        let mut repaired = std::mem::take(&mut self.damage.repaired);
        repaired.extend(self.cold_keys.iter_mut().flat_map(ColdKeys::take_fetched));
        let Some(on_disk) = &mut self.on_disk else { return repaired };
        let on_disk = on_disk.get_mut();
        on_disk.resident = std::mem::take(&mut on_disk.requested);
        on_disk.resident.iter().cloned().chain(repaired).collect()
    }

    fn free_bytes(&self) -> u64 {
        let usage = self.usage();
        usage.capacity_bytes.saturating_sub(usage.used_bytes)
    }

    fn assured_bytes(&self) -> u64 {
        self.free_bytes()
    }

    fn reserve_ahead(&mut self, _now: Time) -> bool {
        true
    }

    fn keeps_reserve(&self) -> bool {
        true
    }

    fn has_free_entry(&self) -> bool {
        true
    }

    fn placed_values_max(&self) -> u64 {
        u64::MAX
    }

    fn has_reserve_for(&self, _value_bytes: usize) -> bool {
        true
    }

    fn can_spare(&self, _value_bytes: usize) -> bool {
        true
    }

    fn has_disk_room(&self) -> bool {
        !self.damage.is_disk_full
    }

    fn has_disk_room_for(&self, _value_bytes: usize) -> bool {
        self.has_disk_room()
    }

    fn drop_objects(&mut self, star: StarId, count: usize) -> usize {
        let cold = self.drop_cold_keys(star);
        let keys = first_keys(self, star, count);
        keys.iter().for_each(|key| self.remove(key, false));
        keys.len() + cold as usize
    }

    fn reclaim_space(&mut self) {}
}

impl Repair for MemoryStore {
    fn summary(&self, key: &Key) -> Option<Summary> {
        if let Some(summary) = self.damage.values.get(key) {
            return Some(*summary);
        }
        let (place, version) = self.visible(key)?.object?;
        let Placed { encoding, value, .. } = &self.places[&place];
        let digest = Object { value, encoding: *encoding, version }.digest();
        Some(Summary { version, value_bytes: value.len(), digest })
    }

    fn value_fault(&self, key: &Key) -> Option<ValueFault> {
        self.damage.values.contains_key(key).then_some(ValueFault::Damaged)
    }

    fn is_searching_for(&self, _key: &Key) -> bool {
        false
    }

    fn damaged_keys(&self, after: Option<&Key>, count: usize) -> Vec<Key> {
        self.damage.values.keys().filter(|key| after.is_none_or(|after| *key > after)).take(count).cloned().collect()
    }

    fn repair_value(&mut self, key: &Key, version: Version, value: &[u8]) -> bool {
        let (Some(Header { encoding, .. }), Some(place)) = (self.header_of(key), self.place_of(key)) else {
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
        self.publish(Commit { modified, ..Commit::new(key, place, summary.version) });
        self.damage.values.insert(key.clone(), summary);
        Ok(())
    }

    fn accepts_repairs(&self) -> bool {
        true
    }

    fn verify_star(&mut self, _star: StarId, _bytes_per_second: u64) -> bool {
        true
    }

    fn forget_verification(&mut self, _star: StarId) {}
}

impl Store for MemoryStore {
    fn key_index(&self) -> Option<&dyn KeyIndex> {
        self.cold_keys.as_ref().map(|_| self as &dyn KeyIndex)
    }

    fn drop_cold_keys(&mut self, star: StarId) -> u64 {
        let Some(cold) = &mut self.cold_keys else { return 0 };
        cold.repair(star);
        let keys: Vec<Key> =
            self.objects().map(|(key, ..)| key).filter(|key| key.star(self.stars) == star).cloned().collect();
        keys.iter().for_each(|key| self.remove(key, false));
        keys.len() as u64
    }
}
