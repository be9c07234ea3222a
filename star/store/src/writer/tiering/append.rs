//! Appends large values to the value log on disk, if it has space, and records the location of each copy.

use star_core::{
    Key, Version,
    store::{Object, StoredEncoding},
};

use crate::{
    block::Block,
    journal::{Job, Stored},
    writer::MappedStore,
};

/// Values and snapshots leave this much of the disk to the write-ahead log, so that deletes keep working.
pub(in crate::writer) const LOG_RESERVE_BYTES: u64 = 8 << 20;

impl MappedStore {
    /// Ensures that a value in memory has a copy on disk, in a file that stays. `None` if it cannot be written.
    pub(in crate::writer) fn store_value(&mut self, block: Block) -> Option<Stored> {
        self.store_copy(block, false)
    }

    /// Implements [`Self::store_value`]. `is_logged`: the log's next batch waits for the copy.
    pub(super) fn store_copy(&mut self, block: Block, is_logged: bool) -> Option<Stored> {
        let known = self.tiering.stored.get(&block.at).copied();
        if known.is_some_and(|stored| !self.tiering.compaction.empties(stored.spot.file)) {
            return known;
        }
        if !self.tiering.has_disk_space(block.shape.total()) {
            return known;
        }
        let digest = self.digest_of(block);
        let stored = self.lend_value(block, digest, is_logged).or_else(|| {
            let key = self.key_of(block);
            let value = self.value_of(block);
            let record = [key, value].concat();
            let key_bytes = key.len();
            self.append_value(record, key_bytes, digest)
        });
        let Some(stored) = stored else { return known };
        self.forget_copy(block);
        self.tiering.add_copy(block, stored);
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
    pub(in crate::writer) fn forget_copy(&mut self, block: Block) {
        if let Some(stored) = self.tiering.take_copy(block) {
            self.tiering.remove_live(stored, block.key_range().1);
            self.record_relocation(block);
        }
    }

    /// Writes an evicted value to a new location. Returns false, and changes nothing, if it cannot be written.
    pub(super) fn rewrite_evicted(&mut self, key: &Key, block: Block, value: &[u8]) -> bool {
        if !self.tiering.has_disk_space(key.len() + value.len()) {
            return false;
        }
        let before = self.location_of(block);
        let record = [key.as_str().as_bytes(), value].concat();
        let Some(stored) = self.append_value(record, key.len(), before.digest) else { return false };
        self.memory.write(block.value_at(), &stored.to_bytes());
        self.tiering.remove_live(before, key.len());
        self.record_relocation(block);
        true
    }

    /// Appends a key with its value, and counts the record as live.
    fn append_value(&mut self, mut record: Vec<u8>, key_bytes: usize, digest: u64) -> Option<Stored> {
        let bytes = record.len();
        let spot = self.tiering.stripes.place(self.tiering.disk.files()?, &mut record, key_bytes, digest);
        let stored = Stored { spot, value_bytes: (bytes - key_bytes) as u32, digest };
        self.tiering.disk_free_bytes = self.tiering.disk_free_bytes.saturating_sub(bytes as u64);
        self.tiering.submit(Job::Write(stored.spot, record)).then(|| {
            self.tiering.add_live(stored, key_bytes);
            stored
        })
    }

    /// Returns the disk copy of a key's value, whether or not the value is in memory.
    pub(super) fn disk_copy(&self, key: &Key) -> Option<(Block, Stored)> {
        let (.., block) = self.find(key)?;
        let stored = if block.is_evicted() { self.location_of(block) } else { *self.tiering.stored.get(&block.at)? };
        Some((block, stored))
    }
}
