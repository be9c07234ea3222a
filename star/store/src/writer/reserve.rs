//! The memory and disk space that a store keeps for writes that free space, such as the records of an S3 delete.
//!
//! Placing a value ignores the reserve. The protocol asks afterwards whether the write may be accepted.

use star_core::{
    Key, StarId, Time,
    store::{NoSpace, Place, Space, first_keys},
};

use super::{Journaling, MappedStore};
use crate::alloc::Allocator;

/// The memory reserve is this fraction of the store. Its maximum holds one chunk, and stays below what a growing store reserves ahead.
const MEMORY_DIVISOR: u64 = 8;
const MEMORY_BYTES_MAX: u64 = 5 << 20;

/// Longer values leave a part of each reserve to the shorter ones. Otherwise restoring old versions could make every delete fail.
const RECORD_BYTES_MAX: usize = 64 << 10;

/// The fraction of the memory reserve that only short values may use.
const RECORDS_DIVISOR: u64 = 8;

/// How far the objects may grow while the disk is nearly full, by long and by short values. The rest of its reserve is for compaction.
const DISK_GROWTH_BYTES_MAX: u64 = 16 << 20;
const DISK_GROWTH_BY_RECORDS_BYTES_MAX: u64 = 20 << 20;

/// The disk space that long and short values leave for the log records of deletes.
const DISK_FREE_BYTES_MIN: u64 = 512 << 10;
const DISK_FREE_BESIDE_RECORDS_BYTES_MIN: u64 = 128 << 10;

/// The disk is measured again before a value of this size is accepted, because a few of them could use up the ballast.
const MEASURED_BYTES_MIN: usize = 256 << 10;

impl MappedStore {
    #[inline]
    pub(super) fn memory_reserve(&self) -> u64 {
        (self.allocator.limit_bytes() / MEMORY_DIVISOR).min(MEMORY_BYTES_MAX)
    }

    /// Returns the free bytes that ordinary writes may use.
    #[inline]
    pub(super) fn bytes_beside_reserve(&self) -> u64 {
        self.free_bytes().saturating_sub(self.memory_reserve())
    }

    /// Returns whether leaders must ask before they accept a write, because it may take some of this store's reserve.
    #[inline]
    pub(super) fn is_close_to_reserve(&self) -> bool {
        !self.leaves_free(2 * self.memory_reserve())
    }

    /// Returns whether this much memory is free, or can be freed by eviction once the writes in flight are committed.
    #[inline]
    pub(super) fn leaves_free(&self, bytes: u64) -> bool {
        self.free_bytes() >= bytes + Allocator::STRANDED_BYTES_MAX || self.narrowly_leaves_free(bytes)
    }

    #[cold]
    fn narrowly_leaves_free(&self, bytes: u64) -> bool {
        let in_flight = if self.can_evict() { self.arriving_bytes() + self.rooms.bytes().0 } else { 0 };
        self.free_bytes() + in_flight >= bytes + self.allocator.stranded_bytes()
    }

    /// Returns whether a store with few objects has a sufficient reserve: no copy of an old version is larger than all of them.
    #[cold]
    pub(super) fn leaves_enough_for_few_objects(&self) -> bool {
        let object_bytes = self.allocator.used_bytes().saturating_sub(self.arriving_bytes() + self.rooms.bytes().0);
        !self.tiering.has_evicted() && self.leaves_free(object_bytes + self.memory_reserve() / RECORDS_DIVISOR)
    }

    /// Fails if a room of this size would take some of the memory reserve. Its memory returns only some time after a refused write.
    pub fn check_space_for_room(&mut self, value_bytes: u64) -> Result<(), NoSpace> {
        let needed = value_bytes.saturating_add(self.memory_reserve());
        if !self.leaves_free(needed) {
            self.release_pinned();
        }
        let full = NoSpace { wanted_bytes: value_bytes, free_bytes: self.bytes_beside_reserve() };
        if self.leaves_free(needed) { Ok(()) } else { Err(full) }
    }

    /// Returns the bytes of the large values that are placed.
    fn arriving_bytes(&self) -> u64 {
        self.arriving.places().map(|place| self.block_of(Place(place)).shape.value_bytes() as u64).sum()
    }

    fn disk_reserve_takes(&self, is_record: bool) -> bool {
        let (growth_max, free_min, arriving_bytes) = if is_record {
            (DISK_GROWTH_BY_RECORDS_BYTES_MAX, DISK_FREE_BESIDE_RECORDS_BYTES_MIN, 0)
        } else {
            (DISK_GROWTH_BYTES_MAX, DISK_FREE_BYTES_MIN, self.arriving_bytes())
        };
        self.growth_while_full() + arriving_bytes <= growth_max && self.usable_disk_bytes() >= free_min + arriving_bytes
    }

