//! Small S3 objects with keys in random order, written in numbered checkpoints. The state after any checkpoint can be computed.

use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

/// A key, and its new value or `None` for a delete.
pub(crate) type Change = (Vec<u8>, Option<Vec<u8>>);

/// Holds the number of checkpoints, which stands for the position in the write-ahead log. It sorts before all other keys.
pub(crate) const POSITION_KEY: &[u8] = b"\0position";
pub(crate) const KEY_PREFIX: &str = "bucket/objects/2026/";

/// Each checkpoint deletes one in this many objects of the one before.
const DELETE_ONE_IN: u64 = 20;

/// Returns a key of 52 bytes.
pub(crate) fn key(object: u64) -> Vec<u8> {
    format!("{KEY_PREFIX}{:032x}", xxh3_128_with_seed(&object.to_le_bytes(), 0)).into_bytes()
}

/// Returns 100 bytes of data and a trailer of 120, of which 60 compress.
pub(crate) fn value(key: &[u8]) -> Vec<u8> {
    let mut value: Vec<u8> = (0..10).flat_map(|seed| xxh3_128_with_seed(key, seed).to_le_bytes()).collect();
    value.extend(br#"{"content-type":"application/octet-stream","storage":"STD"} "#);
    value
}

/// Returns a number that seems random.
pub(crate) fn mix(number: u64) -> u64 {
    xxh3_64(&number.to_le_bytes())
}

/// The objects that exist after some checkpoints.
#[derive(Clone, Copy)]
pub(crate) struct State {
    pub(crate) checkpoints: u64,
    pub(crate) objects_per_checkpoint: u64,
}

impl State {
    /// Returns how many objects were written.
    pub(crate) fn written(self) -> u64 {
        self.checkpoints * self.objects_per_checkpoint
    }

    pub(crate) fn has(self, object: u64) -> bool {
        let is_deleted = object.is_multiple_of(DELETE_ONE_IN) && object + self.objects_per_checkpoint < self.written();
        object < self.written() && !is_deleted
    }

    /// Advances to the next checkpoint, and returns its changes in the order of their keys.
    pub(crate) fn advance(&mut self) -> Vec<Change> {
        let first = self.written();
        self.checkpoints += 1;
        let deleted = (first.saturating_sub(self.objects_per_checkpoint)..first).filter(|object| !self.has(*object));
        let mut changes: Vec<Change> = deleted.map(|object| (key(object), None)).collect();
        changes.extend((first..self.written()).map(key).map(|key| (key.clone(), Some(value(&key)))));
        changes.push((POSITION_KEY.to_vec(), Some(self.checkpoints.to_le_bytes().to_vec())));
        changes.sort_unstable();
        changes
    }
}
