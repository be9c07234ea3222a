//! The rules by which the embedded control plane changes its voters and learners. Pure: `star/raft` and the simulator apply them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{ClusterState, ServerRecord, Standing};

/// The possible numbers of voters.
pub const MEMBER_COUNTS: [usize; 3] = [1, 3, 5];

/// A member's Raft node id, which is drawn when its database is created.
pub type StoreId = u64;

/// The name and address of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    /// The server's name.
    pub name: String,
    /// `host:port`.
    pub addr: String,
}

/// A server that announces itself to the leader.
#[derive(Clone, Debug)]
pub struct Running {
    /// Its name and its present address.
    pub site: Site,
    /// The lease duration of its configuration.
    pub ttl: Duration,
    /// Whether it has nearly all of the leader's log.
    pub is_caught_up: bool,
    /// It has only just appeared, so a change waits for it to catch up.
    pub is_recent: bool,
}

impl Running {
    /// Returns a server that has been running for a while.
    pub fn new(site: Site, ttl: Duration, is_caught_up: bool) -> Self {
        Self { site, ttl, is_caught_up, is_recent: false }
    }
}

/// What the Raft leader knows.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The leader's own store.
    pub leader: StoreId,
    /// Two sets during a change.
    pub voter_sets: Vec<BTreeSet<StoreId>>,
    /// Voters and learners.
    pub members: BTreeMap<StoreId, Site>,
    /// Includes the leader.
    pub running: BTreeMap<StoreId, Running>,
    /// Whether the leader has led long enough for every running server to announce itself.
    pub knows_who_runs: bool,
    /// The cluster document, if there is one.
    pub cluster: Option<ClusterState>,
    /// The longest lease that the plane grants. `None` until its log has a [`Change::Extend`].
    pub ttl_max: Option<Duration>,
}

/// One step of the Raft leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Raises the longest lease. The first one also lets the leader renew leases in memory.
    Extend(Duration),
    /// Adds learners, or changes addresses.
    SetMembers(BTreeMap<StoreId, Site>),
    /// Replaces the voters, through a joint membership. Former voters become learners.
    SetVoters(BTreeSet<StoreId>),
    /// Stops replicating to these learners.
    RemoveLearners(BTreeSet<StoreId>),
    /// Lets another voter become the leader.
    StepDown,
}

/// Returns the log position up to which the leader may send membership entries to a member. `is_voter` says whether the entry makes
/// that member a voter, and `is_latest` whether the leader has no later membership entry.
///
/// No member gets such an entry before it is `synced` at the leader. The library counts the leader's copy in memory, so it may consider
/// the previous one committed too early. If the leader then lost both, two disjoint majorities could exist.
///
/// A learner gets the latest entry only when it is `committed`. A former voter would no longer campaign, yet refuse its vote to the
/// voters that still need it, because their logs are shorter. Earlier entries are committed, even if a new leader cannot tell yet.
pub fn last_sendable<P>(is_voter: bool, is_latest: bool, synced: P, committed: P) -> P {
    if is_latest && !is_voter { committed } else { synced }
}

/// Returns the commit index that a leader may announce, if any. The library's, `committed`, counts the leader's copy in memory.
///
/// If that is not `synced` yet, the last synced entry is on a majority of disks. That commits it only if it is of the leader's own term
/// (Figure 8 of the Raft paper).
pub fn announced_commit<P: PartialOrd>(committed: P, synced: P, is_synced_in_own_term: bool) -> Option<P> {
    if committed <= synced { Some(committed) } else { is_synced_in_own_term.then_some(synced) }
}

