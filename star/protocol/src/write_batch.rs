//! Encodes and decodes write batches: the small writes that clients submit during one pass of the event loop, as they are replicated in a
//! [peer batch](super::peer_batch).
//!
//! A server spends much of its time on such writes, so they have their own encoding with fixed offsets. A write that does not fit it is
//! sent as a separate message.
//!
//! ```text
//!  byte 0      1          3            5        13       17             25             33       41        45
//!  +-----------+----------+------------+--------+--------+--------------+--------------+--------+---------+-----+-------+
//!  | operation | key      | value      | number | behind | client born  | client draw  | number | behind  | key | value |
//!  |           | bytes u16| bytes u16  | u64    | u32    | u64          | u64          | u64    | u32     |     |       |
//!  +-----------+----------+------------+--------+--------+--------------+--------------+--------+---------+-----+-------+
//!                                       `-- of the write --'`-- of the request; `client born` is 0 if it has no id  --'
//! ```
//!
//! The operation [`TIME`] is followed by only a time (8 bytes), which applies to all further writes.

use std::ops::Range;

use bytes::BytesMut;
use star_core::{
    ids::{ClientId, RequestId, ServerId},
    key::KeyRef,
    message::Condition,
    store::{Modified, StoredEncoding, prelude::*},
};

use super::{
    context::{Context, Io},
    message::{Operation, PassOn, WriteHead, WriteId},
    replica::Replica,
};

/// The largest value in a batch. For larger ones the cost of a separate message is negligible.
pub(crate) const VALUE_BYTES_MAX: usize = 4 << 10;
/// The size at which a batch is sent before the turn ends.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// The size of the fixed fields before a key.
const HEADER_BYTES: usize = 45;

/// The first byte of an entry that changes the time.
const TIME: u8 = 4;

/// A decoded write: its head, and the range of its value in the batch.
pub(crate) type BatchedWrite = (WriteHead, Range<usize>);

impl Replica {
    /// Adds one of this server's writes to the batch that is sent at the end of the turn. Returns false if it needs a separate message.
    pub(crate) fn add_to_write_batch(&mut self, cx: &mut Context<'_, impl Io>, head: &WriteHead, value: &[u8]) -> bool {
        if self.peers.is_empty() {
            return true;
        }
        let is_added =
            encode(&mut self.outgoing.write_batch, &mut self.outgoing.write_batch_time, head, value).is_some();
        cx.shared.ring.selector.batched += u64::from(is_added && cx.shared.linger.has_concurrent_writes());
        if self.outgoing.write_batch.len() >= MESSAGE_BYTES_MAX {
            self.flush_write_batch(cx);
        }
        is_added
    }

    /// Processes a batch of writes whose origin is `from`, and returns their number.
    pub(crate) fn on_write_batch(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, batch: &[u8]) -> u64 {
        if batch.is_empty() {
            return 0;
        }
        let mut count = 0;
        let mut at = 0;
        let mut time = Modified::NONE;
        if !self.leads(cx.me()) {
            while let Some((head, value)) = decode(from, batch, at, &mut time) {
                at = value.end;
                count += 1;
                self.take_write(cx, head, &batch[value]);
            }
            return count;
        }
        // Prefetch only at the leader: no other member looks up the keys immediately.
        let mut writes = std::mem::take(&mut cx.shared.decoded_writes);
        while let Some((head, value)) = decode(from, batch, at, &mut time) {
            at = value.end;
            cx.store.expect_soon(&head.key);
            writes.push((head, value));
        }
        count += writes.len() as u64;
        cx.store.expect(writes.iter().map(|(head, _)| &head.key));
        for (head, value) in writes.drain(..) {
            self.take_write(cx, head, &batch[value]);
        }
        cx.shared.decoded_writes = writes;
        count
    }
}