    /// Returns how far the objects have grown since the disk became nearly full.
    fn growth_while_full(&self) -> u64 {
        let before = self.journaling.as_ref().and_then(|journaling| journaling.bytes_when_full);
        before.map_or(0, |before| self.object_bytes().saturating_sub(before))
    }

    fn usable_disk_bytes(&self) -> u64 {
        self.journaling.as_ref().map_or(u64::MAX, |journaling| journaling.engine.usable_bytes())
    }

    /// Estimates the bytes of the objects that have no copy in the value log.
    fn unstored_object_bytes(&self) -> u64 {
        let placed_bytes = self.arriving_bytes() + self.rooms.bytes().0;
        self.allocator.used_bytes().saturating_sub(self.tiering.copies.stored_bytes() + placed_bytes)
    }

    /// Estimates the disk space that all objects need.
    pub(super) fn object_bytes(&self) -> u64 {
        self.unstored_object_bytes() + self.tiering.copies.live_total_bytes()
    }

    #[inline]
    /// Notices a disk that another program has filled, and tells the journal how much ballast its snapshots need.
    pub(super) fn review_disk_reserve(&mut self) {
        let Some(journaling) = self.journaling.as_ref().filter(|journaling| !journaling.is_idle) else { return };
        journaling.engine.measure_space();
        journaling.engine.expect_snapshots(self.unstored_object_bytes());
        let bytes =
            (!journaling.has_space()).then(|| journaling.bytes_when_full.unwrap_or_else(|| self.object_bytes()));
        if let Some(journaling) = &mut self.journaling {
            journaling.bytes_when_full = bytes;
        }
    }
}

impl Space for MappedStore {
    fn missing_bytes(&self, key: &Key, by_client: bool) -> usize {
        self.fetch_if_evicted(key, by_client)
    }

    fn fetch_range(&self, key: &Key, range: std::ops::Range<usize>) -> Option<&[u8]> {
        self.range_or_fetch(key, range)
    }

    fn take_fetched(&mut self) -> Vec<Key> {
        let mut keys = self.finish_reads();
        self.finish_lookups(&mut keys);
        keys
    }

    #[inline]
    fn free_bytes(&self) -> u64 {
        self.allocator.free_bytes() + self.evictable_bytes()
    }

    #[inline]
    fn assured_bytes(&self) -> u64 {
        self.bytes_that_replicas_have().min(self.bytes_beside_reserve())
    }

    fn reserve_ahead(&mut self, now: Time) -> bool {
        self.update_gauges(now);
        (self.growth.is_none() || self.grow_ahead(now)) && !self.is_close_to_reserve()
    }

    #[inline]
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
        let is_record = value_bytes <= RECORD_BYTES_MAX;
        let has_memory = is_record || self.leaves_free(self.memory_reserve() / RECORDS_DIVISOR);
        has_memory && (self.has_disk_room_for(value_bytes) || self.disk_reserve_takes(is_record))
    }

    fn can_spare(&self, value_bytes: usize) -> bool {
        let bytes = value_bytes as u64;
        let reserve = self.memory_reserve();
        let disk_can_spare = || {
            self.growth_while_full() <= DISK_GROWTH_BYTES_MAX / 2
                && self.usable_disk_bytes() >= bytes + 2 * DISK_FREE_BYTES_MIN
        };
        self.leaves_free((reserve / 2).max(bytes + reserve / RECORDS_DIVISOR))
            && (self.has_disk_room_for(value_bytes) || disk_can_spare())
    }

    #[inline]
    fn has_disk_room(&self) -> bool {
        self.journaling.as_ref().is_none_or(Journaling::has_space)
    }

    #[inline]
    fn has_disk_room_for(&self, value_bytes: usize) -> bool {
        if let Some(journaling) = self.journaling.as_ref().filter(|_| value_bytes >= MEASURED_BYTES_MIN) {
            journaling.engine.measure_space();
        }
        self.has_disk_room()
    }

    fn drop_objects(&mut self, star: StarId, count: usize) -> usize {
        let cold = self.drop_index(star);
        let keys = first_keys(self, star, count);
        // They were not deleted: other servers have them.
        self.journal.is_muted = true;
        keys.iter().for_each(|key| self.remove_object(key, false));
        self.journal.is_muted = false;
        keys.len() + cold as usize
    }

    fn reclaim_space(&mut self) {
        self.tiering.compaction.is_thorough = true;
    }
}
