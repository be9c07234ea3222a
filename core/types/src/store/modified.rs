//! The modification time of a value without a trailer. `DESIGN/objects.md` lists where messages and files keep it.

use super::StoredEncoding;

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