/// Returns the change to make now, if any.
pub fn next_change(facts: &Facts) -> Option<Change> {
    let voters = facts.voter_sets.last()?;
    if facts.voter_sets.len() > 1 {
        // A successor that has no vote in the new set goes back to the old one, for the same reason as below.
        let own = facts.voter_sets.iter().rfind(|set| set.contains(&facts.leader));
        return Some(Change::SetVoters(own.unwrap_or(voters).clone()));
    }
    let ttl = facts.running.values().map(|server| server.ttl).max()?;
    if facts.ttl_max < Some(ttl) {
        return Some(Change::Extend(ttl));
    }
    let differing = facts.running.iter().filter(|(store, server)| match facts.members.get(store) {
        Some(site) => *site != server.site,
        None => facts.admits(&server.site),
    });
    let sites: BTreeMap<_, _> = differing.map(|(store, server)| (*store, server.site.clone())).collect();
    if !sites.is_empty() {
        return Some(Change::SetMembers(sites));
    }
    if !facts.knows_who_runs {
        return None;
    }
    if let Some(mut chosen) = facts.choose_voters(voters).filter(|chosen| chosen != voters) {
        // A leader that took its own vote away could be left with the longest log, and unable to campaign. Its successor does that.
        chosen.insert(facts.leader);
        return Some(if chosen == *voters { Change::StepDown } else { Change::SetVoters(chosen) });
    }
    let is_gone = |store: &StoreId| facts.is_replaced(*store) || facts.standing(*store) == Some(Standing::Removed);
    let gone: BTreeSet<_> = facts.members.keys().copied().filter(|one| !voters.contains(one) && is_gone(one)).collect();
    (!gone.is_empty()).then_some(Change::RemoveLearners(gone))
}

impl Facts {
    fn record(&self, name: &str) -> Option<&ServerRecord> {
        self.cluster.as_ref()?.server_named(name)
    }

    fn standing(&self, store: StoreId) -> Option<Standing> {
        self.record(&self.members[&store].name).map(|record| record.standing)
    }

    /// Whether a server may become a learner. Registration has then checked that it belongs to the cluster, and owns its name.
    fn admits(&self, site: &Site) -> bool {
        let is_registered = |record: &ServerRecord| record.standing != Standing::Removed && record.addr == site.addr;
        !self.has_running_member(&site.name)
            && (self.cluster.is_none() || self.record(&site.name).is_some_and(is_registered))
    }

    fn has_running_member(&self, name: &str) -> bool {
        self.members.iter().any(|(store, site)| site.name == name && self.running.contains_key(store))
    }

    /// Whether the member's server runs with another store.
    fn is_replaced(&self, store: StoreId) -> bool {
        !self.running.contains_key(&store) && self.has_running_member(&self.members[&store].name)
    }

    fn may_vote(&self, store: StoreId) -> bool {
        !self.is_replaced(store) && !matches!(self.standing(store), Some(Standing::Draining | Standing::Removed))
    }

    fn zone(&self, store: StoreId) -> &str {
        self.record(&self.members[&store].name).map_or("", ServerRecord::zone_name)
    }

    fn is_ready(&self, store: StoreId) -> bool {
        self.running.get(&store).is_some_and(|server| server.is_caught_up)
    }

    /// Returns the largest set of voters of which a majority is running. A voter that is only down stays, unless the set shrinks.
    fn choose_voters(&self, voters: &BTreeSet<StoreId>) -> Option<BTreeSet<StoreId>> {
        let mut candidates: Vec<_> = self.members.keys().copied().filter(|store| self.may_vote(*store)).collect();
        let is_catching_up =
            |store: &StoreId| self.running.get(store).is_some_and(|it| it.is_recent && !it.is_caught_up);
        if candidates.iter().any(is_catching_up) {
            return None;
        }
        candidates.retain(|store| voters.contains(store) || self.is_ready(*store));
        let counts = MEMBER_COUNTS.into_iter().rev().filter(|count| *count <= candidates.len());
        let mut sets = counts.map(|count| self.spread(&candidates, voters, count));
        sets.find(|set| set == voters || set.iter().filter(|store| self.is_ready(**store)).count() > set.len() / 2)
    }

    /// Picks `count` candidates, each from a zone with the fewest picked so far. Within that, it changes as little as possible.
    fn spread(&self, candidates: &[StoreId], voters: &BTreeSet<StoreId>, count: usize) -> BTreeSet<StoreId> {
        let mut chosen = BTreeSet::new();
        for _ in 0..count {
            let rank = |store: &StoreId| {
                let in_zone = chosen.iter().filter(|other| self.zone(**other) == self.zone(*store)).count();
                let is_down = !self.is_ready(*store);
                // As the only voter, a witness would be a second server that must not fail.
                let is_lone_witness =
                    count == 1 && self.record(&self.members[store].name).is_some_and(ServerRecord::is_witness);
                (
                    is_down && count < voters.len(),
                    is_lone_witness,
                    in_zone,
                    !voters.contains(store),
                    is_down,
                    *store != self.leader,
                )
            };
            let next = candidates.iter().copied().filter(|store| !chosen.contains(store)).min_by_key(rank);
            chosen.extend(next);
        }
        chosen
    }
}

#[cfg(test)]
mod tests;
