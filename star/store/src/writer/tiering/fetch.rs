//! Reads evicted values from the value log on disk, and loads them back into memory or into a small cache: on demand, for compaction, and
//! to warm up after a restart.

use std::collections::{BTreeSet, VecDeque};

use star_core::{Key, Version, collections::Map, store::ValueFault};
use tracing::warn;

use super::{Disk, Tiering};
use crate::{
    block::{Block, Shape},
    checksum,
    index::{Index, Slot},
    journal::{Stored, ValueRead},
    writer::MappedStore,
};

/// The most bytes of values that were fetched from disk but not loaded into the store.
const FETCH_CACHE_BYTES: usize = 64 << 20;

/// The most values that one turn loads from that cache.
const CACHE_LOADS_MAX: usize = 16;

/// The number of keys that one step of the warm-up after a start visits.
const WARM_UP_KEYS: usize = 64;

/// The warm-up starts a read only while fewer bytes are in flight, because each read has a buffer on the heap.
const WARM_UP_BYTES: u64 = 16 << 20;

/// Compaction starts a read only while fewer reads and bytes are in flight. Clients' reads queue behind them.
const BACKGROUND_READS_MAX: usize = 128;
const BACKGROUND_BYTES_MAX: u64 = 4 << 20;

/// Why a value is read. Each purpose includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// Compaction moves it.
    Background,
    /// The server needs its bytes once.
    Server,
    /// A client reads it, and may do so again.
    Client,
}

/// The reads in flight, at most one for each key.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    reads: Map<Key, Pending>,
    /// How many of them began in the background, and their bytes.
    background_reads: usize,
    background_bytes: u64,
    /// Cached values that clients have read in this turn.
    to_load: Vec<(Key, Version)>,
}

#[derive(Debug)]
struct Pending {
    purpose: Purpose,
    stored: Stored,
    began_in_background: bool,
}

/// A FIFO cache of fetched values, bounded by bytes.
#[derive(Default)]
pub(super) struct FetchCache {
    values: Map<Key, (Version, Vec<u8>)>,
    order: VecDeque<Key>,
    bytes: usize,
}

impl FetchCache {
    pub(super) fn get(&self, key: &Key, version: Version) -> Option<&[u8]> {
        let (of, value) = self.values.get(key)?;
        (*of == version).then_some(value)
    }

    /// Invalidates the value of an object that is gone. After a reset of its star, another object may get the same version.
    pub(super) fn remove(&mut self, key: &Key) {
        // The bytes stay until their turn in `order`. No object has version 0.
        if let Some((version, _)) = self.values.get_mut(key) {
            *version = Version(0);
        }
    }

    /// Removes a value, and returns it.
    fn take(&mut self, key: &Key, version: Version) -> Option<Vec<u8>> {
        let (of, value) = self.values.get_mut(key).filter(|(of, _)| *of == version)?;
        *of = Version(0);
        self.bytes -= value.len();
        Some(std::mem::take(value))
    }

    pub(super) fn put(&mut self, key: &Key, version: Version, value: Vec<u8>) {
        self.bytes += value.len();
        match self.values.insert(key.clone(), (version, value)) {
            Some((_, before)) => self.bytes -= before.len(),
            None => self.order.push_back(key.clone()),
        }
        while self.bytes > FETCH_CACHE_BYTES && self.order.len() > 1 {
            let oldest = self.order.pop_front().and_then(|oldest| self.values.remove(&oldest));
            self.bytes -= oldest.map_or(0, |(_, value)| value.len());
        }
    }
}

impl Tiering {
    pub(super) fn accepts_background_reads(&self) -> bool {
        let in_flight = self.in_flight.borrow();
        in_flight.background_reads < BACKGROUND_READS_MAX && in_flight.background_bytes < BACKGROUND_BYTES_MAX
    }

