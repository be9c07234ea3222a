//! Which requests were done, and with which result: so that a repeated request takes effect once.
//!
//! Typed clients say with every request which of their numbers they may still send again, so their results need not be
//! remembered by number or age, at whatever speed others write (`clients`). Requests that are named by a text are
//! remembered for a bounded time and number (`texts`). A write that its client did not name is named by its origin,
//! which is a client like others here, but never forgotten.
//!
//! A result is known from the moment a member is ready for its write, and is *settled* when the write is committed.
//! Only settling forgets anything of a typed client, so what is settled follows from the order alone and is the same at
//! every member; what is not can be taken back.
//!
//! The module is public so that the CRAQ that Star is compared with runs the same code.

mod clients;
#[cfg(test)]
mod tests;
mod texts;

use std::time::Duration;

use clients::Clients;
use star_types::{
    ErrorCode, Failure, FailureKind,
    ids::{ClientId, RequestId, Seq, StarId, Version},
    message::ResponseBody,
    time::Time,
};
use texts::Texts;

use super::{
    config::Bug,
    message::{DoneText, Evicted, Outcome, Remembered, Stamp, WriteHead, WriteId},
};

/// The results of the writes of one star.
#[derive(Debug, Default)]
pub struct Sessions {
    clients: Clients,
    texts: Texts,
}

/// What the table says about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It was not done.
    New,
    /// It was done, or is about to be, with this result.
    Done(Outcome),
    /// Nobody knows any more; it must not be done.
    Forgotten,
}

impl Standing {
    /// Returns the stamp of a write that the leader does not apply, even if it is new.
    #[inline]
    pub(crate) fn refusal(self, write: WriteId) -> Stamp {
        match self {
            Self::Done(outcome) => Stamp { write, outcome, repeat: true },
            Self::Forgotten => Stamp { write, outcome: Outcome::Forgotten, repeat: false },
            Self::New => Stamp { write, outcome: Outcome::NoSpace, repeat: false },
        }
    }
}

/// A write as a counted client's.
#[derive(Clone, Copy, Debug)]
pub struct Counted {
    client: ClientId,
    number: u64,
    /// The lowest number that the client may still send again.
    lowest: u64,
}

impl Counted {
    #[inline]
    fn new(client: ClientId, number: u64, behind: u64) -> Self {
        Self { client, number, lowest: number.saturating_sub(behind) }
    }
}

/// Returns the request id that gives another write the name of this one.
pub(crate) fn request_id_of(head: &WriteHead) -> RequestId {
    match &head.request_id {
        RequestId::Unnamed => RequestId::Counted {
            client: clients::origin(head.id.origin),
            number: head.id.number,
            behind: head.distance(),
        },
        named => named.clone(),
    }
}

/// The name under which a write's result is remembered.
#[derive(Clone, Copy, Debug)]
pub enum Name<'a> {
    /// A client's or an origin's number for it.
    Counted(Counted),
    /// A client's text.
    Text(&'a str),
}

impl<'a> Name<'a> {
    /// Returns the name that a client has given to its request, if any.
    #[inline]
    pub fn of(id: &'a RequestId) -> Option<Self> {
        match id {
            RequestId::Counted { client, number, behind } => {
                Some(Self::Counted(Counted::new(*client, *number, *behind)))
            }
            RequestId::Text(text) => Some(Self::Text(text)),
            RequestId::Unnamed => None,
        }
    }
}

impl<'a> From<&'a WriteHead> for Name<'a> {
    #[inline]
    fn from(head: &'a WriteHead) -> Self {
        let by_origin = || Counted::new(clients::origin(head.id.origin), head.id.number, head.distance());
        Self::of(&head.request_id).unwrap_or_else(|| Self::Counted(by_origin()))
    }
}

impl Sessions {
    /// Returns the table of a shard that has lost its results, and resumes after the seq `last`. It refuses all earlier ids.
    ///
    /// If the store may hold writes beyond `last`, the version floor has skipped a generation. Positions then skip it too.
    pub(crate) fn after(last: Seq, version_floor: Version) -> Self {
        let mut evicted = Evicted { offset: version_floor.round().0, ..Evicted::default() };
        evicted.add(u64::MAX, last);
        Self { clients: Clients::after(evicted), ..Self::default() }
    }

    /// Returns whether a request's id is born beyond the position that follows the seq `last`.
    #[inline]
    pub(crate) fn is_ahead(&self, id: &RequestId, last: Seq) -> bool {
        matches!(id, RequestId::Counted { client, .. } if client.born > self.evicted().position(last.next()))
    }

    /// Returns the `born` for a new client, once the seq `committed` is applied. `None` while the shard accepts `born` 1.
    pub(crate) fn next_born(&self, committed: Seq) -> Option<u64> {
        (self.evicted().youngest > 0).then(|| self.evicted().position(committed.next()))
    }

