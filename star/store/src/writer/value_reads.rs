//! Reads evicted values from the value log on disk, and loads them back into memory or into a small cache: on demand, for compaction, and
//! to warm up after a restart.

use std::ops::Range;

use star_core::{
    Key, Version,
    store::{Object, Summary, ValueFault, prelude::*},
};
use star_journal::{Stored, ValueRead, WHOLE_READ_BYTES_MAX, pause::Point};
use tracing::warn;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    MappedStore,
    tiering::{
        in_flight::Purpose,
        walk::{Reach, Step},
    },
};
use crate::{
    block::{Block, Shape},
    checksum,
    index::{Index, Position, Slot},
};

/// The number of keys that one step of the warm-up after a start visits.
const WARM_UP_KEYS: usize = 64;

/// The warm-up starts a read only while fewer bytes are in flight, because each read has a buffer on the heap.
const WARM_UP_BYTES: u64 = 16 << 20;

impl MappedStore {
    /// Starts to fetch a key's value if it is evicted. Returns the bytes that are missing, or 0 if the value is available.
    ///
    /// A client's read also unhides an eviction candidate. This implements [`star_core::store::Space::missing_bytes`].
    pub(super) fn fetch_if_evicted(&self, key: &Key, by_client: bool) -> usize {
        if !self.tiering.has_hidden() {
            return 0;
        }
        let Some((position, _, block)) = self.find_object(key) else { return self.missing_cold_bytes(key) };
        if !block.is_hidden() {
            return 0;
        }
        if !block.is_evicted() {
            if by_client {
                self.unhide(position, block);
            }
            return 0;
        }
        let stored = self.location_of(block);
        let version = block.version(&self.memory);
        if self.tiering.faults.of(key).is_none() {
            if self.tiering.fetch_cache.get(key, version).is_some() {
                if by_client {
                    self.tiering.in_flight.borrow_mut().load_later(key, version);
                }
                return 0;
            }
            self.read_value(key, block, stored, if by_client { Purpose::Client } else { Purpose::Server });
        }
        (stored.value_bytes as usize).max(1)
    }

    /// Makes an eviction candidate visible again, so that the back hand skips it.
    fn unhide(&self, position: Position, block: Block) {
        let hash = xxh3_64(self.key_of(block));
        block.mark(&self.memory, 0);
        Index::replace(&*self.memory, position, Slot::new(hash, block.at, true, block.is_changing()));
        self.tiering.uncount_hidden();
    }

