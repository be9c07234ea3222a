//! Gives large values a copy in the value log, and creates stubs: the blocks that hold the disk location of an evicted value.
//!
//! The write-ahead log only references the longest values. Each is written once, and a replay turns its reference into a stub.

use star_core::{
    Key, Version,
    store::{Modified, NoSpace, Object, Place, StoredEncoding, ValueRef},
};
use star_journal::Stored;

use super::{MappedStore, snapshots::COPIED_PER_WRITTEN};
use crate::{
    block::{Block, CHANGING, EVICTED},
    index::{Index, Slot},
};

impl MappedStore {
    /// Ensures that a value in memory has a copy on disk, in a file that stays. `None` if it cannot be written.
    /// `is_logged`: the log's next batch waits for the copy.
    pub(super) fn store_value(&mut self, block: Block, is_logged: bool) -> Option<Stored> {
        let known = self.tiering.copies.of(block);
        if known.is_some_and(|stored| !self.tiering.compaction.empties(stored.spot.file)) {
            return known;
        }
        if !self.tiering.copies.has_disk_space(block.shape.total()) {
            return known;
        }
        let digest = self.digest_of(block);
        let stored = self.tiering.copies.lend(&self.memory, block, digest, is_logged).or_else(|| {
            let record = [self.key_of(block), self.value_of(block)].concat();
            self.tiering.copies.append(record, block.key_range().1, digest)
        });
        let Some(stored) = stored else { return known };
        self.forget_copy(block);
        self.tiering.copies.add_copy(block, stored);
        self.record_relocation(block);
        Some(stored)
    }

    /// Returns the digest of a value in memory. That of a raw value is the hash that was computed while it arrived.
    fn digest_of(&self, block: Block) -> u64 {
        let value = self.value_of(block);
        let encoding = block.told_encoding();
        let known = self.arriving.hash(block.at as u64, value.len()).filter(|_| encoding == StoredEncoding::Raw);
        known.unwrap_or_else(|| Object { value, encoding, version: Version(0) }.digest())
    }

    /// Stops relying on the disk copy of a value in memory.
    pub(super) fn forget_copy(&mut self, block: Block) {
        if let Some(stored) = self.tiering.copies.take_copy(block) {
            self.tiering.copies.remove_live(stored, block.key_range().1);
            self.record_relocation(block);
        }
    }

    /// Writes an evicted value to a new location. Returns false, and changes nothing, if it cannot be written.
    pub(super) fn rewrite_evicted(&mut self, key: &Key, block: Block, value: &[u8]) -> bool {
        if !self.tiering.copies.has_disk_space(key.len() + value.len()) {
            return false;
        }
        let before = self.location_of(block);
        let record = [key.as_str().as_bytes(), value].concat();
        let Some(stored) = self.tiering.copies.append(record, key.len(), before.digest) else { return false };
        self.memory.write(block.value_at(), &stored.to_bytes());
        self.tiering.copies.remove_live(before, key.len());
        self.record_relocation(block);
        true
    }

    /// Returns the disk copy of a key's value, whether or not the value is in memory.
    pub(super) fn disk_copy(&self, key: &Key) -> Option<(Block, Stored)> {
        let (.., block) = self.find(key)?;
        let stored = if block.is_evicted() { self.location_of(block) } else { self.tiering.copies.of(block)? };
        Some((block, stored))
    }

    /// Ends the loans whose records are written, and frees the blocks that waited for that.
    #[inline]
    pub(super) fn end_loans(&mut self) {
        while let Some(block) = self.tiering.copies.next_returned() {
            self.give_back(block);
        }
    }

    pub(super) fn new_stub(
        &mut self,
        key: &Key,
        encoding: StoredEncoding,
        trailer_bytes: usize,
    ) -> Result<Block, NoSpace> {
        if !self.has_entry_for(key) {
            return Err(self.no_space(Stored::BYTES));
        }
        self.new_block(key, encoding, Stored::BYTES + trailer_bytes)
    }

    /// Writes a value's disk location and its trailer into a stub, and returns the marked block.
    pub(super) fn fill_stub(
        &self,
        block: Block,
        key: &Key,
        written: (Version, Modified),
        (stored, trailer): (Stored, &[u8]),
        flags: u8,
    ) -> Block {
        self.memory.write(block.value_at() + Stored::BYTES, trailer);
        self.memory.write(block.value_at(), &stored.to_bytes());
        block.seal(&self.memory, written, key.hash(), 0);
        block.mark(&self.memory, EVICTED | flags);
        Block::read(&self.memory, &self.geometry, block.at).expect("the stub was just written")
    }

