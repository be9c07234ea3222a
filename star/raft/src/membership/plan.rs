//! Chooses the next membership change. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use star_control::{ClusterState, ServerRecord, Standing};

use crate::{
    options::MEMBER_COUNTS,
    types::{Site, StoreId},
};

/// The feature level from which a server follows membership changes.
const LEVEL: u32 = 2;

/// A server that announces itself to the leader.
#[derive(Clone, Debug)]
pub(super) struct Running {
    pub(super) site: Site,
    pub(super) ttl: Duration,
    pub(super) is_caught_up: bool,
    /// It has only just appeared, so a change waits for it to catch up.
    pub(super) is_recent: bool,
}

/// What the Raft leader knows.
#[derive(Clone, Debug)]
pub(super) struct Facts {
    pub(super) leader: StoreId,
    /// Two sets during a change.
    pub(super) voter_sets: Vec<BTreeSet<StoreId>>,
    /// Voters and learners.
    pub(super) members: BTreeMap<StoreId, Site>,
    /// Includes the leader.
    pub(super) running: BTreeMap<StoreId, Running>,
    /// Whether the leader has led long enough for every running server to announce itself.
    pub(super) knows_who_runs: bool,
    pub(super) cluster: Option<ClusterState>,
    /// The longest lease that the plane grants. `None` until its log has an entry that older releases cannot read.
    pub(super) ttl_max: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// Raises the longest lease, and excludes older releases.
    Extend(Duration),
    /// Adds learners, or changes addresses.
    SetMembers(BTreeMap<StoreId, Site>),
    SetVoters(BTreeSet<StoreId>),
    RemoveLearners(BTreeSet<StoreId>),
    /// Lets another voter become the leader.
    StepDown,
}

pub(super) fn next_change(facts: &Facts) -> Option<Change> {
    let voters = facts.voter_sets.last()?;
    if facts.voter_sets.len() > 1 {
        return Some(Change::SetVoters(voters.clone()));
    }
    if facts.may_have_older_release(voters) {
        return None;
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

    /// An older release knows only the members in its configuration, and counts learners as voters.
    fn may_have_older_release(&self, voters: &BTreeSet<StoreId>) -> bool {
        let is_running = |name: &String| self.running.values().any(|server| server.site.name == *name);
        let is_unknown = |store: &StoreId| !is_running(&self.members[store].name) && self.standing(*store).is_none();
        let mut records = self.cluster.iter().flat_map(|cluster| &cluster.servers);
        (self.ttl_max.is_none() && voters.iter().any(is_unknown))
            || records.any(|one| one.standing != Standing::Removed && one.level < LEVEL)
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
                (is_down && count < voters.len(), in_zone, !voters.contains(store), is_down, *store != self.leader)
            };
            let next = candidates.iter().copied().filter(|store| !chosen.contains(store)).min_by_key(rank);
            chosen.extend(next);
        }
        chosen
    }
}

#[cfg(test)]
mod tests;