    /// Returns an object that is hidden from readers of the mapped file. An evicted value must have been fetched.
    pub(super) fn hidden_object(&self, key: &Key, block: Block) -> Object<'_> {
        let version = block.version(&self.memory);
        let value = if block.is_evicted() {
            self.tiering
                .fetch_cache
                .get(key, version)
                .expect("a value is used only after it was fetched: see `missing_bytes`")
        } else {
            self.value_of(block)
        };
        Object { value, encoding: block.told_encoding(), version }
    }

    pub(super) fn summary_of(&self, key: &Key, slot: Slot, block: Block) -> Option<Summary> {
        if block.is_evicted() {
            let Stored { value_bytes, digest, .. } = self.location_of(block);
            return Some(Summary { version: block.version(&self.memory), value_bytes: value_bytes as usize, digest });
        }
        let object = self.object_at(key, slot, block)?;
        Some(Summary { version: object.version, value_bytes: object.value.len(), digest: object.digest() })
    }

    /// Describes the read of a block's value from the value log.
    pub(super) fn read_of(&self, key: Key, block: Block, stored: Stored) -> ValueRead {
        ValueRead::new(key, block.version(&self.memory), block.told_encoding(), stored)
    }

    /// Starts to read the disk copy of a block's value, unless the key is being read already.
    pub(super) fn read_value(&self, key: &Key, block: Block, stored: Stored, purpose: Purpose) {
        self.tiering.start_read(self.read_of(key.clone(), block, stored), purpose);
    }

    #[cold]
    fn load_from_cache(&mut self) {
        for (key, version) in self.tiering.in_flight.get_mut().take_loads() {
            if self.find(&key).is_some_and(|(.., block)| block.is_evicted())
                && self.tiering.faults.of(&key).is_none()
                && let Some(value) = self.tiering.fetch_cache.take(&key, version)
                && !self.admit(&key, &value)
            {
                self.tiering.fetch_cache.put(&key, version, value);
            }
        }
    }

    /// Processes the reads that have ended. Returns the keys that the server waits for, and those that were repaired.
    pub(super) fn finish_reads(&mut self) -> Vec<Key> {
        self.tiering.ranges.end_turn();
        self.tiering.probation.end_turn();
        if self.tiering.in_flight.get_mut().has_loads() {
            self.load_from_cache();
        }
        let mut keys = self.tiering.faults.take_repaired();
        let Some(io_pool) = self.tiering.copies.io_pool() else { return keys };
        let reads = io_pool.take_fetched();
        if reads.is_empty() {
            return keys;
        }
        for read in reads {
            let Some(pending) = self.tiering.in_flight.get_mut().remove(&read.key) else { continue };
            keys.extend(pending.is_awaited.then(|| read.key.clone()));
            self.finish_read(read, pending.purpose);
        }
        if let Some(io_pool) = self.tiering.copies.io_pool() {
            self.tiering.in_flight.get_mut().submit(io_pool);
        }
        keys
    }

    /// Returns the block that a read was for, unless its version or disk location has changed meanwhile.
    pub(super) fn block_of_read(&self, key: &Key, version: Version, stored: Stored) -> Option<Block> {
        let (block, now) = self.disk_copy(key)?;
        (now == stored && block.version(&self.memory) == version).then_some(block)
    }

    /// `wanted` says why the whole value is needed, if it is.
    fn finish_read(&mut self, read: ValueRead, wanted: Option<Purpose>) {
        let ValueRead { key, version, stored, range, value, .. } = read;
        let purpose = if range.is_some() { Purpose::Client } else { wanted.unwrap_or(Purpose::Server) };
        let Some(block) = self.block_of_read(&key, version, stored) else { return };
        let value = match value {
            Ok(value) => value,
            Err(ValueFault::Inaccessible(cause)) => {
                if self.tiering.faults.should_warn(stored.spot.file) {
                    warn!(
                        cause,
                        "a value file cannot be opened, so reads of its values fail. Check permissions and `ulimit -n`"
                    );
                }
                if purpose > Purpose::Background && block.is_evicted() {
                    self.tiering.faults.mark_inaccessible(&key, &cause);
                }
                return;
            }
            Err(_) => return self.found_damaged(&key, block),
        };
        if !block.is_evicted() {
            return;
        }
        if let Some(range) = range {
            self.tiering.ranges.add(&key, (version, stored), range, value);
            return wanted.into_iter().for_each(|purpose| self.read_value(&key, block, stored, purpose));
        }
        self.tiering.faults.found_intact(&key);
        if self.tiering.compaction.empties(stored.spot.file) {
            self.rewrite_evicted(&key, block, &value);
        }
        let is_loaded = purpose == Purpose::Client && self.admit(&key, &value);
        if purpose > Purpose::Background && !is_loaded {
            self.tiering.fetch_cache.put(&key, version, value);
        }
    }

    /// Loads an evicted value that a client reads. Returns false if there is no space.
    fn admit(&mut self, key: &Key, value: &[u8]) -> bool {
        let store_bytes = self.allocator.limit_bytes();
        let is_on_probation =
            self.tiering.probation.applies_to(key, value.len(), self.allocator.free_bytes(), store_bytes);
        let Some(block) = self.load(key, value) else { return false };
        if is_on_probation {
            self.tiering.probation.add(key, block.version(&self.memory), value.len() as u64, store_bytes);
        }
        true
    }

    /// Brings an evicted value back into memory, and returns its block. It evicts others if it must. `None` if there is no space.
    pub(super) fn load(&mut self, key: &Key, value: &[u8]) -> Option<Block> {
        let shape = Shape::new(key.len(), value.len())?;
        let at = self.allocate_block(key, shape)?;
        self.tiering.clock.record_placed(value.len());
        // The allocation may have moved the stub.
        let (position, _, stub) = self.find(key).expect("an evicted object has a stub");
        let block = Block::create(&self.memory, at, key, stub.told_encoding(), shape);
        self.memory.write(block.value_at(), value);
        block.seal(&self.memory, stub.written(&self.memory), key.hash(), checksum::of_value(value));
        Index::replace(&*self.memory, position, Slot::new(key.hash(), block.at, true, stub.is_changing()));
        self.tiering.copies.add_copy(block, self.location_of(stub));
        self.count_published(block);
        self.tiering.uncount_stub(stub);
        self.tiering.uncount_hidden();
        self.free_block(stub);
        Some(block)
    }

    /// Loads evicted values after a start, while a quarter of the store is free.
    pub(super) fn warm_up(&mut self) {
        let reads = self.tiering.in_flight.get_mut();
        let is_idle = self.tiering.warming.is_none() || reads.len() >= WARM_UP_KEYS / 2;
        if is_idle || self.tiering.pause_points.is_paused(Point::WarmUp) {
            return;
        }
        let mut bytes = reads.wanted_bytes();
        let spare_bytes = self.allocator.free_bytes().saturating_sub(self.allocator.limit_bytes() / 4);
        for _ in 0..WARM_UP_KEYS {
            let Some(mut walk) = self.tiering.warming.take_if(|_| bytes < spare_bytes.min(WARM_UP_BYTES)) else {
                return;
            };
            let Step::Resident(key) = walk.next(&self.keys, &self.cold, Reach::Resident) else { return };
            self.tiering.warming = Some(walk);
            bytes += self.fetch_if_evicted(&key, true) as u64;
        }
    }

    /// Implements [`star_core::store::Space::fetch_range`].
    pub(super) fn range_or_fetch(&self, key: &Key, range: Range<usize>) -> Option<&[u8]> {
        if let Some((block, stored)) = self.stub_for_range(key, &range) {
            if let Some(bytes) = self.tiering.ranges.get(key, block.version(&self.memory), &range) {
                return Some(bytes);
            }
            if !self.tiering.in_flight.borrow_mut().wait_for(key) {
                let mut read = self.read_of(key.clone(), block, stored);
                read.range = self.tiering.ranges.request(key, stored, &range);
                self.tiering.start_read(read, Purpose::Client);
            }
            return None;
        }
        let is_available = self.fetch_if_evicted(key, true) == 0;
        is_available.then(|| self.get(key).object.and_then(|object| object.data().get(range)).unwrap_or_default())
    }

    /// Returns the stub of a long, readable value that is only on disk, if `range` is at most half of it. An empty range requests a load.
    fn stub_for_range(&self, key: &Key, range: &Range<usize>) -> Option<(Block, Stored)> {
        if !self.tiering.has_evicted() || range.is_empty() || self.tiering.faults.of(key).is_some() {
            return None;
        }
        let (block, stored) = self.disk_copy(key).filter(|(block, _)| block.is_evicted())?;
        let value_bytes = stored.value_bytes as usize;
        let is_part = value_bytes > WHOLE_READ_BYTES_MAX && range.len() <= value_bytes / 2 && range.end <= value_bytes;
        (is_part && self.tiering.fetch_cache.get(key, block.version(&self.memory)).is_none()).then_some((block, stored))
    }
}
