//! Serves ranges of evicted values without loading them. Otherwise each short read of a slow download could cost a whole chunk.

use std::{cell::Cell, collections::VecDeque, ops::Range, sync::Arc};

use star_core::{Key, Version, collections::Map};
use star_journal::{Stored, ValueRange};

/// What an entry takes beside its digests.
const ENTRY_BYTES: usize = 200;

#[derive(Debug, Default)]
pub(crate) struct Ranges {
    /// The ranges that have arrived in this turn.
    arrived: Map<Key, Arrived>,
    /// The values whose blocks have known digests, and their keys, oldest first.
    known: Map<Key, Known>,
    order: VecDeque<Key>,
    known_bytes: usize,
}

#[derive(Debug)]
struct Arrived {
    version: Version,
    offset: usize,
    bytes: Vec<u8>,
}

#[derive(Debug)]
struct Known {
    /// The digest of the whole value.
    digest: u64,
    /// Empty if the file has them.
    blocks: Arc<[u64]>,
    /// The bytes that clients have requested since the value was last loaded.
    requested_bytes: Cell<usize>,
}

impl Known {
    fn heap_bytes(&self) -> usize {
        ENTRY_BYTES + size_of_val(&*self.blocks)
    }
}

impl Ranges {
    pub(crate) fn heap_bytes(&self) -> usize {
        self.known_bytes
    }

    /// Drops the ranges that have been served.
    #[inline]
    pub(crate) fn end_turn(&mut self) {
        if !self.arrived.is_empty() {
            self.arrived.clear();
        }
    }

    /// Drops the range of an object that is gone.
    pub(crate) fn remove(&mut self, key: &Key) {
        self.arrived.remove(key);
    }

    /// Records the result of a read.
    pub(crate) fn add(&mut self, key: &Key, (version, stored): (Version, Stored), range: ValueRange, bytes: Vec<u8>) {
        self.arrived.insert(key.clone(), Arrived { version, offset: range.offsets.start, bytes });
        let is_new =
            |blocks: &Arc<[u64]>| self.known(key, stored).is_none_or(|known| known.blocks.len() < blocks.len());
        let Some(blocks) = range.digests.filter(is_new) else { return };
        let known = Known { digest: stored.digest, blocks, requested_bytes: Cell::new(0) };
        self.known_bytes += known.heap_bytes();
        match self.known.insert(key.clone(), known) {
            Some(outdated) => self.known_bytes -= outdated.heap_bytes(),
            None => self.order.push_back(key.clone()),
        }
        while self.known_bytes > super::disk_read_bytes_max() / 2
            && let Some(oldest) = self.order.pop_front()
        {
            self.known_bytes -= self.known.remove(&oldest).map_or(0, |known| known.heap_bytes());
        }
    }

    fn known(&self, key: &Key, stored: Stored) -> Option<&Known> {
        self.known.get(key).filter(|known| known.digest == stored.digest)
    }

    pub(crate) fn get(&self, key: &Key, version: Version, range: &Range<usize>) -> Option<&[u8]> {
        let arrived = self.arrived.get(key).filter(|arrived| arrived.version == version)?;
        arrived.bytes.get(range.start.checked_sub(arrived.offset)?..range.end - arrived.offset)
    }

    /// Counts a request, and returns the blocks to read for it. `None` once more than the whole value was requested: it is popular.
    pub(crate) fn request(&self, key: &Key, stored: Stored, wanted: &Range<usize>) -> Option<ValueRange> {
        let value_bytes = stored.value_bytes as usize;
        let Some(known) = self.known(key, stored) else { return Some(ValueRange::covering(wanted, value_bytes, None)) };
        let requested_bytes = known.requested_bytes.take() + wanted.len();
        (requested_bytes <= value_bytes).then(|| {
            known.requested_bytes.set(requested_bytes);
            ValueRange::covering(wanted, value_bytes, Some(Arc::clone(&known.blocks)))
        })
    }
}
