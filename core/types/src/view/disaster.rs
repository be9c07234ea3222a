//! The record of a disaster recovery in the cluster's metadata, and the rule that chooses the surviving copy of a star (shard).
//!
//! `DESIGN/disaster.md` has the safety argument.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use serde::{Deserialize, Serialize};

use super::{Claim, ClusterState, LogEnd, ServerRecord, View};
use crate::ids::{Epoch, Seq, ServerId, StarId};

/// The latest recovery of a cluster whose control plane had lost its majority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Recovery {
    /// The time of the recovery in milliseconds since 1970. It is greater than the id of every earlier one.
    pub id: u64,
    /// The first epoch of every star after the recovery.
    pub epoch: Epoch,
    /// The lowest [generation](crate::ids::Version::generation) of new versions.
    pub generation: u32,
    /// The servers that may bring data from before the recovery. A name includes the server's other write threads.
    pub survivors: BTreeSet<String>,
    /// The survivors, and their write threads, that have not registered yet.
    pub awaited: BTreeSet<String>,
    /// Whether the operator accepts that a star without an intact copy resumes from a damaged one, or starts empty.
    pub accepts_loss: bool,
    /// The stars that have had no members since the recovery.
    pub stars: BTreeMap<StarId, LastView>,
}

/// The latest view of a star before a recovery, as far as the survivors know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastView {
    /// Its epoch.
    #[serde(rename = "e")]
    pub epoch: Epoch,
    /// The servers that had every committed write, if they are known. They are named because a server's number can change in a recovery.
    #[serde(rename = "h")]
    pub holders: Vec<String>,
}

impl LastView {
    /// Creates the record of a view.
    pub fn new(epoch: Epoch, holders: Vec<String>) -> Self {
        Self { epoch, holders }
    }
}

/// One server's copy of a star that awaits recovery.
struct Candidate<'a> {
    server: ServerId,
    claim: &'a Claim,
    is_intact: bool,
    /// The copy is intact, and its server was a holder in the last known view.
    is_current: bool,
}

impl Candidate<'_> {
    /// Returns the last write that is known to be committed. A mapped store has only committed writes.
    fn committed(&self) -> Seq {
        self.claim.log.map_or(self.claim.committed, |log| log.committed)
    }

    /// Returns whether this copy has all writes that `other` knows to be committed. The uncommitted end of a log may be of an order that
    /// was replaced, so its length alone proves nothing.
    fn contains(&self, other: &Self) -> bool {
        let logs = self.claim.log.zip(other.claim.log);
        let is_later_order = logs.is_some_and(|(own, other)| other.epoch > Epoch(0) && own.epoch >= other.epoch);
        let is_long_enough = self.claim.committed >= other.committed();
        self.committed() >= other.committed() || (is_long_enough && (self.is_current || is_later_order))
    }

    /// Returns whether this mapped store proves that the star resumed without some writes that `other` has.
    fn supersedes(&self, other: &Self) -> bool {
        self.claim.is_exact() && self.claim.epoch > other.claim.epoch && self.claim.base < other.committed()
    }
}

/// See [`ClusterState::surviving_copy`].
pub(super) fn surviving_copy(
    state: &ClusterState,
    view: &View,
    accepts_loss: bool,
    counts: impl Fn(ServerId) -> bool,
) -> Option<(ServerId, Claim)> {
    let last = state.recovering(view.star)?;
    let is_holder = |server: &ServerRecord| last.holders.contains(&server.name) && state.is_survivor(server);
    let mut copies = Vec::new();
    for server in state.present().filter(|server| counts(server.id)) {
        for claim in server.claims.iter().chain(&server.doubtful).filter(|claim| claim.may_be_of(view)) {
            // The mapped store of a missing journal lacks the evicted values, and the journal's disk may be mounted later.
            let lacks_journal = server.durable && claim.log.is_none() && !claim.is_exact();
            let is_intact = claim.whole && !lacks_journal;
            if is_intact || (accepts_loss && (claim.damaged || lacks_journal)) {
                let is_current = is_intact && is_holder(server);
                copies.push(Candidate { server: server.id, claim, is_intact, is_current });
            }
        }
    }
    if !accepts_loss && state.present().any(is_holder) && !copies.iter().any(|copy| copy.is_current) {
        return None;
    }
    // Seqs are reassigned when a star resumes, and a store from before a reboot may have any mix of old pages.
    let class = |copy: &Candidate<'_>| {
        let is_of_history = copy.is_current || copy.claim.epoch >= view.history();
        let is_superseded = copies.iter().any(|other| other.supersedes(copy));
        (is_of_history && !is_superseded, copy.claim.log.is_some() || copy.claim.is_exact())
    };
    let furthest = copies.iter().max_by_key(|copy| (class(copy), copy.committed()))?;
    let complete = copies.iter().filter(|copy| class(copy) == class(furthest) && copy.contains(furthest));
    let best = complete
        .max_by_key(|copy| (copy.is_current, copy.claim.log.map(LogEnd::rank), copy.is_intact, Reverse(copy.server)))?;
    Some((best.server, *best.claim))
}
