//! The encodings that exist only because the messages of earlier releases cannot gain variants or fields. `DESIGN/wire.md` lists them.
//!
//! No other module knows how these are written. A new message needs nothing here: it is an [`Extension`](crate::extension::Extension).

use bytes::{Buf, BufMut, Bytes};
use star_core::{
    ids::{Epoch, Seq, ServerId, WriteId},
    key::Key,
    object::Trailer,
    store::{Modified, Store, StoredEncoding, Summary},
};

use crate::{
    journal::CopiedValues,
    message::{Body, Changed, ChangedObject, Message, WriteHead},
    space::Allowance,
};

/// The body of every message whose tail is an extension. A real request for log entries has no tail. A server before 0.2.0 would take
/// an extension for such a request.
pub(crate) const EXTENSION_CARRIER: Body = Body::AskFragments { after: (Seq(0), Epoch(0)) };

/// Returns the encoded extension that a message carries.
#[inline]
pub(crate) fn extension_in(message: &Message) -> Option<&[u8]> {
    (matches!(message.body, Body::AskFragments { .. }) && !message.tail.is_empty()).then(|| &*message.tail)
}

/// A message that is written as an otherwise unused form of a variant of [`Body`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Signal {
    /// This member cannot write its journal. No write has the number 0, so older servers ignore it.
    JournalBlocked(ServerId),
    /// To the leader: a client reads the chunks of this key's object, or of any object if the key is empty. It has no answer.
    Reader(Key),
    /// A catch-up part has a longer value than its request allows. [`Ask::value_bytes`] is the length of that value.
    PartRefused(Ask),
}

impl Signal {
    #[inline]
    pub(crate) fn decode(body: &Body) -> Option<Self> {
        match body {
            Body::DiskFull { write: WriteId { origin, number: 0 } } => Some(Self::JournalBlocked(*origin)),
            Body::Read { read: 0, key } => Some(Self::Reader(key.clone())),
            Body::TooOld { ask } if ask & PART_REFUSED != 0 => Some(Self::PartRefused(Ask(*ask))),
            _ => None,
        }
    }

    pub(crate) fn encode(self) -> Body {
        match self {
            Self::JournalBlocked(origin) => Body::DiskFull { write: WriteId { origin, number: 0 } },
            Self::Reader(key) => Body::Read { read: 0, key },
            Self::PartRefused(ask) => Body::TooOld { ask: ask.0 | PART_REFUSED },
        }
    }
}

/// Set in a [`WriteHead::behind`] whose write may use the reserve.
const USES_RESERVE: u64 = 1 << 63;
/// Set in a [`WriteHead::behind`] that has a time above the distance. A server before 0.2.0 takes such a word for a great distance,
/// which is always safe: it claims that no write is finished.
const HAS_TIME: u64 = 1 << 62;
const DISTANCE_BITS: u32 = 62 - Modified::BITS;
/// Stands for all distances that do not fit beside a time.
const DISTANCE_MAX: u64 = (1 << DISTANCE_BITS) - 1;

impl WriteHead {
    /// Returns the value of [`Self::behind`] for a distance, a time and an allowance.
    #[inline]
    pub(crate) fn pack_behind(distance: u64, modified: Modified, allowance: Allowance) -> u64 {
        let reserve = if allowance == Allowance::Reserve { USES_RESERVE } else { 0 };
        if modified == Modified::NONE {
            return reserve | distance.min(HAS_TIME - 1);
        }
        reserve | HAS_TIME | modified.bits() << DISTANCE_BITS | distance.min(DISTANCE_MAX)
    }

    /// Returns at least the distance from this write's number to that of its origin's oldest unfinished write.
    #[inline]
    pub fn distance(&self) -> u64 {
        let distance = self.behind & DISTANCE_MAX;
        if self.behind & HAS_TIME != 0 && distance < DISTANCE_MAX { distance } else { self.behind & !USES_RESERVE }
    }

    /// Returns the time that the origin gave the write.
    #[inline]
    pub fn modified(&self) -> Modified {
        if self.behind & HAS_TIME == 0 { Modified::NONE } else { Modified::from_bits(self.behind >> DISTANCE_BITS) }
    }

    /// Returns which space the write may use.
    #[inline]
    pub(crate) fn allowance(&self) -> Allowance {
        if self.behind & USES_RESERVE == 0 { Allowance::Ordinary } else { Allowance::Reserve }
    }
}

const NUMBER_BITS: u32 = 40;
const PART_REFUSED: u64 = 1 << 63;

/// The field `ask` of a catch-up request and its reply: the request's number, and a length in KiB above that. A source before 0.2.0
/// takes all of it for a number, and returns it unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ask(pub(crate) u64);

impl Ask {
    pub(crate) fn new(number: u64, value_bytes: u32) -> Self {
        Self(number | u64::from(value_bytes.div_ceil(1 << 10)) << NUMBER_BITS)
    }

    pub(crate) fn number(self) -> u64 {
        self.0 % (1 << NUMBER_BITS)
    }

    /// Returns the length of the longest value that the part may have; 0 for any.
    pub(crate) fn value_bytes(self) -> u32 {
        u32::try_from(((self.0 & !PART_REFUSED) >> NUMBER_BITS) << 10).unwrap_or(u32::MAX)
    }
}

/// Returns the summary by which a catch-up compares an object. Its digest also covers its time, if the other server has times.
pub(crate) fn kept_summary(store: &impl Store, key: &Key, has_times: bool) -> Option<Summary> {
    let mut summary = store.summary(key)?;
    if has_times {
        summary.digest ^= store.header_of(key)?.modified.bits();
    }
    Some(summary)
}

