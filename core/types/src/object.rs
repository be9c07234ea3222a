//! Objects with attributes, an expiry time or chunks: their public description, and their stored form. See `DESIGN/objects.md`.

mod catalog;
mod chunks;
pub(crate) mod trailer;

use std::{
    collections::BTreeMap,
    ops::{Bound, Range, RangeBounds},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

pub use self::{
    catalog::Catalog,
    chunks::{CHUNK_BYTES, CHUNKS_MAX, ChunkRange, ChunkRanges, INTERNAL_PREFIX, Run, RunId, is_internal, salted},
    trailer::{NewTrailer, Trailer},
};
use crate::{
    ids::{StarId, Version},
    key::Key,
    store::Encoding,
};

/// The beginning of every system key: a noncharacter and 128 random bits, so that no key of a user is reserved.
///
/// System keys are ordinary objects that hold the records of a service such as the S3 gateway.
///
/// Watches omit system keys, and so do lists whose prefix does not begin with this. Only an admin may write them. The records that belong
/// to the objects under a prefix continue with that prefix, so that a backup of the prefix finds them.
pub const SYSTEM_PREFIX: &str = "\u{10FFFF}s7Jd2QpWx9UeA4nVk5ChTw";

/// Begins the system keys whose values only an admin may read.
pub const SECRET_PREFIX: &str = "\u{10FFFF}s7Jd2QpWx9UeA4nVk5ChTw#secret/";

/// Returns whether a key begins with [`SECRET_PREFIX`].
#[inline]
pub fn is_secret(key: &str) -> bool {
    is_system(key) && key[SYSTEM_PREFIX.len()..].starts_with(&SECRET_PREFIX[SYSTEM_PREFIX.len()..])
}

/// Returns whether a key begins with [`SYSTEM_PREFIX`].
#[inline]
pub fn is_system(key: &str) -> bool {
    key.as_bytes().first() == SYSTEM_PREFIX.as_bytes().first() && key.starts_with(SYSTEM_PREFIX)
}

/// What a writer may store beside an object's bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Attributes {
    /// The media type, such as `image/jpeg`.
    pub content_type: Option<String>,
    /// Names and values of the user's choice.
    #[serde(deserialize_with = "crate::bounded::map::<_, { Attributes::ENTRIES_MAX }>")]
    pub metadata: BTreeMap<String, String>,
}

impl Attributes {
    /// The limit of [`Self::bytes`]. Attributes always stay in the servers' memory.
    pub const BYTES_MAX: usize = 8 << 10;

    /// The most entries that are decoded. More than half as many exceed [`Self::BYTES_MAX`].
    pub const ENTRIES_MAX: usize = 2 * Self::BYTES_MAX;

    /// The name of the metadata entry in which the S3 gateway keeps an object's entity tag, version id and lock.
    ///
    /// Servers drop it from the writes of keys without admin rights. Leave it out when you copy attributes to another object.
    pub const S3_ENTRY: &str = "s3:";

    /// Returns the total length of the content type, the names and the values.
    pub fn bytes(&self) -> usize {
        let metadata = self.metadata.iter().map(|(name, value)| name.len() + value.len());
        self.content_type.as_ref().map_or(0, String::len) + metadata.sum::<usize>()
    }
}

/// An object's description, without its bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ObjectInfo {
    /// Its version.
    pub version: Version,
    /// Its length in bytes.
    pub size: u64,
    /// Whether it was written as raw bytes or as JSON.
    pub encoding: Encoding,
    /// The time of its write, in milliseconds since 1970. Some stored values have none.
    pub modified_ms: Option<u64>,
    /// The time at which it expires, in milliseconds since 1970.
    pub expires_ms: Option<u64>,
    /// Its content type and user metadata.
    pub attributes: Attributes,
}

impl ObjectInfo {
    /// Describes an object of a plain SET.
    pub fn plain(version: Version, size: u64, encoding: Encoding) -> Self {
        Self { version, size, encoding, ..Self::default() }
    }

    /// Returns [`Self::modified_ms`] as a time.
    pub fn modified(&self) -> Option<SystemTime> {
        UNIX_EPOCH.checked_add(Duration::from_millis(self.modified_ms?))
    }

    /// Returns [`Self::expires_ms`] as a time.
    pub fn expires(&self) -> Option<SystemTime> {
        UNIX_EPOCH.checked_add(Duration::from_millis(self.expires_ms?))
    }
}

/// When an object is deleted automatically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Expiry {
    /// Never.
    #[default]
    Never,
    /// This many milliseconds after the write.
    AfterMs(u64),
    /// At this time, in milliseconds since 1970.
    AtMs(u64),
}