/// Decodes the heads of a batch's writes, for display.
pub(crate) fn decode_heads(batch: &[u8]) -> Vec<WriteHead> {
    let mut at = 0;
    let mut time = Modified::NONE;
    std::iter::from_fn(|| {
        let (head, value) = decode(ServerId::default(), batch, at, &mut time)?;
        at = value.end;
        Some(head)
    })
    .collect()
}

/// Appends a write to a batch. Returns `None` and appends nothing if it does not fit the encoding.
///
/// `time` is that of the batch's last write.
fn encode(out: &mut BytesMut, time: &mut Modified, head: &WriteHead, value: &[u8]) -> Option<()> {
    let operation = match head.operation {
        Operation::Set(StoredEncoding::Raw) => 0,
        Operation::Set(StoredEncoding::Json) => 1,
        Operation::Delete => 2,
        Operation::Set(_) => 3,
    };
    let (client, number, behind) = match head.request_id {
        RequestId::Counted { client, number, behind } if client.born > 0 => (client, number, behind),
        RequestId::Unnamed => (ClientId::default(), 0, 0),
        _ => return None,
    };
    if value.len() > VALUE_BYTES_MAX || head.condition != Condition::Always || head.pass_on != PassOn::No {
        return None;
    }
    if head.uses_reserve {
        return None;
    }
    let key = head.key.as_str().as_bytes();
    let mut header = [0; HEADER_BYTES];
    header[0] = operation;
    header[1..3].copy_from_slice(&u16::try_from(key.len()).ok()?.to_le_bytes());
    header[3..5].copy_from_slice(&(value.len() as u16).to_le_bytes());
    header[5..13].copy_from_slice(&head.id.number.to_le_bytes());
    header[13..17].copy_from_slice(&head.behind.to_le_bytes());
    header[17..25].copy_from_slice(&client.born.to_le_bytes());
    header[25..33].copy_from_slice(&client.draw.to_le_bytes());
    header[33..41].copy_from_slice(&number.to_le_bytes());
    header[41..45].copy_from_slice(&u32::try_from(behind).ok()?.to_le_bytes());
    let before = if out.is_empty() { Modified::NONE } else { *time };
    *time = head.modified;
    if *time != before {
        out.extend_from_slice(&[TIME]);
        out.extend_from_slice(&time.to_bytes());
    }
    out.reserve(HEADER_BYTES + key.len() + value.len());
    out.extend_from_slice(&header);
    out.extend_from_slice(key);
    out.extend_from_slice(value);
    Some(())
}

/// Decodes the write at offset `at` of a batch from `origin`. Returns `None` at the end of the batch, or if the bytes are malformed.
///
/// `time` is that of the write before it.
#[inline]
fn decode(origin: ServerId, batch: &[u8], mut at: usize, time: &mut Modified) -> Option<BatchedWrite> {
    if *batch.get(at)? == TIME {
        *time = Modified::from_bytes(batch.get(at + 1..=at + Modified::BYTES)?);
        at += 1 + Modified::BYTES;
    }
    let header: &[u8; HEADER_BYTES] = batch.get(at..)?.first_chunk()?;
    let operation = match header[0] {
        0 => Operation::Set(StoredEncoding::Raw),
        1 => Operation::Set(StoredEncoding::Json),
        2 => Operation::Delete,
        3 => Operation::Set(StoredEncoding::Extended),
        _ => return None,
    };
    let u16_at = |at: usize| u16::from_le_bytes([header[at], header[at + 1]]);
    let u32_at = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    let u64_at = |at: usize| u64::from(u32_at(at)) | u64::from(u32_at(at + 4)) << 32;
    let key_at = at + HEADER_BYTES;
    let value_at = key_at + usize::from(u16_at(1));
    let value = value_at..value_at + usize::from(u16_at(3));
    if value.end > batch.len() {
        return None;
    }
    let client = ClientId { born: u64_at(17), draw: u64_at(25) };
    let request_id = match client.born {
        0 => RequestId::Unnamed,
        _ => RequestId::Counted { client, number: u64_at(33), behind: u32_at(41).into() },
    };
    let head = WriteHead {
        id: WriteId { origin, number: u64_at(5) },
        request_id,
        key: KeyRef::new(str::from_utf8(&batch[key_at..value_at]).ok()?).to_key(),
        operation,
        condition: Condition::Always,
        value_bytes: u16_at(3).into(),
        behind: u32_at(13),
        modified: *time,
        uses_reserve: false,
        pass_on: PassOn::No,
    };
    Some((head, value))
}

