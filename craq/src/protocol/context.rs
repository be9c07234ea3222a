//! What a replica borrows from its server for one step.

use serde::Serialize;
use star_core::{
    admission::refuse_overload,
    ids::ServerId,
    key::Key,
    message::ResponseBody,
    protocol::Effects,
    replication::{gather::Gathers, lists::Lists, requests::Asker},
    store::{Hint, Objects},
    time::Time,
};

use super::{
    config::{Bug, NodeConfig},
    message::Message,
};

/// The store prefetches for so many writes together, as in Star.
pub(crate) const PREFETCHED: usize = 16;

/// The server around a replica, for one step.
pub(crate) struct Context<'a, S, E> {
    pub(crate) now: Time,
    pub(crate) config: &'a NodeConfig,
    pub(crate) store: &'a mut S,
    pub(crate) effects: &'a mut E,
    pub(crate) shared: &'a mut Shared,
}

/// What the replicas of a server have in common.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// The time of the step under way.
    pub(crate) now: Time,
    /// Until when this server may answer reads.
    pub(crate) lease_until: Time,
    /// The last moment at which it was certain that nothing was committed without this server.
    pub(crate) certain_until: Time,
    /// Bytes of values of this server's own clients that are not committed yet.
    pub(crate) own_bytes: u64,
    /// Bytes of values that this server has ordered, as the head of chains, and not applied.
    pub(crate) promised_bytes: u64,
    /// Requests with many parts.
    pub(crate) gathers: Gathers,
    /// Lists of keys.
    pub(crate) lists: Lists,
    /// What was done so far, for people.
    pub(crate) counters: Counters,
}

impl Shared {
    /// Refuses a request whose writes take `wanted_bytes` more, if this server holds too much unfinished already.
    pub(crate) fn refuse_overload(&self, config: &NodeConfig, wanted_bytes: u64) -> Option<ResponseBody> {
        refuse_overload(&config.name, self.own_bytes, wanted_bytes, config.buffer_bytes_max)
    }
}

impl<S: Objects, E: Effects<Message>> Context<'_, S, E> {
    /// This server.
    pub(crate) fn me(&self) -> ServerId {
        self.config.me
    }

    /// Whether this server may answer reads now.
    pub(crate) fn lease_valid(&self) -> bool {
        self.now < self.shared.lease_until || self.config.has_bug(Bug::LeaseIgnored)
    }

    /// Answers whoever of this server's clients asked.
    pub(crate) fn answer(&mut self, asker: Asker, body: &ResponseBody, value: &[u8]) {
        asker.answer(self.effects, &mut self.shared.gathers, body, value);
    }

    /// See [`Shared::refuse_overload`].
    pub(crate) fn refuse_overload(&self, wanted_bytes: u64) -> Option<ResponseBody> {
        self.shared.refuse_overload(self.config, wanted_bytes)
    }

    /// Marks a key dirty, and returns its position. `None` if the store has no space for that.
    pub(crate) fn mark_dirty(&mut self, key: &Key, hint: Hint) -> Option<Hint> {
        let marked = self.store.mark_dirty(key, hint).ok();
        self.shared.counters.no_space += u64::from(marked.is_none());
        marked
    }

    /// Answers a read of this server's client with the committed object.
    pub(crate) fn answer_from_store(&mut self, asker: Asker, key: &Key) {
        let (body, value) = ResponseBody::of_object(self.store.get(key).object);
        asker.answer(self.effects, &mut self.shared.gathers, &body, value);
    }
}

/// What was done since the server started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counters {
    /// Reads answered at once.
    pub reads_clean: u64,
    /// Reads that waited for the tail.
    pub reads_asked: u64,
    /// Questions to tails.
    pub questions: u64,
    /// Writes given their place here, as head.
    pub ordered: u64,
    /// Writes applied here.
    pub committed: u64,
    /// Times at which something was said again because nothing moved.
    pub repairs: u64,
    /// Times at which the store had no room.
    pub no_space: u64,
    /// Messages of an older epoch.
    pub ignored_old_epoch: u64,
    /// Messages of servers that are not of the view.
    pub ignored_stranger: u64,
}
