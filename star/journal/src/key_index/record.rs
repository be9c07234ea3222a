//! An object as the key index stores it, and sums over such objects.
//!
//! ```text
//! version (8) | encoding (1) | is in the value log (1) | length of the body (4) | value or location | trailer or time
//! ```

use std::{collections::BTreeMap, io};

use serde::{Deserialize, Serialize};
use star_core::{
    Key, Version,
    object::{Trailer, is_internal},
    store::{Header, Modified, Object, StoredEncoding, Summary},
};

use crate::{Body, Entry, Stored, value_log::FILE_NUMBER_MAX};

const HEAD_BYTES: usize = 14;

/// An encoded object without its key. Its parts are those of an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record(Box<[u8]>);

impl Record {
    /// Encodes an object.
    pub fn new(encoding: StoredEncoding, version: Version, body: &Body<'_>, trailer: &[u8]) -> Self {
        let location;
        let (bytes, is_stored) = match body {
            Body::Here(value) => (*value, false),
            Body::Stored(stored) => {
                location = stored.to_bytes();
                (&location[..], true)
            }
        };
        let flags = [encoding as u8, is_stored.into()];
        Self(
            [&version.0.to_le_bytes()[..], &flags, &(bytes.len() as u32).to_le_bytes(), bytes, trailer].concat().into(),
        )
    }

    pub(super) fn decode(bytes: &[u8]) -> io::Result<Self> {
        let record = Self(bytes.into());
        let is_valid = bytes.len() >= HEAD_BYTES
            && record.body_end() <= bytes.len()
            && (bytes[9] == 0 || record.stored().is_some_and(|stored| stored.spot.file <= FILE_NUMBER_MAX));
        if is_valid { Ok(record) } else { Err(super::malformed("an object")) }
    }

    /// Returns its encoded form.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    fn body_end(&self) -> usize {
        HEAD_BYTES + u32::from_le_bytes(std::array::from_fn(|byte| self.0[10 + byte])) as usize
    }

    /// Returns its version.
    pub fn version(&self) -> Version {
        Version(u64::from_le_bytes(std::array::from_fn(|byte| self.0[byte])))
    }

    fn encoding(&self) -> StoredEncoding {
        StoredEncoding::of_byte(self.0[8])
    }

    /// Returns the location of a value that is in the value log.
    pub fn stored(&self) -> Option<Stored> {
        (self.0[9] != 0).then(|| Stored::from_bytes(&self.0[HEAD_BYTES..self.body_end()]))?
    }

    /// Returns the object, unless its value is in the value log.
    pub fn object(&self) -> Option<Object<'_>> {
        let value = &self.0[HEAD_BYTES..self.body_end()];
        (self.0[9] == 0).then(|| Object { value, encoding: self.encoding(), version: self.version() })
    }

    /// Returns it with its key.
    pub fn entry(&self, key: Key) -> Entry<'_> {
        let (value, trailer) = self.0[HEAD_BYTES..].split_at(self.body_end() - HEAD_BYTES);
        let body = self.stored().map_or(Body::Here(value), Body::Stored);
        Entry { key, encoding: self.encoding(), version: self.version(), body, trailer }
    }

    /// Returns its header.
    pub fn header(&self) -> Header<'_> {
        let (value, rest) = self.0[HEAD_BYTES..].split_at(self.body_end() - HEAD_BYTES);
        let (modified, trailer) = Modified::split_trailer(self.encoding(), rest);
        let (value_bytes, end) =
            self.stored().map_or((value.len(), value), |stored| (stored.value_bytes as usize, trailer));
        Header::new(self.version(), self.encoding(), value_bytes, end).with_time(modified)
    }

    /// Returns its summary, without a read of the value log.
    pub fn summary(&self) -> Summary {
        let in_record = || self.object().map_or(0, |object| object.digest());
        let digest = self.stored().map_or_else(in_record, |stored| stored.digest);
        Summary { version: self.version(), value_bytes: self.header().value_bytes, digest }
    }
}

// Sums over a set of objects, so that a start need not visit them.

/// About what a block in the mapped store takes besides its key and its value.
const BLOCK_OVERHEAD_BYTES: usize = 40;

/// The sums. They are too high, and never too low, after a replaced object could not be read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// The number of objects, including chunks and holds.
    pub objects: u64,
    /// About the memory that they would take in a mapped store, without the values in the value log.
    pub bytes: u64,
    /// The number of chunks and holds.
    pub internal_keys: u64,
    /// The number of objects with a trailer.
    pub trailers: u64,
    /// The number of objects that expire.
    pub deadlines: u64,
    /// For each value file that they reference: the bytes of their records, and the length that the file must have.
    pub files: BTreeMap<u32, (u64, u64)>,
}

impl Totals {
    /// Counts an object. `stored` is the location of a value that is in the value log.
    pub fn add(&mut self, key: &str, header: &Header<'_>, stored: Option<Stored>) {
        self.count(key, header, stored, u64::saturating_add);
    }

    /// Undoes [`Self::add`].
    pub fn remove(&mut self, key: &str, header: &Header<'_>, stored: Option<Stored>) {
        self.count(key, header, stored, u64::saturating_sub);
    }

    fn count(&mut self, key: &str, header: &Header<'_>, stored: Option<Stored>, apply: fn(u64, u64) -> u64) {
        let trailer_bytes = header.trailer.map_or(0, |trailer| trailer.as_bytes().len());
        let body_bytes = if stored.is_some() { Stored::BYTES + trailer_bytes } else { header.value_bytes };
        self.objects = apply(self.objects, 1);
        self.bytes = apply(self.bytes, (BLOCK_OVERHEAD_BYTES + key.len() + body_bytes) as u64);
        self.internal_keys = apply(self.internal_keys, is_internal(key).into());
        self.trailers = apply(self.trailers, header.trailer.is_some().into());
        self.deadlines = apply(self.deadlines, header.trailer.and_then(Trailer::expires_ms).is_some().into());
        if let Some(stored) = stored {
            let (live_bytes, end) = self.files.entry(stored.spot.file).or_default();
            *live_bytes = apply(*live_bytes, stored.record_bytes(key.len()) as u64);
            *end = stored.end(key.len()).max(*end);
            if *live_bytes == 0 {
                self.files.remove(&stored.spot.file);
            }
        }
    }
}
