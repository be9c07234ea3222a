//! Recovers a value of which no intact copy is known, by searching this server's value log files for its key and checksum.
//!
//! This applies to objects that another server could only send as damaged. This server may still have their bytes, if it has lost the
//! snapshot that referenced them. No value file is removed until the search has ended.

use star_core::Key;

use super::Disk;
use crate::{
    journal::{Stored, ValueRead},
    writer::MappedStore,
};

#[derive(Debug, Default)]
pub(super) struct Search {
    queued: Vec<Key>,
    is_in_flight: bool,
}

impl Search {
    /// Queues a key if its value has no location.
    pub(super) fn add(&mut self, key: &Key, stored: Stored) {
        self.queued.extend((stored.spot.file == 0).then(|| key.clone()));
    }

    pub(super) fn is_pending(&self) -> bool {
        self.is_in_flight || !self.queued.is_empty()
    }
}

impl MappedStore {
    /// Returns whether a pending search may still find a key's value. This implements [`star_core::store::Store::is_searching_for`].
    pub(in crate::writer) fn awaits_search(&self, key: &Key) -> bool {
        self.tiering.search.is_pending() && self.disk_copy(key).is_some_and(|(_, stored)| stored.spot.file == 0)
    }

    /// Handles the result of a search, or starts the next one.
    pub(super) fn search_values(&mut self) {
        let Disk::IoPool(io_pool) = &self.tiering.disk else { return };
        if self.tiering.search.is_in_flight {
            let Some(results) = io_pool.take_searched() else { return };
            self.tiering.search.is_in_flight = false;
            results.iter().filter(|read| read.stored.spot.file > 0).for_each(|read| self.set_found_location(read));
            return;
        }
        let request = |key: &Key| {
            let (block, stored) = self.disk_copy(key).filter(|(_, stored)| stored.spot.file == 0)?;
            Some(ValueRead::new(key.clone(), block.version(&self.memory), block.told_encoding(), stored))
        };
        let wanted: Vec<ValueRead> = self.tiering.search.queued.iter().filter_map(request).collect();
        self.tiering.search = Search { queued: Vec::new(), is_in_flight: !wanted.is_empty() };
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
        self.found_intact(key);
        self.count_repair(key);
    }
}