    /// Returns the disk location that a stub holds.
    pub(super) fn location_of(&self, block: Block) -> Stored {
        Stored::from_bytes(&self.value_of(block)[..Stored::BYTES]).expect("a stub holds a disk location")
    }

    /// Gives a value a disk copy that the next batch references. This implements [`star_core::store::Journal::log_placed`].
    pub(super) fn log_value(&mut self, block: Block) -> Option<ValueRef> {
        self.journaling.as_ref().filter(|journaling| !journaling.is_idle)?;
        let star = Key::new(str::from_utf8(self.key_of(block)).ok()?).star(self.geometry.stars);
        let stored = if block.is_evicted() {
            self.location_of(block)
        } else {
            self.is_evictable(block).then(|| self.store_value(block, true))??
        };
        let journaling = self.journaling.as_mut()?;
        journaling.engine.retain_value(star, stored);
        journaling.logged.push((star, stored.spot));
        // Only snapshots let overwritten values be removed, so they must keep pace with these bytes too.
        journaling.owed_bytes =
            journaling.owed_bytes.saturating_add(u64::from(stored.value_bytes) * COPIED_PER_WRITTEN);
        Some(stored.to_reference(self.trailer_at(block)))
    }

    /// Places a stub for a referenced value. This implements [`star_core::store::Journal::place_reference`].
    pub(super) fn place_stub(
        &mut self,
        key: &Key,
        encoding: StoredEncoding,
        reference: &ValueRef,
    ) -> Result<Place, NoSpace> {
        let mut stored = Stored::of_reference(reference);
        if self.tiering.copies.reserve(stored.spot.file) {
            self.referenced_files[usize::from(key.star(self.geometry.stars).0)].insert(stored.spot.file);
        }
        // The file may be on a missing disk, or on the newer copy of a disk. Its number is then not used again.
        if !self.tiering.copies.has_record(key, stored)
            && !self.tiering.copies.files().is_some_and(|files| files.may_return(stored.spot.file))
        {
            // Compaction may have moved the value, and only a lost snapshot knew where. Without a location, the search looks for it.
            // The number of a missing file may also be in use again, and a read would wait for a record that is never written.
            stored = Stored::without_bytes(stored.value_bytes, stored.digest);
        }
        let block = self.new_stub(key, encoding, reference.trailer.len())?;
        self.fill_stub(block, key, (Version(0), Modified::NONE), (stored, &reference.trailer), 0);
        self.set_placed(self.placed + 1);
        Ok(Place(block.at as u64))
    }

    /// Publishes a placed stub as an evicted object. It is damaged if its file is missing or too short.
    #[cold]
    pub(super) fn publish_reference(&mut self, key: &Key, stub: Block, written: (Version, Modified), dirty: bool) {
        let stored = self.location_of(stub);
        let trailer = self.trailer_at(stub).to_vec();
        self.publish_stub(key, stub, written, (stored, &trailer), dirty);
        self.set_placed(self.placed - 1);
        if !self.tiering.copies.has_record(key, stored) {
            self.tiering.mark_damaged(key, stored);
        }
    }

    /// Fills a new stub, and makes it the key's object. `is_changing`: a write to the key is in flight.
    pub(super) fn publish_stub(
        &mut self,
        key: &Key,
        stub: Block,
        written: (Version, Modified),
        (stored, trailer): (Stored, &[u8]),
        is_changing: bool,
    ) {
        let old = self.find(key);
        let block = self.fill_stub(stub, key, written, (stored, trailer), if is_changing { CHANGING } else { 0 });
        self.count_hidden();
        self.tiering.count_stub(block);
        self.tiering.copies.add_live(stored, key.len());
        let slot = Slot::new(key.hash(), block.at, false, true);
        if let Some((position, old_slot, old_block)) = old {
            Index::replace(&*self.memory, position, slot);
            if old_slot.has_object() || old_block.is_hidden() {
                self.forget_value(key, old_block);
            }
            self.free_block(old_block);
        } else {
            self.insert(key, slot);
        }
        self.add_key(key);
        self.add_to_catalog(key, block);
        self.notify(key, written.0, Some(block));
    }
}
