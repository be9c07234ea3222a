//! The arguments and results of a [`Store`](super::Store)'s methods.

use std::fmt::Debug;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Header, Modified, StoredEncoding};
use crate::{ids::Version, key::Key};

/// How an object's bytes came in, so that they can go out the same way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Encoding {
    /// Bytes; shown to JSON clients as a string where they are UTF-8.
    #[default]
    Raw,
    /// The text of a JSON value other than a string; shown to JSON clients as that value.
    Json,
}

/// What users of a mapped file's group may do with it. Its owner may do everything, all others nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupAccess {
    /// Nothing: mode 0600.
    #[default]
    None,
    /// Read copies of objects: mode 0640.
    Read,
    /// Read objects in place too: mode 0660. Who may pin can also damage the file.
    Pin,
}

impl GroupAccess {
    /// The permissions of a file that says so, as the system counts them.
    pub fn mode(self) -> u32 {
        match self {
            Self::None => 0o600,
            Self::Read => 0o640,
            Self::Pin => 0o660,
        }
    }
}

/// Room for one object in a store, from [`crate::store::Objects::place`] until it is published or discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Place(pub u64);

/// The store's memory has no space for an object of this size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot allocate {wanted_bytes} bytes of store memory: {free_bytes} bytes are free")]
pub struct NoSpace {
    /// Bytes asked for, with the store's own overhead.
    pub wanted_bytes: u64,
    /// Bytes free in all (they may be in pieces).
    pub free_bytes: u64,
}

/// What a store knows of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The latest committed object: its bytes, encoding and version.
    pub object: Option<Object<'a>>,
    /// True while a write to the key is in flight that may be committed elsewhere.
    pub dirty: bool,
}

/// A committed object, in place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Object<'a> {
    /// The object's bytes.
    pub value: &'a [u8],
    /// How the bytes are encoded.
    pub encoding: StoredEncoding,
    /// The object's version.
    pub version: Version,
}

impl<'a> Object<'a> {
    /// A digest of its bytes and of how they came in, the same at every server.
    pub fn digest(&self) -> u64 {
        xxh3_64_with_seed(self.value, self.encoding as u64)
    }

    /// Returns its header, without the time of a plain value.
    pub fn header(&self) -> Header<'a> {
        Header::new(self.version, self.encoding, self.value.len(), self.value)
    }

    /// Returns its value without a trailer.
    pub fn data(&self) -> &'a [u8] {
        let trailer = self.encoding.trailer(self.value);
        &self.value[..self.value.len() - trailer.map_or(0, |trailer| trailer.as_bytes().len())]
    }
}

/// What tells an object from others, without its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// Its version.
    pub version: Version,
    /// How many bytes it has.
    pub value_bytes: usize,
    /// See [`Object::digest`].
    pub digest: u64,
}

/// Where a store has a key, in its own terms, so that it need not look for the key again. The store finds out by itself whether
/// that still holds. The default says nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hint {
    /// The place.
    pub at: u64,
    /// The state of the store in which the key was there; 0 for none.
    pub as_of: u64,
}

/// A committed write of a value.
#[derive(Clone, Copy, Debug)]
pub struct Commit<'a> {
    /// The key.
    pub key: &'a Key,
    /// The value.
    pub place: Place,
    /// The object's version.
    pub version: Version,
    /// The time of a plain value.
    pub modified: Modified,
    /// Where the store has the key.
    pub hint: Hint,
    /// Whether a later write to the key is in flight.
    pub dirty: bool,
}

impl<'a> Commit<'a> {
    /// Describes a write without a time, after which the key is clean.
    pub fn new(key: &'a Key, place: Place, version: Version) -> Self {
        Self { key, place, version, modified: Modified::NONE, hint: Hint::default(), dirty: false }
    }
}

/// Why a value that is only on disk cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueFault {
    /// Its bytes are wrong, missing or unreadable. Only another server's copy repairs it.
    Damaged,
    /// Its file cannot be opened, for example without a permission or a free descriptor. The store clears this mark after a second,
    /// so that a later read tries again. The text names the file and the cause.
    Inaccessible(String),
}

// References to large values. The journal (write-ahead log) records them instead of the values, which are written once, to value files.

/// The shortest value that the log references. A shorter one costs less to copy than the second sync that a reference needs.
pub const REFERENCED_BYTES_MIN: usize = 64 << 10;

/// The place of a value in a store's value files, with all that the store keeps in memory of such a value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueRef {
    /// Where the value is, in the store's own terms.
    pub location: u64,
    /// The length of the value, including its trailer.
    pub value_bytes: u32,
    /// See [`Object::digest`].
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
