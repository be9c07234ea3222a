//! Large values that the write-ahead log only references: writes each once, to the value log, and replays its reference as a stub.

use star_core::{
    Key, Version,
    store::{Modified, NoSpace, Place, StoredEncoding, ValueFault, ValueFiles, ValueRef},
};

use super::Disk;
use crate::{
    block::{Block, CHANGING},
    index::{Index, Slot},
    journal::Stored,
    writer::{MappedStore, snapshots::COPIED_PER_WRITTEN},
};

impl MappedStore {
    /// Gives a value a disk copy that the next batch references. This implements [`star_core::store::Store::log_placed`].
    pub(in crate::writer) fn log_value(&mut self, block: Block) -> Option<ValueRef> {
        self.journaling.as_ref().filter(|journaling| !journaling.is_idle)?;
        let star = Key::new(str::from_utf8(self.key_of(block)).ok()?).star(self.geometry.stars);
        let stored = if block.is_evicted() {
            self.location_of(block)
        } else {
            self.is_evictable(block).then(|| self.store_copy(block, true))??
        };
        let journaling = self.journaling.as_mut()?;
        journaling.engine.retain_value(star, stored);
        journaling.logged.push((star, stored.spot));
        // Only snapshots let overwritten values be removed, so they must keep pace with these bytes too.
        journaling.owed_bytes =
            journaling.owed_bytes.saturating_add(u64::from(stored.value_bytes) * COPIED_PER_WRITTEN);
        Some(stored.to_reference(self.trailer_at(block)))
    }

    /// Places a stub for a referenced value. This implements [`star_core::store::Store::place_reference`].
    pub(in crate::writer) fn place_stub(
        &mut self,
        key: &Key,
        encoding: StoredEncoding,
        reference: &ValueRef,
    ) -> Result<Place, NoSpace> {
        let mut stored = Stored::of_reference(reference);
        if let Disk::Files(files) = &self.tiering.disk {
            files.reserve(stored.spot.file);
            self.tiering.stripes.skip_past(stored.spot.file);
            self.referenced_files[usize::from(key.star(self.geometry.stars).0)].insert(stored.spot.file);
        }
        // The file may be on a missing disk, or on the newer copy of a disk. Its number is then not used again.
        if !self.has_record(key, stored)
            && !self.tiering.files().is_some_and(|files| files.may_return(stored.spot.file))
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

    pub(super) fn has_record(&self, key: &Key, stored: Stored) -> bool {
        self.tiering.files().is_some_and(|files| files.contains(stored, key.len()))
    }

    /// Returns the reference that a stub holds; `None` for other blocks.
    pub(in crate::writer) fn reference_in(&self, block: Block) -> Option<ValueRef> {
        block.is_evicted().then(|| self.location_of(block).to_reference(self.trailer_at(block)))
    }

    /// Reads a referenced value on this thread. This implements [`star_core::store::Store::read_reference`].
    pub(in crate::writer) fn read_now(
        &self,
        key: &Key,
        encoding: StoredEncoding,
        reference: &ValueRef,
    ) -> Result<Vec<u8>, ValueFault> {
        self.tiering.files().ok_or(ValueFault::Damaged)?.read_value(key, encoding, reference)
    }

    /// Publishes a placed stub as an evicted object. It is damaged if its file is missing or too short.
    #[cold]
    pub(in crate::writer) fn publish_reference(
        &mut self,
        key: &Key,
        stub: Block,
        written: (Version, Modified),
        dirty: bool,
    ) {
        let stored = self.location_of(stub);
        let trailer = self.trailer_at(stub).to_vec();
        self.publish_stub(key, stub, written, (stored, &trailer), dirty);
        self.set_placed(self.placed - 1);
        self.mark_if_missing(key, stored);
    }

    /// Marks an evicted value as damaged if its file is missing or too short.
    pub(in crate::writer) fn mark_if_missing(&mut self, key: &Key, stored: Stored) {
        if !self.has_record(key, stored) {
            self.mark_damaged(key, stored);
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
        self.count_stub(block);
        self.tiering.add_live(stored, key.len());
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
