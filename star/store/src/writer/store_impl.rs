//! [`MappedStore`] as the [`Store`] that the protocols drive.

use std::ops::Range;

use star_core::{
    Key, StarId, Time, Version,
    ids::Seq,
    note::Note,
    object::Catalog,
    storage::StorageStatus,
    store::{
        self, Entry, Hint, JournalUsage, KeyIndex, Modified, NoSpace, Place, ReadersUsage, Store, StoredEncoding,
        Summary, Usage, ValueFault, ValueFiles, ValueRef,
    },
};
use star_journal::Record;

use super::{Journaling, MappedStore, is_dirty};
use crate::{
    block::{LARGE_BYTES, SHORT_BLOCK_BYTES},
    checksum,
    layout::WORD,
    notes::{Applying, Notes},
};

/// How much of an expected object is asked for: its head, its key and a short value.
const EXPECTED_BYTES: usize = 128;

impl Store for MappedStore {
    fn place(&mut self, key: &Key, encoding: impl Into<StoredEncoding>, value_bytes: usize) -> Result<Place, NoSpace> {
        self.place_block(key, encoding.into(), value_bytes).map(|block| Place(block.at as u64))
    }

    fn fill(&mut self, place: Place, offset: usize, bytes: &[u8]) {
        let block = self.block_of(place);
        let value_bytes = block.shape.value_bytes();
        assert!(
            offset.checked_add(bytes.len()).is_some_and(|end| end <= value_bytes),
            "{} bytes at {offset} do not fit a value of {value_bytes} bytes",
            bytes.len()
        );
        self.memory.write(block.value_at() + offset, bytes);
        if value_bytes >= LARGE_BYTES {
            self.arriving.fill(place.0, offset, bytes);
        }
    }

    fn place_value(&mut self, key: &Key, encoding: impl Into<StoredEncoding>, value: &[u8]) -> Result<Place, NoSpace> {
        let encoding = encoding.into();
        if let Some(place) = self.take_room(key, encoding, value) {
            return Ok(place);
        }
        let block = self.place_block(key, encoding, value.len())?;
        let place = Place(block.at as u64);
        if value.len() < LARGE_BYTES {
            self.memory.write(block.value_at(), value);
            block.note_hash(&self.memory, checksum::of_value(value));
        } else {
            self.fill(place, 0, value);
        }
        Ok(place)
    }

    fn placed(&self, place: Place) -> &[u8] {
        self.value_of(self.block_of(place))
    }

    fn discard(&mut self, place: Place) {
        let block = self.block_of(place);
        if block.shape.value_bytes() >= LARGE_BYTES {
            self.arriving.finish(place.0, 0);
            self.forget_copy(block);
        }
        self.free_block(block);
        self.set_placed(self.placed - 1);
    }

    fn mark_dirty(&mut self, key: &Key) -> Result<(), NoSpace> {
        self.mark_dirty_at(key, Hint::default()).map(drop)
    }

    fn mark_dirty_at(&mut self, key: &Key, hint: Hint) -> Result<Hint, NoSpace> {
        self.mark(key, hint)
    }

    fn mark_clean(&mut self, key: &Key) {
        self.unmark(key);
    }

    fn publish(&mut self, key: &Key, place: Place, version: Version, dirty: bool) {
        self.publish_at(key, Hint::default(), place, version, dirty);
    }

    fn publish_at(&mut self, key: &Key, hint: Hint, place: Place, version: Version, dirty: bool) {
        self.replace_object(key, hint, place, (version, Modified::NONE), dirty);
    }

    fn publish_with_time(&mut self, key: &Key, hint: Hint, place: Place, written: (Version, Modified), dirty: bool) {
        self.replace_object(key, hint, place, written, dirty);
    }

    fn remove(&mut self, key: &Key, dirty: bool) {
        self.remove_object(key, dirty);
    }

