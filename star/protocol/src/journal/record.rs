//! What a journal holds, and how the record of a write comes into it: that is what servers write down most.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use star_core::{
    catch_up::Since,
    ids::{Epoch, Incarnation, RequestId, Seq, StarId},
    message::{Condition, to_postcard},
    store::Encoding,
    view::Resumed,
};

use super::{
    position::Position,
    snapshot::{Moment, State},
};
use crate::message::{Changes, Operation, Outcome, PassOn, Stamp, WriteHead};

/// One record. The bytes of values follow it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Record<'a> {
    /// A run of the server begins.
    Run(Incarnation),
    /// The cluster's state that the server acts on, as the control plane has it.
    Cluster(Cow<'a, [u8]>),
    /// A change of one star.
    Star(StarId, Change<'a>),
    /// The end of a turn of this run, and how far the logs of some stars reach then.
    Positions(Incarnation, Cow<'a, [Position]>),
}

/// What has changed at a replica.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Change<'a> {
    /// It acts in this epoch, in the history that was founded in that one, or went on with a store. Said again: it has all that came
    /// before.
    Epoch { epoch: Epoch, founded: Epoch, resumed: Option<Resumed> },
    /// Nothing that it held counts any more: the star was founded anew.
    Anew,
    /// What it held of the order after this seq is not in the order.
    CutAfter(Seq),
    /// It is ready for the next write.
    Ready(Stamp, Option<Cow<'a, WriteHead>>),
    /// Everything up to this seq is committed.
    Committed(Seq),
    /// Others know the order to be committed up to this seq. It gets what it lacks of that another way.
    FellBehind(Seq),
    /// It does not know any more of which seq its objects are.
    OrderForgotten,
    /// It has taken over a part of what another server holds; what it had before of that.
    Copied(Option<Since>, Cow<'a, Changes>),
    /// With that it holds the star as it was at this seq.
    Exact(Seq),
    /// Here a snapshot was taken.
    Snapshot(Moment),
    /// The snapshot itself, but for its objects and for what was not committed.
    State(Box<State>),
    /// Its state no longer follows from the records before.
    Detached,
    /// Its log follows a later order from now on. The order of this epoch is committed up to this seq.
    Superseded(Epoch, Seq),
}

/// The places of kinds among their like, as they stand before what they hold.
const STAR: u8 = 2;
const READY: u8 = 3;
const COUNTED: u8 = 0;
const NO: u8 = 0;

/// Appends [`Change::Ready`], the same bytes in a third of the time.
pub(super) fn put_ready(star: StarId, stamp: &Stamp, head: Option<&WriteHead>, out: &mut Vec<u8>) {
    if let Some(head) = head
        && let Outcome::Written(version) = stamp.outcome
        && let RequestId::Counted { client, number, behind } = head.request_id
        && head.condition == Condition::Always
        && head.pass_on == PassOn::No
    {
        let mut line = Line::behind(out, NUMBERS_BYTES_MAX + head.key.len());
        line.put(STAR);
        line.put_number(star.0.into());
        line.put(READY);
        line.put_number(stamp.write.origin.0.into());
        line.put_number(stamp.write.number);
        line.put(NO);
        line.put_number(version.0);
        line.put(stamp.repeat.into());
        line.put(1);
        line.put_number(head.id.origin.0.into());
        line.put_number(head.id.number);
        line.put(COUNTED);
        line.put_number(client.born);
        line.put_number(client.draw.into());
        line.put_number(number);
        line.put_number(behind);
        line.put_text(head.key.as_str());
        match head.operation {
            Operation::Set(Encoding::Raw) => [0, 0, NO].into_iter().for_each(|byte| line.put(byte)),
            Operation::Set(Encoding::Json) => [0, 1, NO].into_iter().for_each(|byte| line.put(byte)),
            Operation::Delete => [1, NO].into_iter().for_each(|byte| line.put(byte)),
        }
        line.put_number(head.value_bytes.into());
        line.put_number(head.behind);
        line.put(NO);
        let unused = line.room.len() - line.end;
        return out.truncate(out.len() - unused);
    }
    to_postcard(&Record::Star(star, Change::Ready(*stamp, head.map(Cow::Borrowed))), out);
}

/// All of [`Change::Ready`] but the key has room in so many bytes.
const NUMBERS_BYTES_MAX: usize = 112;

/// A record, written where it stays: a copy of bytes that were just stored one by one would wait for all earlier stores.
struct Line<'a> {
    room: &'a mut [u8],
    end: usize,
}

#[allow(clippy::inline_always, reason = "`end` stays in a register only if nothing is called with it")]
impl<'a> Line<'a> {
    #[inline(always)]
    fn behind(out: &'a mut Vec<u8>, bytes_max: usize) -> Self {
        let begin = out.len();
        out.resize(begin + bytes_max, 0);
        Self { room: &mut out[begin..], end: 0 }
    }

    #[inline(always)]
    fn put(&mut self, byte: u8) {
        self.room[self.end] = byte;
        self.end += 1;
    }

    /// Seven bits a byte, the lowest first. Eight bytes take one store: the processor has room for few stores that wait.
    #[inline(always)]
    fn put_number(&mut self, number: u64) {
        const MORE: u64 = 0x8080_8080_8080_8080;
        if number < 0x80 {
            return self.put(number as u8);
        }
        let halves = number & 0x0fff_ffff | number << 4 & 0x0fff_ffff_0000_0000;
        let quarters = halves & 0x3fff_0000_3fff | halves << 2 & 0x3fff_0000_3fff_0000;
        let spread = quarters & 0x007f_007f_007f_007f | quarters << 1 & 0x7f00_7f00_7f00_7f00;
        let bytes = number.ilog2() as usize / 7 + 1;
        let room = &mut self.room[self.end..][..10];
        if bytes <= 8 {
            room[..8].copy_from_slice(&(spread | MORE >> (72 - 8 * bytes)).to_le_bytes());
        } else {
            room[..8].copy_from_slice(&(spread | MORE).to_le_bytes());
            // The highest bit says itself whether a tenth byte counts.
            room[8..].copy_from_slice(&[(number >> 56) as u8, 1]);
        }
        self.end += bytes;
    }

    #[inline(always)]
    fn put_text(&mut self, text: &str) {
        self.put_number(text.len() as u64);
        self.room[self.end..][..text.len()].copy_from_slice(text.as_bytes());
        self.end += text.len();
    }
}

#[cfg(test)]
mod tests {
    use star_core::{
        ids::{ClientId, ServerId, Version, WriteId},
        key::Key,
    };

    use super::*;

    #[test]
    fn a_write_is_put_down_as_postcard_puts_it() {
        let id = WriteId { origin: ServerId(2), number: (7 << 60) + 3 };
        let counted = |number| {
            let client = ClientId { born: number, draw: number as u32 };
            RequestId::Counted { client, number: number / 3, behind: number % 200 }
        };
        let plain = WriteHead {
            id,
            request_id: counted(300),
            key: Key::new("a key"),
            operation: Operation::Set(Encoding::Raw),
            condition: Condition::Always,
            value_bytes: 5,
            behind: 0,
            pass_on: PassOn::No,
        };
        let mut heads = vec![None, Some(plain.clone())];
        let mut with = |change: &dyn Fn(&mut WriteHead)| {
            let mut head = plain.clone();
            change(&mut head);
            heads.push(Some(head));
        };
        with(&|head| head.operation = Operation::Set(Encoding::Json));
        with(&|head| head.operation = Operation::Delete);
        with(&|head| (head.value_bytes, head.behind) = (u32::MAX, u64::MAX));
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
                let (mut put, mut wanted) = (Vec::new(), Vec::new());
                put_ready(star, &stamp, head.as_ref(), &mut put);
                to_postcard(&Record::Star(star, Change::Ready(stamp, head.as_ref().map(Cow::Borrowed))), &mut wanted);
                assert_eq!(put, wanted, "{stamp:?} {head:?}");
            }
        }
    }

    #[test]
    fn the_longest_numbers_have_room() {
        let id = WriteId { origin: ServerId(u16::MAX), number: u64::MAX };
        let client = ClientId { born: u64::MAX, draw: u32::MAX };
        let head = WriteHead {
            id,
            request_id: RequestId::Counted { client, number: u64::MAX, behind: u64::MAX },
            key: Key::new("x".repeat(u16::MAX.into())),
            operation: Operation::Set(Encoding::Json),
            condition: Condition::Always,
            value_bytes: u32::MAX,
            behind: u64::MAX,
            pass_on: PassOn::No,
        };
        let stamp = Stamp { write: id, outcome: Outcome::Written(Version(u64::MAX)), repeat: false };
        let (mut put, mut wanted) = (vec![1], vec![1]);
        put_ready(StarId(u16::MAX), &stamp, Some(&head), &mut put);
        to_postcard(&Record::Star(StarId(u16::MAX), Change::Ready(stamp, Some(Cow::Owned(head)))), &mut wanted);
        assert_eq!(put, wanted);
    }
}
