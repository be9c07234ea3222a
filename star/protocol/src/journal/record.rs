//! The record types of the journal (write-ahead log), and a fast encoder for the most frequent one: the record of a write.
//!
//! These types are the format of logs and snapshots. They contain the types of messages only in their [stored forms](super::stored).

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use star_core::{
    View,
    ids::{Epoch, Incarnation, RequestId, Seq, StarId},
    message::{Condition, to_postcard},
    store::{StoredEncoding, ValueRef},
};

use super::{
    position::Position,
    references::CopiedValues,
    snapshot::{SnapshotId, State},
    stored::{StampFormat, StoredPart, StoredResumed, StoredWrite, pack},
};
use crate::{
    catch_up::Part,
    message::{Operation, Outcome, PassOn, Stamp, WriteHead},
};

/// A journal record. The bytes of its values follow it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Record<'a> {
    /// An incarnation of the server starts.
    Run(Incarnation),
    /// The cluster's state that the server acts on, as the control plane has it.
    Cluster(Cow<'a, [u8]>),
    /// A change of one star.
    Star(StarId, Change<'a>),
    /// The end of a turn of this incarnation, with the log positions of some stars.
    Positions(Incarnation, Cow<'a, [Position]>),
}

/// A change of one replica.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Change<'a> {
    /// The replica acts in `epoch`, in the history that was created in epoch `founded` or `resumed` from a store. A second record of the
    /// same epoch means that the replica holds all writes that preceded it.
    Epoch { epoch: Epoch, founded: Epoch, resumed: Option<StoredResumed> },
    /// The star was reset. All earlier data is void.
    Anew,
    /// The log is truncated after this seq.
    CutAfter(Seq),
    /// The next write is ready.
    Ready(#[serde(with = "StampFormat")] Stamp, Option<StoredWrite<'a>>),
    /// Everything up to this seq is committed.
    Committed(Seq),
    /// Other servers have committed up to this seq. The replica gets the missing writes by catch-up.
    FellBehind(Seq),
    /// The replica's objects no longer correspond to a known seq.
    OrderForgotten,
    /// A catch-up reply was applied.
    Copied(StoredPart),
    /// Catch-up is complete: the replica holds the star as of this seq.
    Exact(Seq),
    /// A snapshot was taken at this point.
    Snapshot(SnapshotId),
    /// The state in a snapshot, without objects and uncommitted writes.
    State(Box<State>),
    /// The replica's state no longer follows from the earlier records.
    Detached,
    /// The log follows a later epoch's order from now on. The order of this epoch is committed up to this seq.
    Superseded { epoch: Epoch, committed: Seq },
    /// The next write is ready, and its value is in the value log.
    ReadyByReference(#[serde(with = "StampFormat")] Stamp, StoredWrite<'a>, ValueRef),
    /// A catch-up reply was applied, and some of its values are in the value log. Only the others follow the record.
    CopiedByReference(StoredPart, CopiedValues),
    /// The catch-up that follows keeps each acknowledged write up to this seq, or replaces it with a later one. 0 ends that.
    KeptUpTo(Seq),
}

impl Change<'_> {
    /// Returns the record of an epoch in the history of this view.
    pub(super) fn epoch(epoch: Epoch, view: &View) -> Self {
        Self::Epoch { epoch, founded: view.founded, resumed: view.resumed.map(StoredResumed) }
    }

    /// Returns the record of a catch-up reply, and the bytes that follow it.
    pub(super) fn copied(part: &Part, referenced: CopiedValues) -> (Self, Vec<u8>) {
        let (part, bytes) = StoredPart::new(part, &referenced);
        (if referenced.is_empty() { Self::Copied(part) } else { Self::CopiedByReference(part, referenced) }, bytes)
    }
}

impl Record<'_> {
    /// Returns whether a stamp has its write, and whether the counters that replay increments are far from overflowing.
    pub(super) fn is_valid(&self) -> bool {
        const COUNTER_MAX: u64 = 1 << 62;
        match self {
            Self::Run(Incarnation(counter))
            | Self::Star(
                _,
                Change::FellBehind(Seq(counter)) | Change::Exact(Seq(counter)) | Change::KeptUpTo(Seq(counter)),
            ) => *counter <= COUNTER_MAX,
            Self::Star(_, Change::State(state)) => state.committed.0 <= COUNTER_MAX,
            Self::Positions(incarnation, positions) => {
                let counters = positions.iter().flat_map(|one| [one.records, one.end.ready.0, one.end.committed.0]);
                counters.chain([incarnation.0]).all(|counter| counter <= COUNTER_MAX)
            }
            Self::Star(_, Change::Ready(stamp, None)) => !stamp.is_remembered(),
            Self::Star(_, Change::Ready(stamp, Some(head)) | Change::ReadyByReference(stamp, head, _)) => {
                head.id == stamp.write
            }
            _ => true,
        }
    }
}

/// Variant indices, which postcard writes before a variant's fields.
const STAR: u8 = 2;
const READY: u8 = 3;
const COUNTED: u8 = 0;
const NO: u8 = 0;

/// Appends a [`Change::Ready`] record. Produces the same bytes as postcard; for common writes in a third of the time.
pub(super) fn put_ready(star: StarId, stamp: &Stamp, head: Option<&WriteHead>, out: &mut Vec<u8>) {
    if let Some(head) = head
        && let Outcome::Written(version) = stamp.outcome
        && let RequestId::Counted { client, number, behind } = head.request_id
        && head.condition == Condition::Always
        && head.pass_on == PassOn::No
    {
        let mut encoder = RecordEncoder::append_to(out, OVERHEAD_BYTES_MAX + head.key.len());
        encoder.put(STAR);
        encoder.put_varint(star.0.into());
        encoder.put(READY);
        encoder.put_varint(stamp.write.origin.0.into());
        encoder.put_varint(stamp.write.number);
        encoder.put(NO);
        encoder.put_varint(version.0);
        encoder.put(stamp.repeat.into());
        encoder.put(1);
        encoder.put_varint(head.id.origin.0.into());
        encoder.put_varint(head.id.number);
        encoder.put(COUNTED);
        encoder.put_varint(client.born);
        encoder.put_varint(client.draw);
        encoder.put_varint(number);
        encoder.put_varint(behind);
        encoder.put_str(head.key.as_str());
        match head.operation {
            Operation::Set(StoredEncoding::Raw) => [0, 0, NO].into_iter().for_each(|byte| encoder.put(byte)),
            Operation::Set(StoredEncoding::Json) => [0, 1, NO].into_iter().for_each(|byte| encoder.put(byte)),
            Operation::Set(_) => [0, 2, NO].into_iter().for_each(|byte| encoder.put(byte)),
            Operation::Delete => [1, NO].into_iter().for_each(|byte| encoder.put(byte)),
        }
        encoder.put_varint(head.value_bytes.into());
        encoder.put_varint(pack(head));
        encoder.put(NO);
        let unused = encoder.buffer.len() - encoder.end;
        return out.truncate(out.len() - unused);
    }
    to_postcard(&Record::Star(star, Change::Ready(*stamp, head.map(Into::into))), out);
}

/// An upper bound on the size of a [`Change::Ready`] record without its key.
const OVERHEAD_BYTES_MAX: usize = 117;

/// An encoder that writes directly into the output buffer. Copying bytes that were just stored one by one would stall until all earlier
/// stores complete.
struct RecordEncoder<'a> {
    buffer: &'a mut [u8],
    end: usize,
}