/// Returns the most bytes that [`append_times`] adds for this number of entries.
pub(crate) fn times_bytes(entries: usize) -> usize {
    entries * Modified::BYTES
}

/// Appends one modification time for each entry of a catch-up part to its values, unless none has a time.
///
/// The journal records the times with the values, and a release before 0.2.0 ignores them in a replay.
pub(crate) fn append_times(store: &impl Store, objects: &[Changed], values: &mut Vec<u8>) {
    let time_of = |changed: &Changed| {
        changed.object.filter(|object| !object.is_unchanged())?;
        Some(store.header_of(&changed.key)?.modified)
    };
    let times: Vec<Modified> = objects.iter().map(|changed| time_of(changed).unwrap_or_default()).collect();
    if times.iter().any(|time| *time != Modified::NONE) {
        values.extend(times.into_iter().flat_map(Modified::to_bytes));
    }
}

/// Returns the time of each entry of a catch-up part, whose `values` lack the `referenced` ones. The iterator does not end.
pub(crate) fn read_times<'v>(
    objects: &[Changed],
    values: &'v [u8],
    referenced: &CopiedValues,
) -> impl Iterator<Item = Modified> + use<'v> {
    let included = (0..).zip(objects).filter(|(index, _)| !referenced.contains_key(index));
    let start: usize = included.filter_map(|(_, changed)| Some(changed.object?.value_bytes as usize)).sum();
    let times = values.get(start..).unwrap_or_default().chunks(Modified::BYTES);
    times.map(Modified::from_bytes).chain(std::iter::repeat(Modified::NONE))
}

/// The bytes of a placeholder before its trailer: the value's length and its digest.
const PLACEHOLDER_BYTES: usize = 12;

impl ChangedObject {
    /// Returns whether the learner has the same object, so that its bytes are not sent.
    pub(crate) fn is_unchanged(self) -> bool {
        self.is_kept && self.value_bytes == 0
    }

    /// Returns whether no server has an intact value, so that the bytes only describe it.
    pub(crate) fn is_placeholder(self) -> bool {
        self.is_kept && self.value_bytes > 0
    }

    /// Appends the placeholder of a key's object to the values of a part.
    pub(crate) fn put_placeholder(store: &impl Store, key: &Key, values: &mut Vec<u8>) -> Option<Self> {
        let Summary { version, value_bytes, digest } = store.summary(key)?;
        let header = store.header_of(key)?;
        let trailer = header.trailer.map_or(&[][..], Trailer::as_bytes);
        values.put_u32_le(value_bytes as u32);
        values.put_u64_le(digest);
        values.extend_from_slice(trailer);
        let value_bytes = (PLACEHOLDER_BYTES + trailer.len()) as u32;
        Some(Self { version, encoding: header.encoding, value_bytes, is_kept: true })
    }

    /// Takes this placeholder from the front of `values`. Returns the object's summary and trailer, or `None` if it is malformed.
    pub(crate) fn take_placeholder(self, values: &mut Bytes) -> Option<(Summary, Bytes)> {
        if !(PLACEHOLDER_BYTES..=values.len()).contains(&(self.value_bytes as usize)) {
            return None;
        }
        let mut placeholder = values.split_to(self.value_bytes as usize);
        let value_bytes = placeholder.get_u32_le() as usize;
        let digest = placeholder.get_u64_le();
        Some((Summary { version: self.version, value_bytes, digest }, placeholder))
    }
}

/// Calls [`Store::publish_damaged`], which takes the time of a plain value in place of a trailer. Returns false if there is no space.
pub(crate) fn publish_damaged(
    store: &mut impl Store,
    key: &Key,
    encoding: StoredEncoding,
    summary: Summary,
    (modified, trailer): (Modified, &[u8]),
) -> bool {
    let time = modified.to_bytes();
    store.publish_damaged(key, encoding, summary, if encoding.plain().is_some() { &time } else { trailer }).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_keep_their_encoding() {
        let origin = ServerId(3);
        let key = Key::new("k");
        for (signal, body) in [
            (Signal::JournalBlocked(origin), Body::DiskFull { write: WriteId { origin, number: 0 } }),
            (Signal::Reader(key.clone()), Body::Read { read: 0, key: key.clone() }),
            (Signal::PartRefused(Ask::new(77, 2048)), Body::TooOld { ask: 0x8000_0200_0000_004d }),
        ] {
            assert_eq!(signal.encode(), body);
            assert_eq!(Signal::decode(&body).map(Signal::encode), Some(body));
        }
        let write = WriteId { origin, number: 1 };
        for body in [Body::DiskFull { write }, Body::Read { read: 1, key }, Body::TooOld { ask: Ask::new(77, 2048).0 }]
        {
            assert_eq!(Signal::decode(&body), None);
        }
    }

    #[test]
    fn a_request_of_an_older_learner_allows_any_length() {
        assert_eq!((Ask(77).number(), Ask(77).value_bytes()), (77, 0));
        let refusal = Signal::decode(&Signal::PartRefused(Ask::new(77, 2 << 30)).encode());
        let Some(Signal::PartRefused(ask)) = refusal else { panic!("{refusal:?}") };
        assert_eq!((ask.number(), ask.value_bytes()), (77, 2 << 30));
        assert_eq!(Ask::new(77, 1025).value_bytes(), 2048);
    }

    #[test]
    fn the_reserve_and_the_time_keep_their_bits() {
        assert_eq!(WriteHead::pack_behind(7, Modified::NONE, Allowance::Ordinary), 7);
        assert_eq!(WriteHead::pack_behind(7, Modified::NONE, Allowance::Reserve), 0x8000_0000_0000_0007);
        assert_eq!(WriteHead::pack_behind(7, Modified::from_bits(5), Allowance::Reserve), 0xc000_0000_0050_0007);
    }
}
