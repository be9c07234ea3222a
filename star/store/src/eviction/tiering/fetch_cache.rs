//! Holds values that were read from disk but not loaded into the store, until their readers are served.

use std::collections::VecDeque;

use star_core::{Key, Version, collections::Map};

/// The cache is emptied after this many reviews without a new value.
const IDLE_REVIEWS_MAX: u32 = 50;

/// A FIFO cache that is bounded by bytes. It also holds one value that exceeds half of the bound, which evicts no others.
#[derive(Default)]
pub(crate) struct FetchCache {
    values: Map<Key, (Version, Vec<u8>)>,
    order: VecDeque<Key>,
    bytes: usize,
    oversized: Option<(Key, Version, Vec<u8>)>,
    idle_reviews: u32,
}

impl FetchCache {
    pub(crate) fn heap_bytes(&self) -> usize {
        self.bytes + self.oversized.as_ref().map_or(0, |(.., value)| value.len())
    }

    pub(crate) fn get(&self, key: &Key, version: Version) -> Option<&[u8]> {
        let (of, value) = match &self.oversized {
            Some((oversized, of, value)) if oversized == key => (of, value),
            _ => self.values.get(key).map(|(of, value)| (of, value))?,
        };
        (*of == version).then_some(value)
    }

    /// Removes the value of an object that is gone. After a reset of its star, another object may get the same version.
    pub(crate) fn remove(&mut self, key: &Key) -> Option<Vec<u8>> {
        if let Some((.., value)) = self.oversized.take_if(|(oversized, ..)| oversized == key) {
            return Some(value);
        }
        // The entry stays until its turn in `order`. No object has version 0.
        let (_, value) = std::mem::replace(self.values.get_mut(key)?, (Version(0), Vec::new()));
        self.bytes -= value.len();
        Some(value)
    }

    /// Removes a value, and returns it.
    pub(crate) fn take(&mut self, key: &Key, version: Version) -> Option<Vec<u8>> {
        self.get(key, version)?;
        self.remove(key)
    }

    pub(crate) fn put(&mut self, key: &Key, version: Version, value: Vec<u8>) {
        let bytes_max = super::disk_read_bytes_max();
        self.idle_reviews = 0;
        self.remove(key);
        if value.len() > bytes_max / 2 {
            self.oversized = Some((key.clone(), version, value));
            return;
        }
        self.bytes += value.len();
        if self.values.insert(key.clone(), (version, value)).is_none() {
            self.order.push_back(key.clone());
        }
        // Emptied entries count too, as the shortest value that is evicted.
        while self.bytes.max(self.order.len() * star_journal::VALUE_BYTES_MIN) > bytes_max {
            let oldest = self.order.pop_front().and_then(|oldest| self.values.remove(&oldest));
            self.bytes -= oldest.map_or(0, |(_, value)| value.len());
        }
    }

    /// Frees the memory of a cache that has not been filled for a while.
    pub(crate) fn review(&mut self) {
        self.idle_reviews += 1;
        if self.idle_reviews == IDLE_REVIEWS_MAX {
            *self = Self::default();
        }
    }
}
