//! Encodes and decodes items: the parts of a [peer batch](crate::peer_batch) that name their author, so that others can forward them.
//!
//! ```text
//!  +---------+------------+------------+------+
//!  | kind u8 | author u16 | length u32 | body |
//!  +---------+------------+------------+------+
//!
//!  kind 0: a write batch    1: the first seq u64, then stamps    2: an ack's seq u64    3: the coordinator's choice u8
//! ```

use std::fmt;

use bytes::BytesMut;
use star_core::ids::{Seq, ServerId};

use crate::{
    message::Stamp,
    peer_batch::{STAMP_BYTES, put_stamp, read_stamps},
    write_batch::decode_heads,
};

const HEADER_BYTES: usize = 7;

const WRITES: u8 = 0;
const STAMPS: u8 = 1;
const ACK: u8 = 2;
const CHOICE: u8 = 3;

/// An item's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Item<'a> {
    Writes(&'a [u8]),
    Stamps {
        first: Seq,
        stamps: &'a [u8],
    },
    Ack(Seq),
    /// It is sent directly, and not forwarded.
    Choice {
        uses_ring: bool,
    },
}

impl fmt::Display for Item<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Writes(batch) => write!(formatter, "Writes({:?})", decode_heads(batch)),
            Self::Stamps { first, stamps } => {
                write!(formatter, "Stamps({first:?}, {:?})", read_stamps(stamps).collect::<Vec<_>>())
            }
            Self::Ack(_) | Self::Choice { .. } => write!(formatter, "{self:?}"),
        }
    }
}

#[inline]
fn put_header(out: &mut BytesMut, kind: u8, author: ServerId, length: usize) {
    let mut header = [kind; HEADER_BYTES];
    header[1..3].copy_from_slice(&author.0.to_le_bytes());
    header[3..].copy_from_slice(&(length as u32).to_le_bytes());
    out.extend_from_slice(&header);
}

pub(super) fn put_writes(out: &mut BytesMut, author: ServerId, batch: &[u8]) {
    put_header(out, WRITES, author, batch.len());
    out.extend_from_slice(batch);
}

pub(super) fn put_stamps(out: &mut BytesMut, author: ServerId, first: Seq, stamps: &[Stamp]) {
    put_header(out, STAMPS, author, size_of::<u64>() + stamps.len() * STAMP_BYTES);
    out.extend_from_slice(&first.0.to_le_bytes());
    stamps.iter().for_each(|stamp| put_stamp(out, stamp));
}

#[inline]
pub(super) fn put_ack(out: &mut BytesMut, author: ServerId, ready: Seq) {
    put_header(out, ACK, author, size_of::<u64>());
    out.extend_from_slice(&ready.0.to_le_bytes());
}

pub(super) fn put_choice(out: &mut BytesMut, author: ServerId, uses_ring: bool) {
    put_header(out, CHOICE, author, 1);
    out.extend_from_slice(&[uses_ring.into()]);
}

/// Returns the first item's author, body and whole encoding; `None` at the end, or if it is malformed.
#[inline]
pub(super) fn read(bytes: &[u8]) -> Option<(ServerId, Item<'_>, &[u8])> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let author = ServerId(u16::from_le_bytes([header[1], header[2]]));
    let length = u32::from_le_bytes([header[3], header[4], header[5], header[6]]) as usize;
    let body = rest.get(..length)?;
    let item = match header[0] {
        WRITES => Item::Writes(body),
        STAMPS => {
            let (first, stamps) = body.split_first_chunk()?;
            Item::Stamps { first: Seq(u64::from_le_bytes(*first)), stamps }
        }
        ACK => Item::Ack(Seq(u64::from_le_bytes(body.try_into().ok()?))),
        CHOICE => Item::Choice { uses_ring: *body.first()? != 0 },
        _ => return None,
    };
    Some((author, item, &bytes[..HEADER_BYTES + length]))
}

#[cfg(test)]
mod tests {
    use star_core::ids::{Version, WriteId};

    use super::*;
    use crate::message::Outcome;

    fn read_all(mut bytes: &[u8]) -> Vec<(u16, Item<'_>)> {
        let mut items = Vec::new();
        while let Some((author, item, encoded)) = read(bytes) {
            items.push((author.0, item));
            bytes = &bytes[encoded.len()..];
        }
        items
    }

    #[test]
    fn items_round_trip_and_a_truncated_one_is_rejected() {
        let write = WriteId { origin: ServerId(4), number: 1 << 50 };
        let stamp = Stamp { write, outcome: Outcome::Written(Version(9)), repeat: false };
        let mut out = BytesMut::new();
        put_writes(&mut out, ServerId(300), b"writes");
        put_ack(&mut out, ServerId(2), Seq(1 << 40));
        put_choice(&mut out, ServerId(0), true);
        put_stamps(&mut out, ServerId(1), Seq(7), &[stamp; 2]);

        let items = read_all(&out);
        let expected =
            [(300, Item::Writes(b"writes")), (2, Item::Ack(Seq(1 << 40))), (0, Item::Choice { uses_ring: true })];
        assert_eq!(items[..3], expected);
        let [(1, Item::Stamps { first: Seq(7), stamps })] = items[3..] else { panic!("{items:?}") };
        assert_eq!(read_stamps(stamps).collect::<Vec<_>>(), [stamp; 2]);
        for end in 0..out.len() {
            let found = read_all(&out[..end]);
            assert!(found.len() < items.len() && items.starts_with(&found), "{end} bytes");
        }
    }
}