    fn get(&self, key: &Key) -> Entry<'_> {
        // The value's cache lines then arrive together with the head's.
        if let Some(slot) = self.index.table.guess(&self.memory, key.hash()) {
            self.memory.prefetch(slot.block_at(), SHORT_BLOCK_BYTES);
        }
        let Some((_, slot, block)) = self.find(key) else {
            return Entry { object: self.cold_object(key), dirty: false };
        };
        Entry {
            object: self.object_at(key, slot, block).or_else(|| self.cold_object(key)),
            dirty: is_dirty(slot, block),
        }
    }

    fn missing_bytes(&self, key: &Key, by_client: bool) -> usize {
        self.fetch_if_evicted(key, by_client)
    }

    fn fetch_range(&self, key: &Key, range: Range<usize>) -> Option<&[u8]> {
        self.range_or_fetch(key, range)
    }

    fn take_fetched(&mut self) -> Vec<Key> {
        let mut keys = self.finish_reads();
        self.finish_lookups(&mut keys);
        keys
    }

    fn look_up(&self, key: &Key) -> (Option<Version>, bool) {
        let cold = || self.cold.cold_record(key).map(Record::version);
        let Some((_, slot, block)) = self.find(key) else { return (cold(), false) };
        (self.version_at(slot, block).or_else(cold), is_dirty(slot, block))
    }

    fn look_for(&self, key: &Key) -> (Option<Version>, Hint) {
        let cold = || self.cold.cold_record(key).map(Record::version);
        let Some((position, slot, block)) = self.find(key) else { return (cold(), Hint::default()) };
        (self.version_at(slot, block).or_else(cold), self.index.hint(position))
    }

    fn summary(&self, key: &Key) -> Option<Summary> {
        let resident = self.find(key).and_then(|(_, slot, block)| self.summary_of(key, slot, block));
        resident.or_else(|| self.cold.cold_record(key).map(Record::summary))
    }

    fn free_bytes(&self) -> u64 {
        self.allocator.free_bytes() + self.evictable_bytes()
    }

    fn assured_bytes(&self) -> u64 {
        self.bytes_that_replicas_have().min(self.bytes_beside_reserve())
    }

    fn reserve_ahead(&mut self, now: Time) -> bool {
        self.update_gauges(now);
        (self.growth.is_none() || self.grow_ahead(now)) && !self.is_close_to_reserve()
    }

    fn keeps_reserve(&self) -> bool {
        self.leaves_free(self.memory_reserve()) || self.leaves_enough_for_few_objects()
    }

    fn has_free_entry(&self) -> bool {
        self.index.has_room_for_key(self.placed) || self.index.can_grow()
    }

    #[inline]
    fn placed_values_max(&self) -> u64 {
        self.index.unused_overflow()
    }

    fn has_reserve_for(&self, value_bytes: usize) -> bool {
        self.reserves_take(value_bytes)
    }

    fn can_spare(&self, value_bytes: usize) -> bool {
        self.reserves_can_spare(value_bytes)
    }

    fn place_in_reserve(&mut self, key: &Key, encoding: StoredEncoding, value_bytes: usize) -> Result<Place, NoSpace> {
        if !self.has_entry_for(key) && !self.index.has_room_in_reserve(self.placed) {
            return Err(self.no_space(value_bytes));
        }
        self.place_with_entry(key, encoding, value_bytes).map(|block| Place(block.at as u64))
    }

    /// With many keys each bucket and each block lies in a page of its own, and to come to them takes longer than all else
    /// that is done for a small object. So all buckets are asked for first, and then the blocks that they name.
    fn expect_soon(&self, key: &Key) {
        self.index.table.prefetch(&self.memory, key.hash());
    }

    fn expect<'k>(&self, keys: impl Iterator<Item = &'k Key> + Clone) {
        keys.clone().for_each(|key| self.index.table.prefetch(&self.memory, key.hash()));
        for slot in keys.filter_map(|key| self.index.table.guess(&self.memory, key.hash())) {
            self.memory.prefetch(slot.block_at(), EXPECTED_BYTES);
        }
    }

    fn expect_placed(&self, place: Place) {
        self.memory.prefetch(place.0 as usize, SHORT_BLOCK_BYTES);
    }

    fn expect_changes(&self, changes: impl Iterator<Item = (Hint, Option<Place>)> + Clone) {
        for (hint, place) in changes.clone() {
            self.memory.prefetch(hint.at as usize * WORD, 1);
            self.memory.prefetch(place.map_or(0, |place| place.0 as usize), 1);
        }
        for slot in changes.filter_map(|(hint, _)| self.index.seen(&*self.memory, hint)) {
            self.memory.prefetch(slot.block_at(), 1);
        }
    }

    fn list(&self, star: StarId, prefix: &str, after: Option<&str>, visit: &mut dyn FnMut(&str) -> bool) {
        self.cold.list_keys(&self.keys, star, prefix, after, visit);
    }

    fn set_lease(&mut self, until: Time) {
        self.header().set_lease(until);
    }

    fn set_serving(&mut self, star: StarId, serving: bool) {
        assert!(star.0 < self.geometry.stars, "star {star} of a cluster of {} stars", self.geometry.stars);
        self.update_serving(star, serving);
    }

    fn usage(&self) -> Usage {
        Usage {
            objects: self.objects + self.cold.count() - self.catalogs.iter().map(Catalog::internal_keys).sum::<u64>(),
            used_bytes: self.allocator.used_bytes(),
            capacity_bytes: self.allocator.limit_bytes(),
        }
    }

    fn note(&mut self, star: StarId, note: &Note) {
        let has_hidden = self.tiering.has_hidden();
        self.tiering.complete_stars.write(Notes::new(&self.memory, &self.geometry), star, note, has_hidden);
    }

    fn note_progress(&mut self, star: StarId, ready: Seq, committed: Seq) {
        Notes::new(&self.memory, &self.geometry).set_progress(star, ready, committed);
    }

    fn note_applying(&mut self, star: StarId, seq: Seq, key: &Key, version: Option<Version>) {
        Notes::new(&self.memory, &self.geometry).set_applying(star, Applying { seq, key_hash: key.hash(), version });
    }

    fn note_version_floor(&mut self, star: StarId, version_floor: Version) {
        Notes::new(&self.memory, &self.geometry).set_version_floor(star, version_floor);
    }

    fn noted(&self, star: StarId) -> Option<Note> {
        self.tiering.complete_stars.read(Notes::new(&self.memory, &self.geometry), star)
    }

    fn write_journal(&mut self, number: u64, records: &mut Vec<u8>, count: usize) {
        self.append_records(number, records, count);
    }

    fn log_placed(&mut self, place: Place) -> Option<ValueRef> {
        self.log_value(self.block_of(place))
    }

    fn log_object(&mut self, key: &Key) -> Option<ValueRef> {
        self.log_value(self.find(key)?.2)
    }

    fn place_reference(&mut self, key: &Key, encoding: StoredEncoding, value: &ValueRef) -> Result<Place, NoSpace> {
        self.place_stub(key, encoding, value)
    }

    fn placed_reference(&self, place: Place) -> Option<ValueRef> {
        let block = self.block_of(place);
        block.is_evicted().then(|| self.location_of(block).to_reference(self.trailer_at(block)))
    }

    fn read_reference(&self, key: &Key, encoding: StoredEncoding, value: &ValueRef) -> Result<Vec<u8>, ValueFault> {
        self.tiering.copies.files().ok_or(ValueFault::Damaged)?.read_value(key, encoding, value)
    }

    fn synced_journal(&self) -> u64 {
        self.journaling
            .as_ref()
            .map_or(0, |journaling| if journaling.is_idle { u64::MAX } else { journaling.engine.ackable_turn() })
    }

    fn settle_journal(&mut self) {
        self.journaling.iter().for_each(|journaling| journaling.engine.settle());
    }

    fn journal_usage(&self) -> Option<JournalUsage> {
        let mut usage = self.journaling.as_ref()?.engine.usage();
        usage.damaged_values = self.tiering.faults.damaged_count();
        usage.damaged_files += self.cold.damaged_stars().count() as u64;
        usage.repairs += self.tiering.faults.repairs;
        self.tiering.scrubber.report(&mut usage);
        Some(usage)
    }

    fn readers_usage(&self) -> Option<ReadersUsage> {
        self.reads.usage()
    }

    fn has_disk_room(&self) -> bool {
        self.journaling.as_ref().is_none_or(Journaling::has_space)
    }

    fn has_disk_room_for(&self, value_bytes: usize) -> bool {
        self.measure_disk_for(value_bytes);
        self.has_disk_room()
    }

    fn journal_blocked_since(&self) -> Option<Time> {
        self.journaling.as_ref().filter(|journaling| !journaling.is_idle)?.engine.blocked_since()
    }

    fn disk_trouble(&self) -> Option<Time> {
        self.journaling.as_ref().filter(|journaling| !journaling.is_idle)?.engine.degraded_since()
    }

    fn rely_on_journal(&mut self, relies: bool) {
        self.set_relies_on_journal(relies);
    }

    fn wants_snapshot(&mut self) -> Option<StarId> {
        self.maintain_snapshots()
    }

    fn begin_snapshot(&mut self, star: StarId, state: &[u8]) {
        self.start_snapshot(star, Some(state));
    }

    fn checkpoint_journal(&mut self, number: u64, records: &[u8]) {
        if let Some(journaling) = self.journaling.as_ref().filter(|journaling| !journaling.is_idle) {
            journaling.engine.checkpoint(number, records);
        }
    }

    fn suspend_snapshots(&mut self, star: StarId) {
        self.suspended.insert(star);
        self.requested.remove(&star);
        self.abandon_snapshot_of(star);
        if let Some(journaling) = &self.journaling {
            journaling.engine.suspend_snapshots(star);
        }
    }

    fn request_snapshot(&mut self, star: StarId) {
        self.suspended.remove(&star);
        self.requested.insert(star);
        if let Some(journaling) = &self.journaling {
            journaling.engine.request_snapshot(star);
            (journaling.request_turn)();
        }
    }

    fn has_requested_snapshot(&self, star: StarId) -> bool {
        if self.suspended.contains(&star) {
            return false;
        }
        // An idle journal takes no snapshots, and no restart relies on it.
        let journaling =
            self.journaling.as_ref().filter(|journaling| !journaling.is_idle && self.requested.contains(&star));
        journaling.is_none_or(|journaling| journaling.engine.has_requested_snapshot(star))
    }

    fn value_fault(&self, key: &Key) -> Option<ValueFault> {
        self.tiering.faults.of(key)
    }

    fn is_searching_for(&self, key: &Key) -> bool {
        self.tiering.search.contains(key) && self.tiering.faults.is_damaged(key)
    }

    fn damaged_keys(&self, after: Option<&Key>, count: usize) -> Vec<Key> {
        self.tiering.faults.damaged_keys(after, count)
    }

    fn repair_value(&mut self, key: &Key, version: Version, value: &[u8]) -> bool {
        self.repair(key, version, value)
    }

    fn publish_damaged(
        &mut self,
        key: &Key,
        encoding: StoredEncoding,
        summary: Summary,
        trailer: &[u8],
    ) -> Result<(), NoSpace> {
        self.insert_damaged(key, encoding, summary, trailer)
    }

    fn accepts_repairs(&self) -> bool {
        !self.tiering.copies.is_behind() && !self.awaits_flush()
    }

    fn storage(&self) -> Option<StorageStatus> {
        let mut storage = self.journaling.as_ref()?.engine.storage();
        storage.key_index = self.key_index_status();
        storage.is_memory_full = !self.cold.may_be_enabled() && self.is_close_to_reserve();
        self.tiering.faults.describe(&mut storage.disks);
        Some(storage)
    }

    fn verify_star(&mut self, star: StarId, bytes_per_second: u64) -> bool {
        self.request_verification(star, bytes_per_second)
    }

    fn forget_verification(&mut self, star: StarId) {
        self.tiering.verification.forget(star);
    }

    fn drop_objects(&mut self, star: StarId, count: usize) -> usize {
        let cold = self.drop_index(star);
        let keys = store::first_keys(self, star, count);
        // They were not deleted: other servers have them.
        self.journal.is_muted = true;
        keys.iter().for_each(|key| self.remove_object(key, false));
        self.journal.is_muted = false;
        keys.len() + cold as usize
    }

    fn reclaim_space(&mut self) {
        self.tiering.compaction.is_thorough = true;
    }

    fn header_of(&self, key: &Key) -> Option<store::Header<'_>> {
        let resident = self.find_object(key);
        resident.map(|(.., block)| self.header_at(block)).or_else(|| self.cold.cold_record(key).map(Record::header))
    }

    #[inline]
    fn key_index(&self) -> Option<&dyn KeyIndex> {
        self.cold.affects_requests().then_some(self)
    }

    fn drop_cold_keys(&mut self, star: StarId) -> u64 {
        self.drop_index(star)
    }

    fn catalog(&self, star: StarId) -> &Catalog {
        &self.catalogs[usize::from(star.0)]
    }
}
