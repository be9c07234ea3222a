//! Creates and reads stubs: the blocks that hold the disk location of an evicted value.

use star_core::{
    Key, Version,
    store::{Modified, NoSpace, StoredEncoding},
};

use crate::{
    block::{Block, EVICTED},
    index::Slot,
    journal::Stored,
    writer::MappedStore,
};

impl MappedStore {
    /// Adds an evicted object of a snapshot; the caller records its key. `is_missing`: its file is absent or too short.
    pub(in crate::writer) fn insert_evicted(
        &mut self,
        key: &Key,
        encoding: StoredEncoding,
        written: (Version, Modified),
        (stored, trailer): (Stored, &[u8]),
        is_missing: bool,
    ) -> Result<(), NoSpace> {
        let block = self.insert_stub(key, encoding, written, (stored, trailer))?;
        self.add_to_catalog(key, block);
        self.tiering.add_live(stored, key.len());
        if is_missing {
            self.mark_damaged(key, stored);
        }
        Ok(())
    }

    /// Inserts a stub under a new key. The caller adds it to the sorted keys, to the catalog, and to the live values.
    pub(in crate::writer) fn insert_stub(
        &mut self,
        key: &Key,
        encoding: StoredEncoding,
        written: (Version, Modified),
        (stored, trailer): (Stored, &[u8]),
    ) -> Result<Block, NoSpace> {
        let block = self.new_stub(key, encoding, trailer.len())?;
        let block = self.fill_stub(block, key, written, (stored, trailer), 0);
        self.count_stub(block);
        self.insert(key, Slot::new(key.hash(), block.at, false, true));
        Ok(block)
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

    /// Counts an object that enters the store as a stub.
    pub(super) fn count_stub(&mut self, block: Block) {
        self.count_hidden();
        self.tiering.key_bytes += block.shape.total() as u64;
        self.tiering.evicted += 1;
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
    pub(in crate::writer) fn location_of(&self, block: Block) -> Stored {
        Stored::from_bytes(&self.value_of(block)[..Stored::BYTES]).expect("a stub holds a disk location")
    }
}
