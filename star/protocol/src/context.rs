//! What a replica borrows from its server for one step.

use std::sync::Arc;

use star_core::{
    ClusterState, View,
    admission::refuse_overload,
    ids::{Seq, ServerId, StarId},
    key::Key,
    message::ResponseBody,
    protocol::Effects,
    replication::{
        gather::Gathers,
        lists::Lists,
        requests::{Asker, NewWrite, charged_bytes},
    },
    store::{Entry, Store, prelude::*},
    time::Time,
};

use super::{
    catch_up::{CopyPace, LargePartQueue},
    commit_order::Barriers,
    commit_progress::CommitProgress,
    config::NodeConfig,
    idle::Activity,
    invariants::Violation,
    journal::Journal,
    message::{Message, Operation, WriteHead},
    moved::Drops,
    node::StarNode,
    objects::{Arrived, WallClock},
    overload::OverloadDetector,
    peer_batch::PeerBatches,
    probes::Probes,
    repair::RepairPass,
    replica::Replica,
    scrub::ScrubTurn,
    slow::SlowLinks,
    status::Counters,
    write_queue::WriteQueue,
};

/// The types of a server's store and of the sink for its messages and replies.
pub(crate) trait Io {
    type Store: Store;
    type Effects: Effects<Message>;
}

impl<S: Store, E: Effects<Message>> Io for (S, E) {
    type Store = S;
    type Effects = E;
}

/// The server around a replica, for one step.
pub(crate) struct Context<'a, I: Io> {
    pub(crate) now: Time,
    pub(crate) config: &'a NodeConfig,
    pub(crate) store: &'a mut I::Store,
    pub(crate) effects: &'a mut I::Effects,
    pub(crate) shared: &'a mut Shared,
}

/// What a part of a replica, such as its catch-up, may read of the replica and its server for one decision.
pub(crate) struct Facts<'a, S> {
    pub(crate) now: Time,
    pub(crate) config: &'a NodeConfig,
    pub(crate) store: &'a S,
    pub(crate) shared: &'a Shared,
    pub(crate) star: StarId,
    pub(crate) view: &'a View,
    pub(crate) committed: Seq,
}

impl<S> Facts<'_, S> {
    /// Returns whether the view names this server as a learner.
    pub(crate) fn is_learner(&self) -> bool {
        self.view.learners.contains(&self.config.me)
    }

    /// Returns whether this server is on its way into the star.
    pub(crate) fn is_joining(&self) -> bool {
        let me = self.config.me;
        self.is_learner() || (self.view.joining.contains(&me) && !self.view.leaving.contains(&me))
    }
}

/// What the replicas of a server have in common.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// The time of the step under way.
    pub(crate) now: Time,
    /// Until when this server may answer reads.
    pub(crate) lease_until: Time,
    /// The stars that this turn had to do with.
    pub(crate) touched: Vec<StarId>,
    /// The messages to peers that are sent at the end of this turn.
    pub(crate) peer_batches: PeerBatches,
    /// The number of this server's latest write.
    pub(crate) last_write: u64,
    pub(crate) own: OwnWrites,
    pub(crate) write_queue: WriteQueue,
    pub(crate) barriers: Barriers,
    pub(crate) overload: OverloadDetector,
    /// Bytes of values that this server has stamped, as the leader of stars, and not applied.
    pub(crate) promised_bytes: u64,
    /// The number of servers that lead shards.
    pub(crate) leaders: usize,
    /// What this server knows of slow links.
    pub(crate) slow: SlowLinks,
    pub(crate) progress: CommitProgress,
    pub(crate) probes: Probes,
    pub(crate) scrub_turn: ScrubTurn,
    /// The end of the current second of test writes, and their number in it.
    pub(crate) test_writes: (Time, u16),
    /// How fast this server takes over objects.
    pub(crate) copy_pace: CopyPace,
    pub(crate) large_parts: LargePartQueue,
    /// Requests with many parts.
    pub(crate) gathers: Gathers,
    /// Bytes of the responses that are being assembled from chunks.
    pub(crate) assembling_bytes: usize,
    pub(crate) wall_clock: WallClock,
    /// Writes with a lifetime that wait for the clocks of other members.
    pub(crate) awaiting_clocks: Vec<Arrived>,
    /// Lists of keys.
    pub(crate) lists: Lists,
    /// The latest state of the cluster.
    pub(crate) cluster: Option<Arc<ClusterState>>,
    /// Tells this cluster's foundation from others, in notes.
    pub(crate) cluster_mark: u64,
    pub(crate) journal: Journal,
    /// Whether the journal is being replayed.
    pub(crate) is_replaying: bool,
    /// Whether the replay has lacked an object that a catch-up had kept.
    pub(crate) lacks_kept_objects: bool,
    /// The first violated invariant. Once it is set, nothing is applied, acknowledged or stored.
    pub(crate) violation: Option<Box<Violation>>,
    /// Where the background repair of damaged values is.
    pub(crate) repair_pass: RepairPass,
    pub(crate) drops: Drops,
    pub(crate) activity: Activity,
    /// What was done so far, for people.
    pub(crate) counters: Counters,
}

