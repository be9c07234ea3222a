//! What a replica borrows from its server for one step.

use std::sync::Arc;

use star_core::{
    ClusterState,
    admission::refuse_overload,
    ids::{ServerId, StarId},
    key::Key,
    message::ResponseBody,
    protocol::Effects,
    replication::{gather::Gathers, lists::Lists, requests::Asker},
    store::{Entry, Store},
    time::Time,
};

use super::{
    catch_up::{CopyPace, LargePartQueue},
    config::NodeConfig,
    invariants::Violation,
    journal::Journal,
    linger::Linger,
    message::Message,
    moved::Drops,
    objects::{Arrived, WallClock},
    peer_batch::PeerBatches,
    ring_route::RingState,
    slow::SlowLinks,
    status::Counters,
    value_repair::RepairPass,
    write_batch::BatchedWrite,
};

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
    /// The stars that this turn had to do with.
    pub(crate) touched: Vec<StarId>,
    /// The messages to peers that are sent at the end of this turn.
    pub(crate) peer_batches: PeerBatches,
    pub(crate) ring: RingState,
    /// Whether this turn may stay open for more writes.
    pub(crate) linger: Linger,
    /// A reusable buffer for the decoded writes of a batch; empty between messages.
    pub(crate) decoded_writes: Vec<BatchedWrite>,
    /// The number of this server's latest write.
    pub(crate) last_write: u64,
    /// Bytes of values of this server's own clients that are not committed yet.
    pub(crate) own_bytes: u64,
    /// Bytes of values that this server has stamped, as the leader of stars, and not applied.
    pub(crate) promised_bytes: u64,
    /// What this server knows of slow links.
    pub(crate) slow: SlowLinks,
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
    /// The first violated invariant. Once it is set, nothing is applied, acknowledged or stored.
    pub(crate) violation: Option<Box<Violation>>,
    /// Where the background repair of damaged values is.
    pub(crate) repair_pass: RepairPass,
    pub(crate) drops: Drops,
    /// What was done so far, for people.
    pub(crate) counters: Counters,
}

impl Shared {
    /// Refuses a request whose writes take `wanted_bytes` more, if this server holds too much unfinished already.
    pub(crate) fn refuse_overload(&self, config: &NodeConfig, wanted_bytes: u64) -> Option<ResponseBody> {
        refuse_overload(&config.name, self.own_bytes, wanted_bytes, config.buffer_bytes_max)
    }
}

impl<S: Store, E: Effects<Message>> Context<'_, S, E> {
    /// This server.
    pub(crate) fn me(&self) -> ServerId {
        self.config.me
    }

    /// Returns a server's feature level, which says which messages it decodes; 0 if it is unknown.
    pub(crate) fn level_of(&self, server: ServerId) -> u32 {
        self.shared.cluster.as_ref().and_then(|cluster| cluster.server(server)).map_or(0, |record| record.level)
    }

    /// Whether this server may answer reads now.
    pub(crate) fn lease_valid(&self) -> bool {
        self.now < self.shared.lease_until || self.config.has_bug(super::Bug::LeaseIgnored)
    }

    /// Answers whoever asked.
    pub(crate) fn answer(&mut self, asker: Asker, body: &ResponseBody, value: &[u8]) {
        asker.answer(self.effects, &mut self.shared.gathers, body, value);
    }

    /// See [`Shared::refuse_overload`].
    pub(crate) fn refuse_overload(&self, wanted_bytes: u64) -> Option<ResponseBody> {
        self.shared.refuse_overload(self.config, wanted_bytes)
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
