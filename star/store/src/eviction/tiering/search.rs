//! Recovers a damaged value from this server's own files, by searching them for its checksum.
//!
//! The write-ahead log may still have the value. An object without a location may also be in a value file, if this server has lost the
//! snapshot that referenced it. An unused copy of a data disk may have it too. No value file is removed until the search has ended.

use std::collections::BTreeSet;

use star_core::{Key, store::REFERENCED_BYTES_MIN};
use star_journal::{Stored, ValueRead};

/// One search returns about this many bytes of values that are too large for the log.
const LARGE_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Default)]
pub(crate) struct Search {
    queued: BTreeSet<Key>,
    in_flight: BTreeSet<Key>,
}

impl Search {
    /// Queues a key whose value is damaged, unless only another server can have a copy.
    pub(crate) fn add(&mut self, key: &Key, stored: Stored, has_unused_copies: bool) {
        let may_be_logged = (stored.value_bytes as usize) < REFERENCED_BYTES_MIN;
        self.queued.extend((may_be_logged || has_unused_copies || stored.spot.file == 0).then(|| key.clone()));
    }

    pub(crate) fn is_pending(&self) -> bool {
        !self.in_flight.is_empty() || !self.queued.is_empty()
    }

    pub(crate) fn contains(&self, key: &Key) -> bool {
        self.queued.contains(key) || self.in_flight.contains(key)
    }

    pub(crate) fn is_running(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub(crate) fn end(&mut self) {
        self.in_flight.clear();
    }

    /// Returns the values for the next search, and the state once that runs. `request` describes a value that is still damaged.
    pub(crate) fn next(&self, request: impl Fn(&Key) -> Option<ValueRead>) -> (Vec<ValueRead>, Self) {
        let mut wanted = Vec::new();
        let mut queued = BTreeSet::new();
        let mut large_bytes = 0;
        for read in self.queued.iter().filter_map(request) {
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
        (wanted, Self { queued, in_flight })
    }
}