#[allow(clippy::inline_always, reason = "`end` stays in a register only if nothing is called with it")]
impl<'a> RecordEncoder<'a> {
    #[inline(always)]
    fn append_to(out: &'a mut Vec<u8>, bytes_max: usize) -> Self {
        let begin = out.len();
        out.resize(begin + bytes_max, 0);
        Self { buffer: &mut out[begin..], end: 0 }
    }

    #[inline(always)]
    fn put(&mut self, byte: u8) {
        self.buffer[self.end] = byte;
        self.end += 1;
    }

    /// Writes a varint: seven bits per byte, lowest first. Eight bytes take one store, because the CPU's store buffer is small.
    #[inline(always)]
    fn put_varint(&mut self, number: u64) {
        const CONTINUE: u64 = 0x8080_8080_8080_8080;
        if number < 0x80 {
            return self.put(number as u8);
        }
        let halves = number & 0x0fff_ffff | number << 4 & 0x0fff_ffff_0000_0000;
        let quarters = halves & 0x3fff_0000_3fff | halves << 2 & 0x3fff_0000_3fff_0000;
        let spread = quarters & 0x007f_007f_007f_007f | quarters << 1 & 0x7f00_7f00_7f00_7f00;
        let bytes = number.ilog2() as usize / 7 + 1;
        let target = &mut self.buffer[self.end..][..10];
        if bytes <= 8 {
            target[..8].copy_from_slice(&(spread | CONTINUE >> (72 - 8 * bytes)).to_le_bytes());
        } else {
            target[..8].copy_from_slice(&(spread | CONTINUE).to_le_bytes());
            // Bit 63 doubles as the continuation bit of the ninth byte.
            target[8..].copy_from_slice(&[(number >> 56) as u8, 1]);
        }
        self.end += bytes;
    }

