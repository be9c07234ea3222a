//! How a store encodes a value, and what it knows of an object without reading the value.

use serde::{Deserialize, Serialize};

use super::Encoding;
use crate::{
    ids::Version,
    object::{ObjectInfo, Trailer},
};

/// How a stored value is encoded. The first two variants have the numbers of [`Encoding`], in files and in messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum StoredEncoding {
    /// The value is the object's bytes.
    #[default]
    Raw = 0,
    /// The value is the object's JSON text.
    Json = 1,
    /// The value ends with a [`Trailer`].
    Extended = 16,
}

impl StoredEncoding {
    /// The bits of the encoding in a byte that also holds flags.
    pub const MASK: u8 = Self::Json as u8 | Self::Extended as u8;

    /// Returns the encoding in a byte that also holds flags.
    #[inline]
    pub fn of_byte(byte: u8) -> Self {
        match byte & Self::MASK {
            0 => Self::Raw,
            1 => Self::Json,
            _ => Self::Extended,
        }
    }

    /// Returns the encoding of a value without a trailer.
    #[inline]
    pub fn plain(self) -> Option<Encoding> {
        match self {
            Self::Raw => Some(Encoding::Raw),
            Self::Json => Some(Encoding::Json),
            Self::Extended => None,
        }
    }

    /// Returns the trailer of a value with this encoding, or of its end.
    #[inline]
    pub fn trailer(self, value: &[u8]) -> Option<Trailer<'_>> {
        if self == Self::Extended { Trailer::split(value).map(|(_, trailer)| trailer) } else { None }
    }
}

impl From<Encoding> for StoredEncoding {
    #[inline]
    fn from(encoding: Encoding) -> Self {
        match encoding {
            Encoding::Raw => Self::Raw,
            Encoding::Json => Self::Json,
        }
    }
}

impl PartialEq<Encoding> for StoredEncoding {
    fn eq(&self, other: &Encoding) -> bool {
        self.plain() == Some(*other)
    }
}

/// What a store always has in memory of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header<'a> {
    /// Its version.
    pub version: Version,
    /// The encoding of its value.
    pub encoding: StoredEncoding,
    /// The length of its stored value, including a trailer.
    pub value_bytes: usize,
    /// The trailer of an extended value.
    pub trailer: Option<Trailer<'a>>,
    /// The modification time of a plain value. An extended value has its time in its trailer, and none here.
    pub modified: Modified,
}

impl<'a> Header<'a> {
    /// Creates the header of a value of `value_bytes` bytes. `end` is any end of the value that includes its trailer.
    pub fn new(version: Version, encoding: StoredEncoding, value_bytes: usize, end: &'a [u8]) -> Self {
        Self { version, encoding, value_bytes, trailer: encoding.trailer(end), modified: Modified::NONE }
    }

    /// Adds the modification time, if the value is plain.
    #[must_use]
    pub fn with_time(self, modified: Modified) -> Self {
        if self.encoding.plain().is_some() { Self { modified, ..self } } else { self }
    }

    /// Returns the object's length, with its chunks and without its trailer.
    pub fn size(&self) -> u64 {
        self.trailer.map_or(self.value_bytes as u64, Trailer::size)
    }

    /// Returns the object's description.
    pub fn info(&self) -> ObjectInfo {
        let plain = || ObjectInfo {
            modified_ms: self.modified.ms(),
            ..ObjectInfo::plain(self.version, self.size(), self.encoding.plain().unwrap_or_default())
        };
        self.trailer.map_or_else(plain, |trailer| trailer.info(self.version))
    }
}

// The modification time of a value without a trailer. `DESIGN/objects.md` lists where messages and files keep it.

/// When a plain value was written, in milliseconds since 1970; or no time. It has [`Self::BITS`] bits, so that it can share a word.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Modified(u64);

impl Modified {
    /// No time: the value was stored without one.
    pub const NONE: Self = Self(0);

    /// The width of a time. It reaches into the year 2109.
    pub const BITS: u32 = 42;

    /// The latest time.
    pub const MAX: Self = Self((1 << Self::BITS) - 1);

    /// The length of [`Self::to_bytes`].
    pub const BYTES: usize = 8;

    /// Converts milliseconds since 1970, where 0 is no time. `None` if they exceed [`Self::MAX`].
    #[inline]
    pub fn from_ms(ms: u64) -> Option<Self> {
        (ms <= Self::MAX.0).then_some(Self(ms))
    }

    /// Returns the milliseconds since 1970, if there is a time.
    pub fn ms(self) -> Option<u64> {
        (self.0 > 0).then_some(self.0)
    }

    /// Returns the time in the lowest [`Self::BITS`] bits of a word.
    #[inline]
    pub fn from_bits(word: u64) -> Self {
        Self(word & Self::MAX.0)
    }

    /// Returns the milliseconds since 1970, or 0.
    #[inline]
    pub fn bits(self) -> u64 {
        self.0
    }

    /// Encodes the time.
    #[inline]
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        self.0.to_le_bytes()
    }

    /// Decodes the result of [`Self::to_bytes`]. Bytes of any other length are no time.
    #[inline]
    pub fn from_bytes(bytes: &[u8]) -> Self {
        bytes.try_into().map_or(Self::NONE, |bytes| Self::from_bits(u64::from_le_bytes(bytes)))
    }

    /// Splits what is stored in place of a trailer: an extended value has its trailer there, and a plain value its time.
    pub fn split_trailer(encoding: StoredEncoding, trailer: &[u8]) -> (Self, &[u8]) {
        if encoding.plain().is_some() { (Self::from_bytes(trailer), &[]) } else { (Self::NONE, trailer) }
    }
}
