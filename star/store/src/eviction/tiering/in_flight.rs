//! The reads of evicted values that have not ended. Each has a buffer on the heap, so only some are submitted, and the others wait.

use std::collections::{BTreeSet, VecDeque};

use star_core::{Key, Version, collections::Map};
use star_journal::{IoPool, Stored, ValueRead};

/// Compaction starts a read only while fewer reads and bytes are in flight. Clients' reads queue behind them.
const BACKGROUND_READS_MAX: usize = 128;
const BACKGROUND_BYTES_MAX: u64 = 4 << 20;

/// A read up to this length passes the longer ones that wait.
const SHORT_BYTES_MAX: usize = 256 << 10;

/// The most values that one turn loads from the cache of fetched values.
const CACHE_LOADS_MAX: usize = 16;

/// Why a value is read. Each purpose includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    /// Compaction moves it.
    Background,
    /// The server needs its bytes once.
    Server,
    /// A client reads it, and may do so again.
    Client,
}

/// At most one read for each key.
#[derive(Debug, Default)]
pub(crate) struct InFlight {
    reads: Map<Key, Pending>,
    /// How many of them began in the background, and their bytes.
    background_reads: usize,
    background_bytes: u64,
    short: Queue,
    long: Queue,
    /// Cached values that clients have read in this turn.
    to_load: Vec<(Key, Version)>,
}

#[derive(Debug)]
pub(crate) struct Pending {
    /// Why the whole value is needed. `None` if only a range is.
    pub(crate) purpose: Option<Purpose>,
    /// Whether the server waits for the end of this read.
    pub(crate) is_awaited: bool,
    stored: Stored,
    buffer_bytes: usize,
    began_in_background: bool,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<ValueRead>,
    submitted_bytes: usize,
}

impl Queue {
    /// Submits reads until they reach `bytes_max`. One read is always submitted.
    fn submit(&mut self, io_pool: &IoPool, bytes_max: usize) {
        while let Some(read) = self
            .waiting
            .pop_front_if(|read| self.submitted_bytes == 0 || self.submitted_bytes + buffer_bytes(read) <= bytes_max)
        {
            self.submitted_bytes += buffer_bytes(&read);
            io_pool.fetch(read);
        }
    }
}

fn buffer_bytes(read: &ValueRead) -> usize {
    let range = read.range.as_ref().filter(|range| range.digests.is_some());
    range.map_or(read.stored.value_bytes as usize, |range| range.offsets.len())
}

impl InFlight {
    pub(crate) fn contains(&self, key: &Key) -> bool {
        self.reads.contains_key(key)
    }

    pub(crate) fn len(&self) -> usize {
        self.reads.len()
    }

    /// Returns the bytes of the buffers of all reads, including those that wait.
    pub(crate) fn wanted_bytes(&self) -> u64 {
        self.reads.values().map(|read| read.buffer_bytes as u64).sum()
    }

    pub(super) fn submitted_bytes(&self) -> usize {
        self.short.submitted_bytes + self.long.submitted_bytes
    }

    pub(crate) fn accepts_background_reads(&self) -> bool {
        self.background_reads < BACKGROUND_READS_MAX && self.background_bytes < BACKGROUND_BYTES_MAX
    }

    pub(super) fn is_reading_from(&self, files: &BTreeSet<u32>) -> bool {
        self.reads.values().any(|read| files.contains(&read.stored.spot.file))
    }

    /// Returns whether the key is being read. If so, the server is told when that ends.
    pub(crate) fn wait_for(&mut self, key: &Key) -> bool {
        self.reads.get_mut(key).map(|pending| pending.is_awaited = true).is_some()
    }

    /// Queues a read. If its key is being read already, it only adds its purpose to that read.
    pub(crate) fn add(&mut self, read: ValueRead, purpose: Purpose) {
        let is_awaited = purpose > Purpose::Background;
        let purpose = read.range.is_none().then_some(purpose);
        if let Some(pending) = self.reads.get_mut(&read.key) {
            pending.purpose = pending.purpose.max(purpose);
            pending.is_awaited |= is_awaited;
            return;
        }
        let pending = Pending {
            purpose,
            is_awaited,
            stored: read.stored,
            buffer_bytes: buffer_bytes(&read),
            began_in_background: !is_awaited,
        };
        if pending.began_in_background {
            self.background_reads += 1;
            self.background_bytes += u64::from(read.stored.value_bytes);
        }
        let key = read.key.clone();
        self.queue_for(pending.buffer_bytes).waiting.push_back(read);
        self.reads.insert(key, pending);
    }

    pub(crate) fn submit(&mut self, io_pool: &IoPool) {
        let bytes_max = super::disk_read_bytes_max();
        self.short.submit(io_pool, bytes_max / 4);
        self.long.submit(io_pool, bytes_max);
    }

    /// Records that the read of a key has ended.
    pub(crate) fn remove(&mut self, key: &Key) -> Option<Pending> {
        let pending = self.reads.remove(key)?;
        self.queue_for(pending.buffer_bytes).submitted_bytes -= pending.buffer_bytes;
        if pending.began_in_background {
            self.background_reads -= 1;
            self.background_bytes -= u64::from(pending.stored.value_bytes);
        }
        Some(pending)
    }

    fn queue_for(&mut self, buffer_bytes: usize) -> &mut Queue {
        if buffer_bytes <= SHORT_BYTES_MAX { &mut self.short } else { &mut self.long }
    }

    /// Has a cached value loaded at the end of the turn. Otherwise readers of the mapped file would not see it while it is cached.
    pub(crate) fn load_later(&mut self, key: &Key, version: Version) {
        let entry = (key.clone(), version);
        if self.to_load.len() < CACHE_LOADS_MAX && !self.to_load.contains(&entry) {
            self.to_load.push(entry);
        }
    }

    #[inline]
    pub(crate) fn has_loads(&self) -> bool {
        !self.to_load.is_empty()
    }

    pub(crate) fn take_loads(&mut self) -> Vec<(Key, Version)> {
        std::mem::take(&mut self.to_load)
    }
}