    pub(super) fn is_reading_from(&self, files: &BTreeSet<u32>) -> bool {
        self.in_flight.borrow().reads.values().any(|read| files.contains(&read.stored.spot.file))
    }
}

impl MappedStore {
    /// Starts to read the disk copy of a block's value, unless the key is being read already.
    pub(super) fn read_value(&self, key: &Key, block: Block, stored: Stored, purpose: Purpose) {
        let Disk::IoPool(io_pool) = &self.tiering.disk else { return };
        let mut in_flight = self.tiering.in_flight.borrow_mut();
        if let Some(pending) = in_flight.reads.get_mut(key) {
            pending.purpose = pending.purpose.max(purpose);
            return;
        }
        let began_in_background = purpose == Purpose::Background;
        if began_in_background {
            in_flight.background_reads += 1;
            in_flight.background_bytes += u64::from(stored.value_bytes);
        }
        in_flight.reads.insert(key.clone(), Pending { purpose, stored, began_in_background });
        let version = block.version(&self.memory);
        let encoding = block.told_encoding();
        io_pool.fetch(ValueRead::new(key.clone(), version, encoding, stored));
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
                && self.load(&key, &value).is_none()
            {
                self.tiering.fetch_cache.put(&key, version, value);
            }
        }
    }

    /// Processes the reads that have ended. Returns the keys that the server waits for, and those that were repaired.
    pub(in crate::writer) fn finish_reads(&mut self) -> Vec<Key> {
        if !self.tiering.in_flight.get_mut().to_load.is_empty() {
            self.load_from_cache();
        }
        let mut keys = std::mem::take(&mut self.tiering.repaired);
        let Disk::IoPool(io_pool) = &self.tiering.disk else { return keys };
        for read in io_pool.take_fetched() {
            let in_flight = self.tiering.in_flight.get_mut();
            let Some(pending) = in_flight.reads.remove(&read.key) else { continue };
            if pending.began_in_background {
                in_flight.background_reads -= 1;
                in_flight.background_bytes -= u64::from(pending.stored.value_bytes);
            }
            if pending.purpose > Purpose::Background {
                keys.push(read.key.clone());
            }
            self.finish_read(read, pending.purpose);
        }
        keys
    }

    /// Returns the block that a read was for, unless its version or disk location has changed meanwhile.
    pub(super) fn block_of_read(&self, key: &Key, version: Version, stored: Stored) -> Option<Block> {
        let (block, now) = self.disk_copy(key)?;
        (now == stored && block.version(&self.memory) == version).then_some(block)
    }

    fn finish_read(&mut self, read: ValueRead, purpose: Purpose) {
        let ValueRead { key, version, stored, value, .. } = read;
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
        self.found_intact(&key);
        if self.tiering.compaction.empties(stored.spot.file) {
            self.rewrite_evicted(&key, block, &value);
        }
        let is_loaded = purpose == Purpose::Client && self.load(&key, &value).is_some();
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
        self.tiering.hidden.update(|hidden| hidden - 1);
        self.free_block(stub);
        Some(block)
    }

    /// Loads evicted values after a start, while a quarter of the store is free.
    pub(super) fn warm_up(&mut self) {
        let reads = &self.tiering.in_flight.get_mut().reads;
        if self.tiering.warming.is_none() || reads.len() >= WARM_UP_KEYS / 2 {
            return;
        }
        let mut bytes: u64 = reads.values().map(|read| u64::from(read.stored.value_bytes)).sum();
        let spare_bytes = self.allocator.free_bytes().saturating_sub(self.allocator.limit_bytes() / 4);
        for _ in 0..WARM_UP_KEYS {
            if bytes >= spare_bytes.min(WARM_UP_BYTES) {
                return;
            }
            let Some(key) = self.tiering.warming.as_mut().and_then(|walk| walk.next(&self.keys)) else {
                self.tiering.warming = None;
                return;
            };
            bytes += self.fetch_if_evicted(&key, true) as u64;
        }
    }
}