    #[inline(always)]
    fn put_str(&mut self, text: &str) {
        self.put_varint(text.len() as u64);
        self.buffer[self.end..][..text.len()].copy_from_slice(text.as_bytes());
        self.end += text.len();
    }
}

#[cfg(test)]
mod tests {
    use star_core::{
        ids::{ClientId, ServerId, Version, WriteId},
        key::Key,
        store::Modified,
    };

    use super::*;

    #[test]
    fn the_fast_encoder_matches_postcard() {
        let id = WriteId { origin: ServerId(2), number: (7 << 60) + 3 };
        let counted = |number| {
            let client = ClientId { born: number, draw: number };
            RequestId::Counted { client, number: number / 3, behind: number % 200 }
        };
        let plain = WriteHead {
            id,
            request_id: counted(300),
            key: Key::new("a key"),
            operation: Operation::Set(StoredEncoding::Raw),
            condition: Condition::Always,
            value_bytes: 5,
            behind: 0,
            modified: Modified::NONE,
            uses_reserve: false,
            pass_on: PassOn::No,
        };
        let mut heads = vec![None, Some(plain.clone())];
        let mut with = |change: &dyn Fn(&mut WriteHead)| {
            let mut head = plain.clone();
            change(&mut head);
            heads.push(Some(head));
        };
        with(&|head| head.operation = Operation::Set(StoredEncoding::Json));
        with(&|head| head.operation = Operation::Set(StoredEncoding::Extended));
        with(&|head| head.operation = Operation::Delete);
        with(&|head| {
            head.value_bytes = u32::MAX;
            head.behind = u32::MAX;
            head.uses_reserve = true;
        });
        with(&|head| head.request_id = counted(u64::MAX));
        with(&|head| head.request_id = RequestId::Unnamed);
        with(&|head| head.request_id = RequestId::Text("mine".into()));
        with(&|head| head.condition = Condition::IfVersion(Version(3)));
        with(&|head| head.pass_on = PassOn::OtherChain(1));
        with(&|head| head.key = Key::new("x".repeat(1000)));
        for bits in 0..64 {
            for number in [1 << bits, u64::MAX >> bits, 0xd1b5_4a32_9e37_79b9 >> bits] {
                with(&|head| head.request_id = counted(number));
            }
        }
        let version = Version(u64::MAX / 2);
        let outcomes = [Outcome::Written(version), Outcome::Conflict(version), Outcome::NotFound, Outcome::NoSpace];
        for (head, outcome, repeat) in heads
            .iter()
            .flat_map(|head| outcomes.map(|outcome| [(head, outcome, false), (head, outcome, true)]))
            .flatten()
        {
            for star in [0, 127, 128, 1023].map(StarId) {
                let stamp = Stamp { write: id, outcome, repeat };
                let mut encoded = Vec::new();
                let mut expected = Vec::new();
                put_ready(star, &stamp, head.as_ref(), &mut encoded);
                to_postcard(&Record::Star(star, Change::Ready(stamp, head.as_ref().map(Into::into))), &mut expected);
                assert_eq!(encoded, expected, "{stamp:?} {head:?}");
            }
        }
    }

    #[test]
    fn the_largest_field_values_fit_the_buffer() {
        let id = WriteId { origin: ServerId(u16::MAX), number: u64::MAX };
        let client = ClientId { born: u64::MAX, draw: u64::MAX };
        let head = WriteHead {
            id,
            request_id: RequestId::Counted { client, number: u64::MAX, behind: u64::MAX },
            key: Key::new("x".repeat(u16::MAX.into())),
            operation: Operation::Set(StoredEncoding::Json),
            condition: Condition::Always,
            value_bytes: u32::MAX,
            behind: u32::MAX,
            modified: Modified::MAX,
            uses_reserve: true,
            pass_on: PassOn::No,
        };
        let stamp = Stamp { write: id, outcome: Outcome::Written(Version(u64::MAX)), repeat: false };
        let mut encoded = vec![1];
        let mut expected = vec![1];
        put_ready(StarId(u16::MAX), &stamp, Some(&head), &mut encoded);
        to_postcard(&Record::Star(StarId(u16::MAX), Change::Ready(stamp, Some((&head).into()))), &mut expected);
        assert_eq!(encoded, expected);
    }
}
