//! Encodes and decodes one object in a snapshot file: its key, its version, and its value or the value's location in the value log.

use std::collections::BTreeMap;

use star_core::{
    Key, Version,
    object::Trailer,
    store::{Modified, StoredEncoding},
};

use crate::value_log::{FILE_NUMBER_MAX, Stored};

const HEAD_BYTES: usize = 17;

/// A flag in the encoding byte: the entry holds the value's location instead of the value.
const STORED: u8 = 2;

/// A flag in the encoding byte: the snapshot's scan has copied the object, so all lower keys come before it.
const SCANNED: u8 = 0x80;

/// An object in a snapshot.
#[derive(Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// Its key.
    pub key: Key,
    /// How its value is encoded.
    pub encoding: StoredEncoding,
    /// Its version.
    pub version: Version,
    /// Its value, or the value's location.
    pub body: Body<'a>,
    /// The trailer of an extended value that is in the value log, or [the time](Self::modified) of a plain value; otherwise empty.
    pub trailer: &'a [u8],
}

/// Where an object's value is.
#[derive(Debug, PartialEq, Eq)]
pub enum Body<'a> {
    /// In the snapshot itself.
    Here(&'a [u8]),
    /// In the value log.
    Stored(Stored),
}

impl<'a> Entry<'a> {
    /// Returns the modification time of a plain value.
    pub fn modified(&self) -> Modified {
        Modified::split_trailer(self.encoding, self.trailer).0
    }

    /// Appends the encoded object to `out`.
    pub fn write(&self, out: &mut Vec<u8>) {
        let bytes;
        let (value, flag) = match self.body {
            Body::Here(value) => (value, 0),
            Body::Stored(stored) => {
                bytes = stored.to_bytes();
                (&bytes[..], STORED)
            }
        };
        // Nothing else would show where a plain value ends and its time begins, so it is stored as an extended one.
        let plain = self.encoding.plain().filter(|_| flag == 0 && !self.trailer.is_empty());
        let time = plain.map(|plain| Trailer::for_plain(plain, value.len(), Modified::from_bytes(self.trailer)));
        let (encoding, trailer) =
            time.as_ref().map_or((self.encoding, self.trailer), |time| (StoredEncoding::Extended, time.as_ref()));
        out.extend_from_slice(&self.version.0.to_le_bytes());
        out.push(encoding as u8 | flag);
        out.extend_from_slice(&(self.key.len() as u32).to_le_bytes());
        out.extend_from_slice(&((value.len() + trailer.len()) as u32).to_le_bytes());
        out.extend_from_slice(self.key.as_str().as_bytes());
        out.extend_from_slice(value);
        out.extend_from_slice(trailer);
    }

    /// Marks the encoded object at the start of `bytes`, if there is one: no object with a lower key follows it.
    pub fn mark_scanned(bytes: &mut [u8]) {
        if let Some(flags) = bytes.get_mut(8) {
            *flags |= SCANNED;
        }
    }

    pub(super) fn is_scanned(bytes: &[u8]) -> bool {
        bytes.get(8).is_some_and(|flags| flags & SCANNED != 0)
    }

    pub(crate) fn read(bytes: &mut &'a [u8]) -> Option<Self> {
        let (head, rest) = bytes.split_at_checked(HEAD_BYTES)?;
        let (key, rest) = rest.split_at_checked(length(head, 9))?;
        let (value, rest) = rest.split_at_checked(length(head, 13))?;
        *bytes = rest;
        let (value, trailer) =
            value.split_at_checked(if head[8] & STORED == 0 { value.len() } else { Stored::BYTES })?;
        let encoding = StoredEncoding::of_byte(head[8]);
        let plain =
            (head[8] & !SCANNED == StoredEncoding::Extended as u8).then(|| Trailer::split_plain(value)).flatten();
        let (value, encoding, trailer) =
            plain.map_or((value, encoding, trailer), |(data, plain, time)| (data, plain.into(), time));
        Some(Self {
            trailer,
            key: Key::new(str::from_utf8(key).ok()?),
            encoding,
            version: Version(u64::from_le_bytes(std::array::from_fn(|byte| head[byte]))),
            body: if head[8] & STORED == 0 { Body::Here(value) } else { Body::Stored(Stored::from_bytes(value)?) },
        })
    }
}

#[inline]
fn length(head: &[u8], at: usize) -> usize {
    u32::from_le_bytes(std::array::from_fn(|byte| head[at + byte])) as usize
}

/// Counts the objects in a batch, and records in `ends` how long each value file must be. `None` if the batch is malformed.
pub(super) fn count(mut rest: &[u8], ends: &mut BTreeMap<u32, u64>) -> Option<u64> {
    let mut count = 0;
    while !rest.is_empty() {
        let (head, behind) = rest.split_at_checked(HEAD_BYTES)?;
        let key_bytes = length(head, 9);
        let value_bytes = length(head, 13);
        let value = behind.get(key_bytes..key_bytes + value_bytes)?;
        if head[8] & STORED != 0 {
            let stored =
                Stored::from_bytes(value.get(..Stored::BYTES)?).filter(|stored| stored.spot.file <= FILE_NUMBER_MAX)?;
            let end = ends.entry(stored.spot.file).or_default();
            *end = stored.end(key_bytes).max(*end);
        }
        count += 1;
        rest = &behind[key_bytes + value_bytes..];
    }
    Some(count)
}

/// Returns the end of the first object that ends at `least` or later; the length of `objects` if there is none.
pub(super) fn boundary_after(objects: &[u8], least: usize) -> usize {
    let mut end = 0;
    while end < least {
        let Some(head) = objects.get(end..end + HEAD_BYTES) else { return objects.len() };
        end += HEAD_BYTES + length(head, 9) + length(head, 13);
    }
    end.min(objects.len())
}
