//! The encoding of a change. Logs, messages, snapshots and feeds all hold sequences of such entries, so it is a stored format.
//!
//! ```text
//! seq (8) | version (8) | size (6) | length of the S3 entry (2) | time (42 bits) | length of the key (22 bits) | key | S3 entry
//! ```
//!
//! Numbers are little-endian. A delete has the highest size.

use compact_str::CompactString;
use star_types::{
    ids::{Seq, Version},
    message::Change,
    object::{INTERNAL_PREFIX, SYSTEM_PREFIX},
    store::Modified,
};

/// The bytes before the key.
pub(super) const HEAD_BYTES: usize = 32;

const SIZE_BITS: u32 = 48;
const DELETED: u64 = (1 << SIZE_BITS) - 1;

/// One change. Without a key, it stands for a gap that ends at its seq.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entry<'a> {
    pub(crate) seq: Seq,
    pub(crate) version: Version,
    /// `None` for a delete.
    pub(crate) size: Option<u64>,
    pub(crate) time: Modified,
    pub(crate) key: &'a [u8],
    pub(crate) s3_metadata: &'a [u8],
}

impl<'a> Entry<'a> {
    #[inline(always)]
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let size = self.size.unwrap_or(DELETED) | (self.s3_metadata.len() as u64) << SIZE_BITS;
        let time = self.time.bits() | (self.key.len() as u64) << Modified::BITS;
        out.extend_from_slice([self.seq.0, self.version.0, size, time].map(u64::to_le_bytes).as_flattened());
        out.extend_from_slice(self.key);
        if !self.s3_metadata.is_empty() {
            out.extend_from_slice(self.s3_metadata);
        }
    }

    /// Decodes the entries after a seq. It stops at one that is truncated.
    pub(super) fn decode_after(mut bytes: &'a [u8], after: Seq) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || Self::decode(&mut bytes)).skip_while(move |entry| entry.seq <= after)
    }

    fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        let words = bytes.split_off(..HEAD_BYTES)?.as_chunks().0;
        let [seq, version, size, time] = [0, 1, 2, 3].map(|index| u64::from_le_bytes(words[index]));
        Some(Self {
            seq: Seq(seq),
            version: Version(version),
            size: Some(size & DELETED).filter(|size| *size != DELETED),
            time: Modified::from_bits(time),
            key: bytes.split_off(..(time >> Modified::BITS) as usize)?,
            s3_metadata: bytes.split_off(..(size >> SIZE_BITS) as usize)?,
        })
    }

    /// Removes the first entries while `is_removed` holds. Returns the seq of the last one that it has removed.
    pub(super) fn remove_while(bytes: &mut Vec<u8>, mut is_removed: impl FnMut(&Entry<'_>) -> bool) -> Option<Seq> {
        let removed = Entry::decode_after(bytes, Seq(0)).take_while(|entry| is_removed(entry));
        let (length, last) = removed.fold((0, None), |(length, _), entry| (length + entry.bytes(), Some(entry.seq)));
        bytes.drain(..length);
        last
    }

    /// Returns its encoded length.
    pub(super) fn bytes(&self) -> usize {
        HEAD_BYTES + self.key.len() + self.s3_metadata.len()
    }

    pub(super) fn is_gap(&self) -> bool {
        self.key.is_empty()
    }

    /// Returns whether a watch of this prefix reports the change. As in a list, only a system prefix covers system keys.
    pub(super) fn is_under(&self, prefix: &[u8]) -> bool {
        self.key.starts_with(prefix)
            && !self.key.starts_with(INTERNAL_PREFIX.as_bytes())
            && (prefix.len() >= SYSTEM_PREFIX.len() || !self.key.starts_with(SYSTEM_PREFIX.as_bytes()))
    }

    pub(super) fn to_change(self) -> Change {
        Change {
            key: CompactString::from_utf8_lossy(self.key),
            version: self.version,
            value_bytes: self.size,
            time_ms: self.time.bits(),
            seq: self.seq,
            s3_entry: (!self.s3_metadata.is_empty()).then(|| String::from_utf8_lossy(self.s3_metadata).into_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_stable() {
        let time = Modified::from_bits(4);
        let write = Entry { seq: Seq(1), version: Version(2), size: Some(3), time, key: b"k", s3_metadata: b"{}" };
        let delete = Entry { seq: Seq(5), size: None, s3_metadata: b"", ..write };
        let mut bytes = Vec::new();
        write.encode(&mut bytes);
        assert_eq!(bytes, b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\x02\0\x04\0\0\0\0\x04\0\0k{}");
        delete.encode(&mut bytes);
        assert_eq!(Entry::decode_after(&bytes, Seq(0)).collect::<Vec<_>>(), [write, delete]);
        assert_eq!(Entry::decode_after(&bytes[..bytes.len() - 1], Seq(1)).count(), 0);
    }

    #[test]
    fn hidden_keys_need_their_own_prefix() {
        let is_under =
            |key: &str, prefix: &str| Entry { key: key.as_bytes(), ..Entry::default() }.is_under(prefix.as_bytes());
        let system = format!("{SYSTEM_PREFIX}b/#bucket");
        assert!(is_under("a/b", "") && is_under("a/b", "a/") && !is_under("a/b", "b"));
        assert!(is_under(&system, SYSTEM_PREFIX) && !is_under(&system, "") && !is_under(&system, "\u{10FFFF}"));
        assert!(!is_under(&format!("{INTERNAL_PREFIX}c"), INTERNAL_PREFIX));
    }
}
