//! [`MappedStore`] as the [`Objects`] that the protocols drive.
//! `journaling`, `reserve` and `value_repair` have the other parts of [`Store`].

use star_core::{
    Key, StarId, Time, Version,
    object::Catalog,
    store::{self, Commit, Entry, Hint, KeyIndex, NoSpace, Objects, Place, ReadersUsage, Store, StoredEncoding, Usage},
};
use star_journal::Record;

use super::{MappedStore, is_dirty};
use crate::{
    block::{HEAD_BYTES, LARGE_BYTES, SHORT_BLOCK_BYTES},
    checksum,
    index::Table,
    layout::WORD,
    memory::LONG_BYTES,
};

/// How much of an expected object is asked for: its head, its key and a short value.
const EXPECTED_BYTES: usize = 128;

impl Objects for MappedStore {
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
            self.memory.with_alias(|memory| {
                if value.len() < LONG_BYTES {
                    memory.write_padded(block.value_at() / WORD, value);
                } else {
                    memory.write(block.value_at(), value);
                }
                block.note_hash(memory, checksum::of_value(value));
            });
        } else {
            self.fill(place, 0, value);
        }
        Ok(place)
    }

    fn place_in_reserve(&mut self, key: &Key, encoding: StoredEncoding, value_bytes: usize) -> Result<Place, NoSpace> {
        if !self.has_entry_for(key) && !self.index.has_room_in_reserve(self.placed) {
            return Err(self.no_space(value_bytes));
        }
        self.place_with_entry(key, encoding, value_bytes).map(|block| Place(block.at as u64))
    }

    #[inline]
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

    #[inline]
    fn mark_dirty(&mut self, key: &Key, hint: Hint) -> Result<Hint, NoSpace> {
        self.mark(key, hint)
    }

    fn mark_clean(&mut self, key: &Key) {
        self.unmark(key);
    }

    #[inline]
    fn commit(&mut self, commit: Commit<'_>) {
        self.replace_object(commit);
    }

    fn free_replaced(&mut self) {
        self.free_retired();
    }

    fn publish(&mut self, commit: Commit<'_>) {
        self.replace_object(commit);
        self.free_retired();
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

    fn look_up(&self, key: &Key) -> (Option<Version>, bool) {
        let cold = || self.cold.cold_record(key).map(Record::version);
        let Some((_, slot, block)) = self.find(key) else { return (cold(), false) };
        (self.version_at(slot, block).or_else(cold), is_dirty(slot, block))
    }

    #[inline]
    fn look_for(&self, key: &Key) -> (Option<Version>, Hint) {
        let cold = || self.cold.cold_record(key).map(Record::version);
        let Some((position, slot, block)) = self.search(key) else { return (cold(), Hint::default()) };
        (self.version_at(slot, block).or_else(cold), self.index.hint(position))
    }

    fn header_of(&self, key: &Key) -> Option<store::Header<'_>> {
        let resident = self.find_object(key);
        resident.map(|(.., block)| self.header_at(block)).or_else(|| self.cold.cold_record(key).map(Record::header))
    }

    #[inline]
    fn catalog(&self, star: StarId) -> &Catalog {
        &self.catalogs[usize::from(star.0)]
    }

    /// With many keys, the cache misses on a bucket and a block take longer than all else that a small object needs. So all buckets
    /// are prefetched first, and then the blocks that they name.
    #[inline]
    fn expect<'k>(&self, keys: impl Iterator<Item = &'k Key> + Clone) {
        self.memory.with_alias(|memory| {
            let table = self.index.table;
            keys.clone().for_each(|key| table.prefetch(memory, key.hash()));
            for slot in keys.filter_map(|key| Table::first(memory, table.home(memory, key.hash()), key.hash())) {
                memory.prefetch(slot.block_at(), EXPECTED_BYTES);
            }
        });
    }

    /// A commit reads its slot, its new block and the replaced one, which may all have left the cache during the round trip.
    #[inline]
    fn prefetch_commits(&self, writes: impl Iterator<Item = (Hint, Option<Place>)> + Clone) {
        self.memory.with_alias(|memory| {
            for (hint, place) in writes.clone() {
                memory.prefetch(hint.at as usize * WORD, 1);
                if let Some(Place(block_at)) = place {
                    memory.prefetch(block_at as usize, HEAD_BYTES);
                }
            }
            for slot in writes.filter_map(|(hint, _)| self.index.slot_at(memory, hint)) {
                memory.prefetch(slot.block_at(), 1);
            }
        });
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

    fn readers_usage(&self) -> Option<ReadersUsage> {
        self.reads.usage()
    }
}

impl Store for MappedStore {
    #[inline]
    fn key_index(&self) -> Option<&dyn KeyIndex> {
        self.cold.affects_requests().then_some(self)
    }

    fn drop_cold_keys(&mut self, star: StarId) -> u64 {
        self.drop_index(star)
    }
}
