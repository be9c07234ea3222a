//! Small writes that clients bring in one turn travel together, in the server's [letters](super::letter).
//!
//! A server spends much of its time on such writes. So they have a form of their own, in which all numbers have fixed places. What does
//! not fit it travels alone, and so do all writes to servers that know no letters.
//!
//! ```text
//!  byte 0      1          3            5        13       17             25             29       37        41
//!  +-----------+----------+------------+--------+--------+--------------+--------------+--------+---------+-----+-------+
//!  | operation | key      | value      | number | behind | client born  | client draw  | number | behind  | key | value |
//!  |           | bytes u16| bytes u16  | u64    | u32    | u64          | u32          | u64    | u32     |     |       |
//!  +-----------+----------+------------+--------+--------+--------------+--------------+--------+---------+-----+-------+
//!                                       `-- of the write --'`-- of the request; a client born at 0 has not named it --'
//! ```

use std::ops::Range;

use bytes::BytesMut;
use star_core::{
    ids::{ClientId, RequestId, ServerId},
    key::KeyRef,
    message::Condition,
    protocol::Effects,
    store::{Encoding, Store},
};

use super::{
    context::Context,
    message::{Message, Operation, PassOn, WriteHead, WriteId},
    replica::Replica,
};

/// Longer values travel alone: beside them a head is nothing.
const VALUE_BYTES_MAX: usize = 4 << 10;
/// With so many bytes a message leaves before the turn ends.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// What comes before a key.
const FIXED_BYTES: usize = 41;

/// A write that came with others: its head, and where its value is in the message's tail.
pub(crate) type Placed = (WriteHead, Range<usize>);

impl Replica {
    /// Has a write of this server leave with others at the end of the turn; false if it must go alone.
    pub(crate) fn goes_together<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        head: &WriteHead,
        value: &[u8],
    ) -> bool {
        if self.peers.is_empty() {
            return true;
        }
        let is_added = self.peers_know_letters && add(&mut self.together, head, value).is_some();
        if self.together.len() >= MESSAGE_BYTES_MAX {
            self.send_together(cx);
        }
        is_added
    }

    /// Writes that another server has taken from clients.
    pub(crate) fn take_writes<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        tail: &[u8],
    ) {
        if tail.is_empty() {
            return;
        }
        let mut at = 0;
        if !self.leads(cx.me()) {
            while let Some((head, value)) = read(from, tail, at) {
                at = value.end;
                self.take_write(cx, head, &tail[value]);
            }
            return;
        }
        // Only the leader looks at the keys at once.
        let mut writes = std::mem::take(&mut cx.shared.placed);
        while let Some((head, value)) = read(from, tail, at) {
            at = value.end;
            cx.store.expect_soon(&head.key);
            writes.push((head, value));
        }
        cx.store.expect(writes.iter().map(|(head, _)| &head.key));
        for (head, value) in writes.drain(..) {
            self.take_write(cx, head, &tail[value]);
        }
        cx.shared.placed = writes;
    }
}

/// The writes there, for people.
pub(crate) fn heads(tail: &[u8]) -> Vec<WriteHead> {
    let mut at = 0;
    std::iter::from_fn(|| {
        let (head, value) = read(ServerId::default(), tail, at)?;
        at = value.end;
        Some(head)
    })
    .collect()
}

/// Appends a write to those that travel together; `None`, and nothing is appended, if it does not fit their form.
fn add(out: &mut BytesMut, head: &WriteHead, value: &[u8]) -> Option<()> {
    let operation = match head.operation {
        Operation::Set(Encoding::Raw) => 0,
        Operation::Set(Encoding::Json) => 1,
        Operation::Delete => 2,
    };
    let (client, number, behind) = match head.request_id {
        RequestId::Counted { client, number, behind } if client.born > 0 => (client, number, behind),
        RequestId::Unnamed => (ClientId::default(), 0, 0),
        _ => return None,
    };
    if value.len() > VALUE_BYTES_MAX || head.condition != Condition::Always || head.pass_on != PassOn::No {
        return None;
    }
    let key = head.key.as_str().as_bytes();
    let mut fixed = [0; FIXED_BYTES];
    fixed[0] = operation;
    fixed[1..3].copy_from_slice(&u16::try_from(key.len()).ok()?.to_le_bytes());
    fixed[3..5].copy_from_slice(&(value.len() as u16).to_le_bytes());
    fixed[5..13].copy_from_slice(&head.id.number.to_le_bytes());
    fixed[13..17].copy_from_slice(&u32::try_from(head.behind).ok()?.to_le_bytes());
    fixed[17..25].copy_from_slice(&client.born.to_le_bytes());
    fixed[25..29].copy_from_slice(&client.draw.to_le_bytes());
    fixed[29..37].copy_from_slice(&number.to_le_bytes());
    fixed[37..41].copy_from_slice(&u32::try_from(behind).ok()?.to_le_bytes());
    out.reserve(FIXED_BYTES + key.len() + value.len());
    out.extend_from_slice(&fixed);
    out.extend_from_slice(key);
    out.extend_from_slice(value);
    Some(())
}

