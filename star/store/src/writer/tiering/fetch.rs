//! Reads evicted values from the value log on disk, and loads them back into memory or into a small cache: on demand, for compaction, and
//! to warm up after a restart.

use std::collections::BTreeSet;

use star_core::{Key, Version, store::ValueFault};
use tracing::warn;

use super::{Disk, Purpose, Reach, Step, Tiering};
use crate::{
    block::{Block, Shape},
    checksum,
    index::{Index, Slot},
    journal::pause::Point,
    journal::{Stored, ValueRange, ValueRead},
    writer::MappedStore,
};

/// The most values that one turn loads from that cache.
const CACHE_LOADS_MAX: usize = 16;

/// The number of keys that one step of the warm-up after a start visits.
const WARM_UP_KEYS: usize = 64;

/// The warm-up starts a read only while fewer bytes are in flight, because each read has a buffer on the heap.
const WARM_UP_BYTES: u64 = 16 << 20;

impl Tiering {
    pub(super) fn accepts_background_reads(&self) -> bool {
        self.in_flight.borrow().accepts_background_reads()
    }

    pub(super) fn is_reading_from(&self, files: &BTreeSet<u32>) -> bool {
        self.in_flight.borrow().is_reading_from(files)
    }
}

impl MappedStore {
    /// Starts to read the disk copy of a block's value, unless the key is being read already.
    pub(super) fn read_value(&self, key: &Key, block: Block, stored: Stored, purpose: Purpose) {
        self.start_read(key, block, stored, purpose, None);
    }

    /// Like [`Self::read_value`], for a range or for the whole value.
    pub(super) fn start_read(
        &self,
        key: &Key,
        block: Block,
        stored: Stored,
        purpose: Purpose,
        range: Option<ValueRange>,
    ) {
        let Disk::IoPool(io_pool) = &self.tiering.disk else { return };
        let mut read = ValueRead::new(key.clone(), block.version(&self.memory), block.told_encoding(), stored);
        read.range = range;
        let mut in_flight = self.tiering.in_flight.borrow_mut();
        in_flight.add(read, purpose);
        in_flight.submit(io_pool);
    }

    /// Has a cached value loaded at the end of the turn. Otherwise readers of the mapped file would not see it while it is cached.
    pub(super) fn load_from_cache_later(&self, key: &Key, version: Version) {
        let to_load = &mut self.tiering.in_flight.borrow_mut().to_load;
        let entry = (key.clone(), version);
        if to_load.len() < CACHE_LOADS_MAX && !to_load.contains(&entry) {
            to_load.push(entry);
        }
    }

    #[cold]
    fn load_from_cache(&mut self) {
        for (key, version) in std::mem::take(&mut self.tiering.in_flight.get_mut().to_load) {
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
    pub(in crate::writer) fn finish_reads(&mut self) -> Vec<Key> {
        self.tiering.ranges.end_turn();
        self.tiering.probation.end_turn();
        if !self.tiering.in_flight.get_mut().to_load.is_empty() {
            self.load_from_cache();
        }
        let mut keys = std::mem::take(&mut self.tiering.repaired);
        let Disk::IoPool(io_pool) = &self.tiering.disk else { return keys };
        let reads = io_pool.take_fetched();
        if reads.is_empty() {
            return keys;
        }
        for read in reads {
            let Some(pending) = self.tiering.in_flight.get_mut().remove(&read.key) else { continue };
            keys.extend(pending.is_awaited.then(|| read.key.clone()));
            self.finish_read(read, pending.purpose);
        }
        if let Disk::IoPool(io_pool) = &self.tiering.disk {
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
        self.found_intact(&key);
        if self.tiering.compaction.empties(stored.spot.file) {
            self.rewrite_evicted(&key, block, &value);
        }
        let is_loaded = purpose == Purpose::Client && self.admit(&key, &value);
        if purpose > Purpose::Background && !is_loaded {
            self.tiering.fetch_cache.put(&key, version, value);
        }
    }

    /// Brings an evicted value back into memory, and returns its block. It evicts others if it must. `None` if there is no space.
    pub(super) fn load(&mut self, key: &Key, value: &[u8]) -> Option<Block> {
        let shape = Shape::new(key.len(), value.len())?;
        let at = self.allocate_block(key, shape)?;
        self.tiering.record_placed(value.len());
        // The allocation may have moved the stub.
        let (position, _, stub) = self.find(key).expect("an evicted object has a stub");
        let block = Block::create(&self.memory, at, key, stub.told_encoding(), shape);
        self.memory.write(block.value_at(), value);
        block.seal(&self.memory, stub.written(&self.memory), key.hash(), checksum::of_value(value));
        Index::replace(&*self.memory, position, Slot::new(key.hash(), block.at, true, stub.is_changing()));
        self.tiering.add_copy(block, self.location_of(stub));
        self.count_published(block);
        self.tiering.evicted -= 1;
        self.tiering.uncount_key(stub);
        self.tiering.hidden.update(|hidden| hidden - 1);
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
            if bytes >= spare_bytes.min(WARM_UP_BYTES) {
                return;
            }
            let Some(mut walk) = self.tiering.warming.take() else { return };
            let Step::Resident(key) = walk.next(self, Reach::Resident) else { return };
            self.tiering.warming = Some(walk);
            bytes += self.fetch_if_evicted(&key, true) as u64;
        }
    }
}
