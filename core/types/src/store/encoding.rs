//! How a store encodes a value, and what it knows of an object without reading the value.

use serde::{Deserialize, Serialize};

use super::{Encoding, Modified};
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