/// The write that begins here, of those that `origin` sent; `None` at the end, and where the bytes make no sense.
fn read(origin: ServerId, tail: &[u8], at: usize) -> Option<Placed> {
    let fixed: &[u8; FIXED_BYTES] = tail.get(at..)?.first_chunk()?;
    let operation = match fixed[0] {
        0 => Operation::Set(Encoding::Raw),
        1 => Operation::Set(Encoding::Json),
        2 => Operation::Delete,
        _ => return None,
    };
    let short = |at: usize| u16::from_le_bytes([fixed[at], fixed[at + 1]]);
    let middle = |at: usize| u32::from_le_bytes([fixed[at], fixed[at + 1], fixed[at + 2], fixed[at + 3]]);
    let long = |at: usize| u64::from(middle(at)) | u64::from(middle(at + 4)) << 32;
    let key_at = at + FIXED_BYTES;
    let value_at = key_at + usize::from(short(1));
    let value = value_at..value_at + usize::from(short(3));
    if value.end > tail.len() {
        return None;
    }
    let client = ClientId { born: long(17), draw: middle(25) };
    let request_id = match client.born {
        0 => RequestId::Unnamed,
        _ => RequestId::Counted { client, number: long(29), behind: middle(37).into() },
    };
    let head = WriteHead {
        id: WriteId { origin, number: long(5) },
        request_id,
        key: KeyRef::new(str::from_utf8(&tail[key_at..value_at]).ok()?).to_key(),
        operation,
        condition: Condition::Always,
        value_bytes: short(3).into(),
        behind: middle(13).into(),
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
            pass_on: PassOn::No,
        }
    }

    fn counted(behind: u64) -> RequestId {
        RequestId::Counted { client: ClientId { born: u64::MAX >> 3, draw: 9 }, number: 1 << 40, behind }
    }

    #[test]
    fn what_travels_together_comes_as_it_went() {
        let writes = [
            (head(1 << 60, Operation::Set(Encoding::Raw), counted(5), 5), &b"value"[..]),
            (head(2, Operation::Set(Encoding::Json), RequestId::Unnamed, 0), b""),
            (head(3, Operation::Delete, counted(0), 0), b""),
            (head(4, Operation::Set(Encoding::Raw), counted(1), 4096), &[7; 4096]),
        ];
        let mut tail = BytesMut::new();
        for (head, value) in &writes {
            assert_eq!(add(&mut tail, head, value), Some(()));
        }
        let mut at = 0;
        for (sent, value) in &writes {
            let (head, place) = read(ServerId(3), &tail, at).expect("a write");
            at = place.end;
            assert_eq!((&head, &tail[place]), (sent, *value));
        }
        assert_eq!(at, tail.len());
        assert!(read(ServerId(3), &tail, at).is_none());
        for end in 0..tail.len() - 4096 {
            let mut at = 0;
            while let Some((_, value)) = read(ServerId(3), &tail[..end], at) {
                at = value.end;
            }
            assert!(at <= end, "a part of a write is none");
        }
    }

    #[test]
    fn what_does_not_fit_goes_alone() {
        let set = Operation::Set(Encoding::Raw);
        let fits = head(1, set, counted(0), 1);
        let text = RequestId::Text("mine".into());
        let alone = [
            (WriteHead { condition: Condition::IfAbsent, ..fits.clone() }, 1),
            (WriteHead { pass_on: PassOn::Chain, ..fits.clone() }, 1),
            (WriteHead { behind: 1 << 32, ..fits.clone() }, 1),
            (head(1, set, text, 1), 1),
            (head(1, set, counted(1 << 32), 1), 1),
            (head(1, set, counted(0), 4097), 4097),
        ];
        let mut tail = BytesMut::new();
        for (head, value_bytes) in alone {
            assert_eq!(add(&mut tail, &head, &vec![0; value_bytes]), None, "{head:?}");
        }
        assert!(tail.is_empty());
        assert!(add(&mut tail, &fits, b"v").is_some());
    }
}
