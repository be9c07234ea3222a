//! The kinds of problems, and what an operator is told about one.
//!
//! To add a problem, add a [`ProblemKind`], and detect it in a function that [`super::judge`] calls.

use std::{cmp::Reverse, fmt};

use serde::Serialize;
use star_core::StarId;

use super::Level;

/// The class of a [`Problem`]. Its name in `snake_case` is its label in JSON.
///
/// A new variant goes at the end. Problems are reported by level, and then in this order, with the exceptions in `Problem::rank`.
/// A kind with [`Level::Ok`] is mere advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// No server responds.
    NoAnswer,
    /// The cluster has not finished its start.
    Starting,
    /// Too few voters of the embedded control plane work.
    NoMajority,
    /// No server holds a lease, for another or an unknown reason.
    NoControlPlane,
    /// Some stars have no running replica.
    Unserved,
    /// A server is down.
    Down,
    /// A server runs, but its port cannot be reached.
    Blocked,
    /// A server does not respond, but the cluster has not noticed a failure.
    Silent,
    /// A server belongs to another cluster.
    OtherCluster,
    /// A server's control-plane member has failed, is rejected, or does not vote.
    Member,
    /// A server's journal is damaged, or its disk is slow or nearly full.
    Disk,
    /// A server's store file has been removed.
    StoreFile,
    /// A server holds no lease.
    NoLease,
    /// A server cannot reach other running servers.
    Link,
    /// A server does not serve all of its stars yet.
    Joining,
    /// The control plane has one voter, although there are servers for three.
    OneVoter,
    /// A server reports trouble with the control plane, but still holds its lease.
    Warning,
    /// A server refuses the key or is not trusted, or cannot use its key folder.
    Keys,
    /// A server's name resolves to another server.
    Address,
    /// A server's store has no memory or no entries left, and refuses writes.
    StoreFull,
    /// Stars have too few replicas, although the cluster has enough servers.
    FewReplicas,
    /// Writes wait for a server that is slow or keeps losing its lease, or for the link between two servers.
    Slow,
    /// A server has left its stars, because it delayed their writes.
    Demoted,
    /// An S3 gateway is dead or not ready, or its certificate has expired.
    Gateway,
    /// Advice: a certificate expires soon.
    Certificate,
    /// Advice: an operator has announced maintenance of a server.
    Maintenance,
    /// Advice: the cluster has fewer servers than the configured number of replicas.
    FewServers,
    /// Advice: the lease is too short for the network.
    ShortLease,
    /// Advice: the servers' clocks differ.
    Clock,
    /// A server refuses most of its clients' writes as `OVERLOADED`.
    Overloaded,
    /// Servers have another protocol than this program, or wait for servers that have.
    Upgrade,
    /// Advice: journals are on a memory file system.
    JournalInMemory,
    /// Shards refuse writes, because they have fewer copies than the minimum.
    BelowMinCopies,
    /// Advice: shards have lost their other members, and acknowledge writes on one disk.
    OneCopy,
    /// Writes fail or wait, and no other problem says why.
    Stalled,
    /// A server has all the connections that it allows, and refuses new clients.
    ConnectionLimit,
    /// The last comparison has found objects that differ between the replicas of a shard.
    ReplicasDiffer,
}

impl ProblemKind {
    /// Returns the level of a cluster that has this problem.
    pub fn level(self) -> Level {
        match self {
            Self::NoAnswer | Self::Starting | Self::NoMajority | Self::NoControlPlane | Self::Unserved => {
                Level::Unavailable
            }
            Self::Certificate
            | Self::Maintenance
            | Self::FewServers
            | Self::OneCopy
            | Self::ShortLease
            | Self::Clock
            | Self::JournalInMemory => Level::Ok,
            _ => Level::Degraded,
        }
    }

    /// Returns whether this problem usually ends without an operator.
    pub fn is_transient(self) -> bool {
        matches!(self, Self::Starting | Self::Joining)
    }
}

/// What clients notice of a problem in a cluster that serves all stars, the worst first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Impact {
    WritesFail,
    GatewayFails,
    WritesWait,
    /// At most, objects have fewer copies.
    Unnoticed,
}

/// A fact about a [`Problem`] that decides between pieces of advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// A disk is nearly full, or may have been.
    LowDiskSpace,
    /// The disk of a member is nearly full, so its stars refuse writes.
    FullMember,
    /// A join makes no progress.
    JoinStalled,
    /// The advice is [`star_core::ClusterState::why_blocked`] of this star.
    Blocked(StarId),
}

/// One thing that is wrong, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// Its class.
    pub kind: ProblemKind,
    /// The servers that need attention, if particular ones do.
    pub servers: Vec<String>,
    /// What is wrong.
    pub cause: String,
    /// What to do.
    pub action: String,
    /// What code needs to know besides the kind. No code reads `cause` for that.
    #[serde(skip)]
    pub detail: Option<Detail>,
}

impl Problem {
    /// Creates a problem without a detail.
    pub fn new(kind: ProblemKind, servers: &[&str], cause: impl Into<String>, action: impl AsRef<str>) -> Self {
        let servers = servers.iter().map(ToString::to_string).collect();
        let action = action.as_ref().trim_end_matches('.').to_owned();
        Self { kind, servers, cause: cause.into(), action, detail: None }
    }

    pub(super) fn impact(&self) -> Impact {
        match (self.kind, self.detail) {
            (
                ProblemKind::StoreFull
                | ProblemKind::Upgrade
                | ProblemKind::BelowMinCopies
                | ProblemKind::ConnectionLimit,
                _,
            )
            | (_, Some(Detail::FullMember)) => Impact::WritesFail,
            (ProblemKind::Gateway, _) => Impact::GatewayFails,
            // Clients retry after `OVERLOADED`. A slow server may be its cause, and comes first.
            (ProblemKind::Slow | ProblemKind::Overloaded | ProblemKind::Stalled, _) => Impact::WritesWait,
            _ => Impact::Unnoticed,
        }
    }

    /// Returns the sort key of its urgency.
    pub(super) fn rank(&self) -> impl Ord + use<> {
        let place = match self.kind {
            ProblemKind::Keys | ProblemKind::Address => ProblemKind::Blocked,
            ProblemKind::Demoted => ProblemKind::Silent,
            kind => kind,
        };
        (Reverse(self.kind.level()), self.impact(), place, self.kind)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause, self.action)
    }
}
