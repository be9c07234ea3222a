//! Recovers a damaged value from this server's own files, by searching them for its checksum.
//!
//! The write-ahead log may still have the value. An object without a location may also be in a value file, if this server has lost the
//! snapshot that referenced it. An unused copy of a data disk may have it too. No value file is removed until the search has ended.

use std::collections::BTreeSet;

use star_core::{Key, store::REFERENCED_BYTES_MIN};

use super::Disk;
use crate::{
    journal::{Stored, ValueRead},
    writer::MappedStore,
};

/// One search returns about this many bytes of values that are too large for the log.
const LARGE_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Default)]
pub(super) struct Search {
    queued: BTreeSet<Key>,
    in_flight: BTreeSet<Key>,
}

impl Search {
    /// Queues a key whose value is damaged, unless only another server can have a copy.
    pub(super) fn add(&mut self, key: &Key, stored: Stored, has_unused_copies: bool) {
        let may_be_logged = (stored.value_bytes as usize) < REFERENCED_BYTES_MIN;
        self.queued.extend((may_be_logged || has_unused_copies || stored.spot.file == 0).then(|| key.clone()));
    }

    pub(super) fn is_pending(&self) -> bool {
        !self.in_flight.is_empty() || !self.queued.is_empty()
    }
}

impl MappedStore {
    /// Returns whether a pending search may still find a key's value. This implements [`star_core::store::Store::is_searching_for`].
    pub(in crate::writer) fn awaits_search(&self, key: &Key) -> bool {
        let Search { queued, in_flight } = &self.tiering.search;
        (queued.contains(key) || in_flight.contains(key)) && self.tiering.faults.is_damaged(key)
    }

    /// Handles the result of a search, or starts the next one.
    pub(super) fn search_values(&mut self) {
        let Disk::IoPool(io_pool) = &self.tiering.disk else { return };
        if !self.tiering.search.in_flight.is_empty() {
            let Some(results) = io_pool.take_searched() else { return };
            self.tiering.search.in_flight.clear();
            for read in &results {
                let value = read.value.as_deref().unwrap_or_default();
                if !self.repair(&read.key, read.version, value) && read.stored.spot.file > 0 {
                    self.set_found_location(read);
                }
            }
            if !self.tiering.search.queued.is_empty() {
                self.request_turn();
            }
            return;
        }
        let request = |key: &Key| {
            let (block, stored) = self.disk_copy(key).filter(|_| self.tiering.faults.is_damaged(key))?;
            Some(ValueRead::new(key.clone(), block.version(&self.memory), block.told_encoding(), stored))
        };
        let mut wanted = Vec::new();
        let mut queued = BTreeSet::new();
        let mut large_bytes = 0;
        for read in self.tiering.search.queued.iter().filter_map(request) {
            let bytes = read.stored.value_bytes as usize;
            if bytes >= REFERENCED_BYTES_MIN && read.stored.spot.file > 0 {
                if large_bytes >= LARGE_BYTES_MAX {
                    queued.insert(read.key);
                    continue;
                }
                large_bytes += bytes;
            }
            wanted.push(read);
        }
        let in_flight = wanted.iter().map(|read| read.key.clone()).collect();
        self.tiering.search = Search { queued, in_flight };
        if !wanted.is_empty() {
            io_pool.search(wanted);
        }
    }

    /// Gives an object the location at which its value was found, unless it has changed meanwhile.
    fn set_found_location(&mut self, ValueRead { key, version, stored, .. }: &ValueRead) {
        let before = Stored::without_bytes(stored.value_bytes, stored.digest);
        let Some(block) = self.block_of_read(key, *version, before).filter(|block| block.is_evicted()) else { return };
        self.memory.write(block.value_at(), &stored.to_bytes());
        self.tiering.remove_live(before, key.len());
        self.tiering.add_live(*stored, key.len());
        self.record_relocation(block);
        self.found_intact(key);
        self.count_repair(key);
    }
}
