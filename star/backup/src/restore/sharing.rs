//! Lets restored objects with equal bytes share their chunks, so that a restored cluster needs no more space than the original.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use star_client::Version;

use super::Value;
use crate::Error;

/// The memory for the keys of earlier objects, and what each takes beyond its length.
const REMEMBERED_BYTES_MAX: usize = 32 << 20;
const BYTES_PER_KEY: usize = 128;
/// The most objects that another is compared with.
const CANDIDATES_MAX: usize = 8;

/// Where the cluster may have the bytes of an object already.
pub(super) enum Original {
    Unknown,
    /// The content that the object is a copy of. It may be missing or damaged.
    Content(String),
    /// That content, which has just been read.
    Intact(String, Version),
    /// Earlier objects of this restore with the same fingerprint.
    Candidates(Vec<String>),
}

/// The keys of the last large objects of a restore, by their fingerprints.
#[derive(Default)]
pub(super) struct Earlier {
    keys: BTreeMap<u64, Vec<String>>,
    /// The fingerprint of each key, the oldest first.
    order: VecDeque<u64>,
    bytes: usize,
}

impl Earlier {
    /// Remembers a key, and returns the earlier ones with its fingerprint.
    ///
    /// Also returns whether the last of them was added by the previous call with this fingerprint, so that it may not be written yet.
    pub(super) fn add(&mut self, fingerprint: u64, key: &str) -> (Vec<String>, bool) {
        let keys = self.keys.entry(fingerprint).or_default();
        let candidates: Vec<String> = keys.iter().take(CANDIDATES_MAX).cloned().collect();
        let may_be_unwritten = (1..=CANDIDATES_MAX).contains(&keys.len());
        if keys.len() <= CANDIDATES_MAX {
            keys.push(key.to_owned());
            self.order.push_back(fingerprint);
            self.bytes += key.len() + BYTES_PER_KEY;
        }
        while self.bytes > REMEMBERED_BYTES_MAX
            && let Some(oldest) = self.order.pop_front()
            && let Some(mut keys) = self.keys.remove(&oldest)
        {
            self.bytes -= keys.remove(0).len() + BYTES_PER_KEY;
            if !keys.is_empty() {
                self.keys.insert(oldest, keys);
            }
        }
        (candidates, may_be_unwritten)
    }
}

/// A value whose first piece has been read.
pub(super) struct Started<'a, V> {
    pub(super) first: Bytes,
    pub(super) value: &'a V,
}

impl<V: Value> Value for Started<'_, V> {
    fn read_at(&self, offset: u64) -> Result<Bytes, Error> {
        if offset == 0 { Ok(self.first.clone()) } else { self.value.read_at(offset) }
    }

    async fn fetch_at(&self, offset: u64) -> Result<Bytes, Error> {
        if offset == 0 { Ok(self.first.clone()) } else { self.value.fetch_at(offset).await }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_equal_objects_wait_only_for_their_first_candidates() {
        let mut earlier = Earlier::default();
        let waits = (0..100).filter(|number| earlier.add(7, &number.to_string()).1).count();
        assert_eq!(waits, CANDIDATES_MAX);
        assert_eq!(earlier.add(7, "last").0.len(), CANDIDATES_MAX);
        assert_eq!(earlier.add(8, "other"), (Vec::new(), false));
    }

    #[test]
    fn the_oldest_keys_are_forgotten() {
        let mut earlier = Earlier::default();
        let key = "k".repeat(1 << 20);
        for fingerprint in 0..40 {
            earlier.add(fingerprint, &key);
            assert!(earlier.bytes <= REMEMBERED_BYTES_MAX);
        }
        assert_eq!((earlier.add(0, "k").0.len(), earlier.add(39, "k").0.len()), (0, 1));
    }
}