#[cfg(test)]
mod tests {
    use star_core::Key;

    use super::*;

    fn head(number: u64, operation: Operation, request_id: RequestId, value_bytes: u32) -> WriteHead {
        WriteHead {
            id: WriteId { origin: ServerId(3), number },
            request_id,
            key: Key::new(format!("schlüssel-{number}")),
            operation,
            condition: Condition::Always,
            value_bytes,
            behind: 7,
            modified: Modified::NONE,
            uses_reserve: false,
            pass_on: PassOn::No,
        }
    }

    fn counted(behind: u64) -> RequestId {
        RequestId::Counted { client: ClientId { born: u64::MAX >> 3, draw: 9 }, number: 1 << 40, behind }
    }

    #[test]
    fn batched_writes_round_trip() {
        let at_time = |ms, head| WriteHead { modified: Modified::from_bits(ms), ..head };
        let writes = [
            (head(1 << 60, Operation::Set(StoredEncoding::Raw), counted(5), 5), &b"value"[..]),
            (head(2, Operation::Set(StoredEncoding::Json), RequestId::Unnamed, 0), b""),
            (at_time(5, head(5, Operation::Delete, counted(0), 0)), b""),
            (at_time(5, head(6, Operation::Delete, counted(0), 0)), b""),
            (at_time(u64::MAX, head(7, Operation::Delete, counted(0), 0)), b""),
            (head(3, Operation::Delete, counted(0), 0), b""),
            (head(4, Operation::Set(StoredEncoding::Raw), counted(1), 4096), &[7; 4096]),
        ];
        let mut batch = BytesMut::new();
        let mut time = Modified::MAX;
        for (head, value) in &writes {
            assert_eq!(encode(&mut batch, &mut time, head, value), Some(()));
        }
        let mut at = 0;
        for (sent, value) in &writes {
            let (head, range) = decode(ServerId(3), &batch, at, &mut time).expect("a write");
            at = range.end;
            assert_eq!((&head, &batch[range]), (sent, *value));
        }
        assert_eq!(at, batch.len());
        assert!(decode(ServerId(3), &batch, at, &mut time).is_none());
        for end in 0..batch.len() - 4096 {
            let mut at = 0;
            while let Some((_, value)) = decode(ServerId(3), &batch[..end], at, &mut time) {
                at = value.end;
            }
            assert!(at <= end, "a truncated write is rejected");
        }
    }

    #[test]
    fn writes_that_do_not_fit_the_encoding_are_rejected() {
        let set = Operation::Set(StoredEncoding::Raw);
        let fits = head(1, set, counted(0), 1);
        let text = RequestId::Text("mine".into());
        let unbatchable = [
            (WriteHead { condition: Condition::IfAbsent, ..fits.clone() }, 1),
            (WriteHead { pass_on: PassOn::Chain, ..fits.clone() }, 1),
            (WriteHead { uses_reserve: true, ..fits.clone() }, 1),
            (head(1, set, text, 1), 1),
            (head(1, set, counted(1 << 32), 1), 1),
            (head(1, set, counted(0), 4097), 4097),
        ];
        let mut batch = BytesMut::new();
        let mut time = Modified::NONE;
        for (head, value_bytes) in unbatchable {
            assert_eq!(encode(&mut batch, &mut time, &head, &vec![0; value_bytes]), None, "{head:?}");
        }
        assert!(batch.is_empty());
        assert!(encode(&mut batch, &mut time, &fits, b"v").is_some());
    }
}
