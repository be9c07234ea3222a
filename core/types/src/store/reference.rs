//! References to large values. The journal (write-ahead log) records them instead of the values, which are written once, to value files.

use std::fmt::Debug;

use serde::{Deserialize, Serialize};

use super::{StoredEncoding, ValueFault};
use crate::key::Key;

/// The shortest value that the log references. A shorter one costs less to copy than the second sync that a reference needs.
pub const REFERENCED_BYTES_MIN: usize = 64 << 10;

/// The place of a value in a store's value files, with all that the store keeps in memory of such a value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueRef {
    /// Where the value is, in the store's own terms.
    pub location: u64,
    /// The length of the value, including its trailer.
    pub value_bytes: u32,
    /// See [`Object::digest`](super::Object::digest).
    pub digest: u64,
    /// The trailer of an extended value; otherwise empty.
    pub trailer: Vec<u8>,
}

impl ValueRef {
    /// Creates a reference.
    pub fn new(location: u64, value_bytes: u32, digest: u64, trailer: &[u8]) -> Self {
        Self { location, value_bytes, digest, trailer: trailer.to_vec() }
    }
}

/// The value files behind a [`MemoryStore`](super::MemoryStore).
pub trait ValueFiles: Debug + Send + Sync {
    /// Reads a value, and checks its digest.
    fn read_value(&self, key: &Key, encoding: StoredEncoding, reference: &ValueRef) -> Result<Vec<u8>, ValueFault>;

    /// Appends a value, and returns its location. `None` if the files are read-only.
    fn append_value(&self, _value: &[u8]) -> Option<u64> {
        None
    }
}