    /// Returns the response to a write that is [`Standing::Forgotten`]. It offers an id that the shard accepts.
    #[cold]
    pub fn refusal(&self, star: StarId, stars: u16, committed: Seq) -> ResponseBody {
        let text = "the shard no longer has a record of this request id or client, so this attempt was not applied. \
                    An earlier attempt may have been applied: read the key to find out";
        let kind = FailureKind::UnknownClient { star, stars, born: self.next_born(committed).unwrap_or(1) };
        ResponseBody::Error(Failure::new(ErrorCode::Forgotten, text).with_kind(kind))
    }

    /// Returns what is known of a request. `seq` returns the highest seq that its write can get.
    #[inline]
    pub fn judge<'a>(&self, name: impl Into<Name<'a>>, seq: impl FnOnce() -> Seq, bug: Option<Bug>) -> Standing {
        match name.into() {
            _ if bug == Some(Bug::RequestIdForgotten) => Standing::New,
            Name::Counted(counted) => match self.clients.judge(counted, seq) {
                Standing::Forgotten if bug == Some(Bug::FloorIgnored) => Standing::New,
                Standing::Forgotten
                    if bug == Some(Bug::FutureIdAccepted) && counted.client.born > self.evicted().youngest =>
                {
                    Standing::New
                }
                standing => standing,
            },
            Name::Text(text) => self.texts.get(text).map_or(Standing::New, Standing::Done),
        }
    }

    /// Remembers the result of the write at `seq`, which is ready here.
    #[inline]
    pub fn insert<'a>(&mut self, now: Time, seq: Seq, name: impl Into<Name<'a>>, outcome: Outcome, max: usize) {
        match name.into() {
            Name::Counted(counted) => self.clients.insert(counted, seq, outcome),
            Name::Text(text) => self.texts.insert(now, DoneText { seq, request_id: text.into(), outcome }, max),
        }
    }

    /// The write at `seq` is not in the order after all.
    pub fn take_back<'a>(&mut self, seq: Seq, name: impl Into<Name<'a>>) {
        match name.into() {
            Name::Counted(counted) => self.clients.take_back(counted, seq),
            Name::Text(_) => self.texts.cut_after(Seq(seq.0 - 1)),
        }
    }

    /// The write at `seq` is committed: forgets what its client says it may, and who has been silent longest, as long as
    /// there are more than `max` results.
    #[inline]
    pub fn settle<'a>(&mut self, seq: Seq, name: impl Into<Name<'a>>, outcome: Outcome, max: usize) {
        if let Name::Counted(counted) = name.into() {
            self.clients.settle(counted, seq, outcome, max);
        }
    }

    /// Forgets results of requests named by texts that are older than `age_max`.
    pub(crate) fn expire(&mut self, now: Time, age_max: Duration) {
        self.texts.expire(now, age_max);
    }

    /// How many results are remembered.
    #[allow(clippy::len_without_is_empty, reason = "only a status shows it")]
    pub fn len(&self) -> usize {
        self.clients.len() + self.texts.len()
    }

    /// Which clients were forgotten.
    pub fn evicted(&self) -> Evicted {
        self.clients.evicted()
    }

    /// What has changed in `(after, committed]`, by the seq of its last change; all as settled at `committed`. Has only the first
    /// `texts_max` results of requests with a text.
    pub fn changes(&self, after: Seq, committed: Seq, texts_max: usize) -> Vec<(Seq, Change<'_>)> {
        let texts = self.texts.after_seq(after).take_while(|done| done.seq <= committed).take(texts_max);
        let texts = texts.map(|done| (done.seq, Change::Text(done)));
        let mut changes: Vec<_> = texts.chain(self.clients.changed_after(after)).collect();
        changes.sort_unstable_by_key(|(seq, _)| *seq);
        changes
    }

    /// Takes over what another member has settled.
    pub fn take(&mut self, now: Time, remembered: Vec<Remembered>, evicted: Evicted, max: usize) {
        for one in remembered {
            match one {
                Remembered::Client(window) => self.clients.take(window),
                Remembered::Text(done) => self.texts.insert(now, done, max),
            }
        }
        self.clients.take_evicted(evicted);
    }

    /// What is settled of typed clients, in an order that is the same everywhere.
    pub(crate) fn settled(&self) -> Vec<Remembered> {
        self.clients.settled()
    }
}

/// A part of the table that has changed.
#[derive(Clone, Copy, Debug)]
pub enum Change<'a> {
    /// The results of a client.
    Client(ClientId, &'a clients::Window),
    /// The result of a request with a text.
    Text(&'a DoneText),
}

impl Change<'_> {
    /// For another server.
    pub fn to_remembered(self) -> Remembered {
        match self {
            Self::Client(client, window) => Remembered::Client(window.settled(client)),
            Self::Text(done) => Remembered::Text(done.clone()),
        }
    }
}
