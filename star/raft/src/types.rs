//! What Raft is told about this plane.

use std::fmt;

use bytes::Bytes;
use openraft::{
    EntryPayload, RaftTypeConfig, impls::leader_id_adv::LeaderId, storage::RaftStateMachine,
    type_config::alias::WatchReceiverOf,
};
use serde::{Deserialize, Serialize};
use star_control::machine::{Answer, Command};
pub use star_control::voters::Site;
use star_core::Time;

use crate::store::StateStore;

/// What a group of members replicates: the plane, or the objects of `raft_kv/`. Disk, network and founding are the
/// same for both.
pub trait Group:
    RaftTypeConfig<
        D: Clone,
        NodeId = StoreId,
        Node = Site,
        Term = u64,
        LeaderId = Reign,
        Vote = Vote,
        Membership = Members,
        Payload = EntryPayload<<Self as RaftTypeConfig>::D, Members>,
        Entry = Entry<Self>,
    >
{
    /// The state machine.
    type State: RaftStateMachine<Self, SnapshotData = Bytes>;

    /// What it is called in messages.
    const NAME: &'static str;
    /// The file in a member's directory.
    const FILE: &'static str;
    /// The thread that writes it.
    const DISK_THREAD: &'static str;
    /// Whether Raft goes on before an entry is on disk; who says that it is safe waits for that then ([`crate::seat`]).
    const GOES_AHEAD: bool;
}

impl Group for Types {
    type State = StateStore;

    const NAME: &'static str = "control plane";
    const FILE: &'static str = "control.redb";
    const DISK_THREAD: &'static str = "control-disk";
    const GOES_AHEAD: bool = true;
}

/// Names a member by its store, drawn at random when that was made: a member that lost its store is another one, and can
/// neither vote nor ack in the name of the old one.
///
/// It begins with the member's place in the configuration. Members ask for votes in that order, and of two that ask in the
/// same term Raft prefers the greater one: so whoever asks later, because the first had too short a log, is not held up by
/// the vote that the first gave itself.
pub type StoreId = u64;

/// The number of a new store of the member at this place.
pub fn store_id(place: usize, random: u64) -> StoreId {
    (place as u64) << 56 | random >> 8
}

/// The place in the configuration of the member that has this store.
pub fn place_of(store: StoreId) -> usize {
    (store >> 56) as usize
}

/// Who leads, and in which term: everything in the log was appended under one reign.
pub type Reign = LeaderId<u64, StoreId>;

/// The leader and index of a log entry.
pub type LogId = openraft::LogId<Reign>;
/// A log entry.
pub type Entry<G = Types> = openraft::Entry<Reign, EntryPayload<<G as RaftTypeConfig>::D, Members>>;
/// A term, and the candidate or leader that a member supports in it.
pub type Vote = openraft::Vote<Reign>;
/// The group's sets of voters, and the sites of all members.
pub type Members = openraft::Membership<StoreId, Site>;
/// The group's members, and the entry that set them.
pub type Membership = openraft::StoredMembership<Reign, Members>;
/// A snapshot, as the library passes it on.
pub type Snapshot = openraft::Snapshot<Reign, Members, Bytes>;
/// A running member.
pub type Raft<G = Types> = openraft::Raft<G, <G as Group>::State>;
/// A receiver of a running member's metrics.
pub type Watched<T, G = Types> = WatchReceiverOf<G, T>;

openraft::declare_raft_types!(
    /// The types of this plane.
    pub Types:
        D = Proposal,
        R = Option<Answer>,
        NodeId = StoreId,
        Node = Site,
);

/// The last entry and the members of a snapshot, as they are stored and sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot covers.
    pub last_log_id: Option<LogId>,
    /// The members as of that entry.
    pub last_membership: Membership,
    /// Tells the parts of one snapshot from those of another. Nothing reads the stored one.
    pub snapshot_id: String,
}

impl SnapshotMeta {
    /// Describes the snapshot that ends with this entry.
    pub fn new(last_log_id: Option<LogId>, last_membership: Membership) -> Self {
        let id = |last: LogId| format!("T{}-N{}-{}", last.leader_id.term, last.leader_id.node_id, last.index);
        Self { last_log_id, last_membership, snapshot_id: last_log_id.map_or_else(|| "empty".to_owned(), id) }
    }
}

/// What the log holds: a command and when it was proposed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// When it was proposed.
    pub stamp: Stamp,
    /// What the state machine is to do.
    pub command: Command,
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {}", self.command, self.stamp.at)
    }
}

/// A reading of the plane's time by the member that proposes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The reign of the last entry that the member had applied. The reading counts under that reign alone.
    pub reign: Option<Reign>,
    /// The time.
    pub at: Time,
}