/// Counts the uncommitted writes that this server has accepted, in all shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnWrites {
    pub(crate) count: u64,
    /// The number of those with a value.
    pub(crate) values: u64,
    /// What they are charged against the buffer limit.
    pub(crate) bytes: u64,
}

impl OwnWrites {
    #[inline]
    pub(crate) fn add(&mut self, head: &WriteHead) {
        self.count += 1;
        self.values += u64::from(head.operation != Operation::Delete);
        self.bytes += charged_bytes(head.value_bytes);
    }

    #[inline]
    pub(crate) fn remove(&mut self, head: &WriteHead) {
        self.count -= 1;
        self.values -= u64::from(head.operation != Operation::Delete);
        self.bytes -= charged_bytes(head.value_bytes);
    }
}

impl Shared {
    /// Refuses a request whose writes take `wanted_bytes` more, if this server holds too much unfinished already.
    #[inline]
    pub(crate) fn refuse_overload(&self, config: &NodeConfig, wanted_bytes: u64) -> Option<ResponseBody> {
        refuse_overload(&config.name, self.own.bytes + self.write_queue.bytes(), wanted_bytes, config.buffer_bytes_max)
    }
}

impl<I: Io> Context<'_, I> {
    /// This server.
    pub(crate) fn me(&self) -> ServerId {
        self.config.me
    }

    /// Returns what a part of a replica may read. The replica's fields are separate arguments, so that the part can be borrowed too.
    #[inline]
    pub(crate) fn facts<'f>(&'f self, star: StarId, view: &'f View, committed: Seq) -> Facts<'f, I::Store> {
        Facts { now: self.now, config: self.config, store: self.store, shared: self.shared, star, view, committed }
    }

    /// Whether this server may answer reads now.
    pub(crate) fn lease_valid(&self) -> bool {
        self.now < self.shared.lease_until || self.config.has_bug(super::Bug::LeaseIgnored)
    }

    /// Answers whoever asked.
    #[inline]
    pub(crate) fn answer(&mut self, asker: Asker, body: &ResponseBody, value: &[u8]) {
        asker.answer(self.effects, &mut self.shared.gathers, body, value);
    }

    /// Refuses a client's write that was not sent out.
    #[cold]
    pub(crate) fn reject_write(&mut self, asker: Asker, write: &NewWrite, refusal: &ResponseBody) {
        self.shared.overload.record_refusal(refusal, charged_bytes(write.value.len() as u32));
        self.answer(asker, refusal, &[]);
    }

    /// Answers a read from the store if the key has a plain object or none, and that is `wanted`; else false, and nothing answered.
    pub(crate) fn answer_if(&mut self, asker: Asker, key: &Key, wanted: impl FnOnce(&Entry<'_>) -> bool) -> bool {
        let entry = self.store.get(key);
        if !wanted(&entry) || entry.object.is_some_and(|object| object.encoding.plain().is_none()) {
            return false;
        }
        let (body, value) = ResponseBody::of_object(entry.object);
        asker.answer(self.effects, &mut self.shared.gathers, &body, value);
        true
    }
}

impl<S: Store> StarNode<S> {
    /// A replica, and the rest of the server around it.
    #[inline]
    pub(crate) fn parts<'a, E: Effects<Message>>(
        &'a mut self,
        star: usize,
        effects: &'a mut E,
    ) -> (&'a mut Replica, Context<'a, (S, E)>) {
        let Self { config, shared, store, replicas, .. } = self;
        let now = shared.now;
        let replica = &mut replicas[star];
        replica.touch(shared);
        (replica, Context { now, config, store, effects, shared })
    }

    /// Returns what a part of a replica may read.
    pub(crate) fn facts<'a>(&'a self, replica: &'a Replica) -> Facts<'a, S> {
        let Self { config, shared, store, .. } = self;
        let Replica { star, view, order, .. } = replica;
        Facts { now: shared.now, config, store, shared, star: *star, view, committed: order.committed() }
    }
}
