//! The stored forms of the types that servers also send to each other.
//!
//! A [record](super::record) is encoded only through these or as in a batch, so no other message can change a log or a snapshot. Numbers and keys
//! need no such form. A type named `…Format` is a [remote definition](https://serde.rs/remote-derive.html): it fixes the order of the
//! fields and variants, and stops compiling when the original changes. Postcard stores no names, so never reorder anything here.

mod part;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

use compact_str::CompactString;
use serde::{Deserialize, Serialize};
use star_types::{
    ids::{ClientId, Epoch, RequestId, Seq, ServerId, Version, WriteId},
    key::Key,
    message::Condition,
    store::{Modified, StoredEncoding},
    view::{LogEnd, Resumed},
};

pub(super) use self::part::StoredPart;
use crate::message::{
    ClientWindow, DoneNumber, DoneText, Evicted, Operation, Outcome, PassOn, Remembered, Stamp, WriteHead,
};

/// A write without its value.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredWrite<'a> {
    #[serde(with = "WriteIdFormat")]
    pub(super) id: WriteId,
    #[serde(with = "RequestIdFormat")]
    request_id: RequestId,
    pub(super) key: Cow<'a, Key>,
    #[serde(with = "OperationFormat")]
    operation: Operation,
    #[serde(with = "ConditionFormat")]
    condition: Condition,
    value_bytes: u32,
    /// See [`pack`].
    packed: u64,
    #[serde(with = "PassOnFormat")]
    pass_on: PassOn,
}

const USES_RESERVE: u64 = 1 << 63;
const HAS_TIME: u64 = 1 << 62;
const TIME_SHIFT: u32 = 20;
/// Stands for all distances that do not fit beside a time.
const BEHIND_MASK: u64 = (1 << TIME_SHIFT) - 1;

// A replay must find the same distance as the servers that did not restart.
const _: () = assert!(WriteHead::BEHIND_LIMIT <= BEHIND_MASK && TIME_SHIFT + Modified::BITS <= 62);

/// Packs three fields of a write into one word. Bit 63 is `uses_reserve`. If bit 62 is set, bits 20 to 61 are `modified`, and the lower
/// ones `behind`. Otherwise the write has no time, and all lower bits are `behind`.
fn pack(head: &WriteHead) -> u64 {
    let reserve = if head.uses_reserve { USES_RESERVE } else { 0 };
    if head.modified == Modified::NONE {
        return reserve | head.distance().min(HAS_TIME - 1);
    }
    reserve | HAS_TIME | head.modified.bits() << TIME_SHIFT | u64::from(head.behind).min(BEHIND_MASK)
}

impl<'a> From<&'a WriteHead> for StoredWrite<'a> {
    fn from(head: &'a WriteHead) -> Self {
        let WriteHead { id, operation, condition, value_bytes, pass_on, .. } = *head;
        let (request_id, key) = (head.request_id.clone(), Cow::Borrowed(&head.key));
        Self { id, request_id, key, operation, condition, value_bytes, packed: pack(head), pass_on }
    }
}

impl From<WriteHead> for StoredWrite<'_> {
    fn from(head: WriteHead) -> Self {
        let packed = pack(&head);
        let WriteHead { id, request_id, key, operation, condition, value_bytes, pass_on, .. } = head;
        Self { id, request_id, key: Cow::Owned(key), operation, condition, value_bytes, packed, pass_on }
    }
}

impl From<StoredWrite<'_>> for WriteHead {
    fn from(stored: StoredWrite<'_>) -> Self {
        let StoredWrite { id, request_id, key, operation, condition, value_bytes, packed, pass_on } = stored;
        let (distance, modified) = if packed & HAS_TIME == 0 {
            (packed & !USES_RESERVE, Modified::NONE)
        } else {
            (packed & BEHIND_MASK, Modified::from_bits(packed >> TIME_SHIFT))
        };
        let (behind, uses_reserve) = (Self::behind_for(distance), packed & USES_RESERVE != 0);
        let key = key.into_owned();
        Self { id, request_id, key, operation, condition, value_bytes, behind, modified, uses_reserve, pass_on }
    }
}

/// The results of requests: all of one client, or one that has a text.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum StoredResults {
    Client {
        #[serde(with = "ClientIdFormat")]
        client: ClientId,
        lowest: u64,
        last: Seq,
        results: Vec<StoredResult>,
    },
    Text(#[serde(with = "DoneTextFormat")] DoneText),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StoredResult(#[serde(with = "DoneNumberFormat")] DoneNumber);

impl From<Remembered> for StoredResults {
    fn from(remembered: Remembered) -> Self {
        match remembered {
            Remembered::Client(ClientWindow { client, lowest, last, results }) => {
                Self::Client { client, lowest, last, results: results.into_iter().map(StoredResult).collect() }
            }
            Remembered::Text(done) => Self::Text(done),
        }
    }
}

impl From<StoredResults> for Remembered {
    fn from(stored: StoredResults) -> Self {
        match stored {
            StoredResults::Client { client, lowest, last, results } => {
                let results = results.into_iter().map(|result| result.0).collect();
                Self::Client(ClientWindow { client, lowest, last, results })
            }
            StoredResults::Text(done) => Self::Text(done),
        }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct StoredResumed(#[serde(with = "ResumedFormat")] pub(super) Resumed);

#[derive(Serialize, Deserialize)]
#[serde(remote = "Resumed")]
struct ResumedFormat {
    epoch: Epoch,
    seq: Seq,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "LogEnd")]
pub(super) struct LogEndFormat {
    epoch: Epoch,
    ready: Seq,
    committed: Seq,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Stamp")]
pub(super) struct StampFormat {
    #[serde(with = "WriteIdFormat")]
    write: WriteId,
    #[serde(with = "OutcomeFormat")]
    outcome: Outcome,
    repeat: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Outcome")]
enum OutcomeFormat {
    Written(Version),
    Conflict(Version),
    NotFound,
    NoSpace,
    Forgotten,
    Incomplete,
    Number(i64),
    NotAnInteger,
    Overflow,
    Unreadable,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "WriteId")]
struct WriteIdFormat {
    origin: ServerId,
    number: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "ClientId")]
struct ClientIdFormat {
    born: u64,
    draw: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "RequestId")]
enum RequestIdFormat {
    Counted {
        #[serde(with = "ClientIdFormat")]
        client: ClientId,
        number: u64,
        behind: u64,
    },
    Text(CompactString),
    Unnamed,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Operation")]
enum OperationFormat {
    Set(#[serde(with = "EncodingFormat")] StoredEncoding),
    Delete,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "StoredEncoding")]
enum EncodingFormat {
    Raw,
    Json,
    Extended,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Condition")]
enum ConditionFormat {
    Always,
    IfAbsent,
    IfVersion(Version),
    Restore { expected: Version, generation: u32 },
    Updated,
    Incremented(i64),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "PassOn")]
enum PassOnFormat {
    No,
    Chain,
    OtherChain(u8),
    To(ServerId),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "DoneNumber")]
struct DoneNumberFormat {
    number: u64,
    seq: Seq,
    #[serde(with = "OutcomeFormat")]
    outcome: Outcome,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "DoneText")]
struct DoneTextFormat {
    seq: Seq,
    request_id: CompactString,
    #[serde(with = "OutcomeFormat")]
    outcome: Outcome,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Evicted")]
pub(super) struct EvictedFormat {
    youngest: u64,
    offset: u64,
    last: Seq,
}