impl Expiry {
    /// The latest time that an object can have: the end of the year 9999, in milliseconds since 1970.
    pub const TIME_MS_MAX: u64 = 253_402_300_799_999;

    /// Returns the expiry that comes this long after the write.
    pub fn after(ttl: std::time::Duration) -> Self {
        Self::AfterMs(u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
    }

    /// Returns the deadline of a write at `now_ms`.
    pub fn deadline_ms(self, now_ms: u64) -> Option<u64> {
        let deadline = match self {
            Self::Never => return None,
            Self::AfterMs(ttl) => now_ms.saturating_add(ttl),
            Self::AtMs(at) => at,
        };
        Some(deadline.clamp(1, Self::TIME_MS_MAX))
    }
}

/// A part of an object. It converts from Rust's ranges, such as `..`, `100..` and `0..4096`. What lies beyond the object's end is omitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByteRange {
    /// `None` for the object's last bytes.
    offset: Option<u64>,
    length: u64,
}

impl ByteRange {
    /// Returns `length` bytes from `offset` on.
    pub fn new(offset: u64, length: u64) -> Self {
        Self { offset: Some(offset), length }
    }

    /// Returns the last `length` bytes.
    pub fn last(length: u64) -> Self {
        Self { offset: None, length }
    }

    /// Returns the offsets in an object of `size` bytes.
    pub fn within(self, size: u64) -> Range<u64> {
        let start = self.offset.unwrap_or_else(|| size.saturating_sub(self.length)).min(size);
        start..start.saturating_add(self.length).min(size)
    }
}

impl<R: RangeBounds<u64>> From<R> for ByteRange {
    fn from(range: R) -> Self {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        Self::new(start, end.saturating_sub(start))
    }
}

/// One entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ListEntry {
    /// The object's key, or a common prefix that ends with the delimiter.
    pub key: String,
    /// The object's description; `None` for a common prefix.
    pub object: Option<ObjectInfo>,
}

impl ListEntry {
    /// Creates an entry.
    pub fn new(key: String, object: Option<ObjectInfo>) -> Self {
        Self { key, object }
    }
}

/// The run without chunks that every feed references, so that a [`Catalog`] knows whether its shard has a feed. It is stored.
pub const FEED_RUN: RunId = RunId::new(0x5be1_07c4_9a3d_62f8 << 64);

/// The upper half of the run id of every guard. It is stored.
const GUARD_MARK: u128 = 0x9d4e_61b7_c2a8_f053;

/// The guard of one bucket, which makes servers refuse native writes there because it has rules. `DESIGN/s3.md` describes guards.
///
/// A guard is an internal key in each shard. It references a run without chunks, whose id derives from the bucket's name. So a
/// [`Catalog`] knows of it, even while the key is only on disk.
#[derive(Clone, Copy, Debug)]
pub struct Guard<'a> {
    /// The bucket's name.
    pub bucket: &'a str,
}

impl<'a> Guard<'a> {
    /// Returns the guard that would cover a key; `None` if the key can be in no bucket.
    pub fn of(key: &'a str) -> Option<Self> {
        key.split_once('/').map(|(bucket, _)| Self { bucket })
    }

    /// Returns the run that it references.
    pub fn run(self) -> RunId {
        RunId::from(GUARD_MARK << 64 | u128::from(xxh3_64(self.bucket.as_bytes())))
    }

    /// Returns its key in a shard.
    pub fn key(self, star: StarId, stars: u16) -> Key {
        salted(format!("{INTERNAL_PREFIX}g{}/", self.bucket), star, stars)
    }

    /// Returns whether a key is that of a guard.
    pub fn is_key(key: &str) -> bool {
        key.strip_prefix(INTERNAL_PREFIX).is_some_and(|name| name.starts_with('g'))
    }

    /// Returns whether a run's id is reserved for guards.
    pub fn is_run(run: RunId) -> bool {
        u128::from(run) >> 64 == GUARD_MARK
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_ends_with_the_object() {
        let cases: [(ByteRange, Range<u64>); 8] = [
            ((..).into(), 0..10),
            ((2..5).into(), 2..5),
            ((2..=u64::MAX).into(), 2..10),
            ((12..).into(), 10..10),
            (ByteRange::new(u64::MAX, u64::MAX), 10..10),
            (ByteRange::last(3), 7..10),
            (ByteRange::last(30), 0..10),
            (ByteRange::last(0), 10..10),
        ];
        for (range, expected) in cases {
            assert_eq!(range.within(10), expected, "{range:?}");
        }
    }
}
