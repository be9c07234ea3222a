//! Routes a client's local reads to the right shared-memory store. A server has one for each write thread, with the objects of some stars
//! (shards).

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use star_core::KeyRef;
use star_objstore::{Reader, Reason};

/// The readers of one server's mapped stores, with a cache of which reader serves which star.
#[derive(Debug)]
pub(super) struct StoreSet {
    readers: Vec<Arc<Reader>>,
    /// For each star, the index of the reader that last served it.
    last_reader: Vec<AtomicUsize>,
}

impl StoreSet {
    /// Creates a set from one or more readers of the same cluster.
    pub(super) fn new(readers: Vec<Arc<Reader>>) -> Self {
        let last_reader = (0..readers[0].stars()).map(|_| AtomicUsize::new(0)).collect();
        Self { readers, last_reader }
    }

    fn cached_index(&self, key: KeyRef<'_>) -> &AtomicUsize {
        &self.last_reader[usize::from(key.star(self.last_reader.len() as u16).0)]
    }

    /// Returns the index of the reader that last served the key's star.
    pub(super) fn index_of(&self, key: KeyRef<'_>) -> usize {
        self.cached_index(key).load(Ordering::Relaxed)
    }

    /// Returns the reader that last served the key's star.
    pub(super) fn reader_of(&self, key: KeyRef<'_>) -> &Reader {
        &self.readers[self.index_of(key)]
    }

    /// Prefetches each key from its reader into the CPU cache.
    pub(super) fn prefetch(&self, keys: &[KeyRef<'_>]) {
        for (index, reader) in self.readers.iter().enumerate() {
            let own_keys: Vec<KeyRef<'_>> = keys.iter().copied().filter(|key| self.index_of(*key) == index).collect();
            reader.prefetch(&own_keys);
        }
    }

    /// Tries `read` on each reader, and caches the first that succeeds.
    ///
    /// If none succeeds, returns the reason of the last reader that serves the star, or `NotServing`.
    pub(super) fn search<R>(&self, key: KeyRef<'_>, read: impl Fn(&Reader) -> Result<R, Reason>) -> Result<R, Reason> {
        let mut last_reason = Reason::NotServing;
        for (index, reader) in self.readers.iter().enumerate() {
            match read(reader) {
                Ok(answer) => {
                    self.cached_index(key).store(index, Ordering::Relaxed);
                    return Ok(answer);
                }
                Err(Reason::NotServing) => {}
                Err(reason) => last_reason = reason,
            }
        }
        Err(last_reason)
    }
}
