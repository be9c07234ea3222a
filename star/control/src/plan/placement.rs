//! What the planner knows apart from the cluster's state: which absent servers are still expected, and how large each server is.

use std::collections::{BTreeMap, BTreeSet};

use star_core::ids::{ServerId, StarId};

use super::{
    Leaders, copies::needs_copy, fit::Spaces, join::takes_replicas, machines, named, places,
    reach::reaches_all_that_stay,
};
use crate::view::{ClusterState, Past, ServerRecord, Standing, View};

/// The planner's further input. The default replaces absent members at once, and treats all servers as equal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// The absent servers that may still return in time. `None` if nobody is ever waited for.
    pub expected: Option<BTreeSet<ServerId>>,
    /// The size of each server. Empty if all count as equal.
    pub capacities: BTreeMap<ServerId, u64>,
    /// Whether some sizes are not known yet. No star moves for balance then.
    pub lacks_capacities: bool,
    /// Whether the number of replicas may be too low. A member beyond that number then stays, and no star moves without need.
    pub(crate) keeps_surplus: bool,
    /// Whether new stars and learners are left to other servers' planners, which may have another number of replicas.
    pub(crate) adds_no_members: bool,
    /// The servers for which even a star with only one copy left waits, as the operator has chosen.
    pub no_copy: BTreeSet<ServerId>,
    /// Which shards share a leader.
    pub(crate) leaders: Leaders,
    /// The sizes of the stars, and the free space of the servers.
    pub(crate) spaces: Spaces,
}

impl Placement {
    /// Returns the servers that have most recently left a star, as many as it lacks.
    pub(super) fn former_members(&self, state: &ClusterState, view: &View, replicas: Option<usize>) -> Vec<ServerId> {
        if self.expected.is_none() {
            return Vec::new();
        }
        let mut counted: Vec<ServerId> =
            named(view).filter(|id| !view.leaving.contains(id) && state.is_active(*id)).collect();
        let present = counted.len();
        for id in view.members.iter().chain(view.past.iter().rev().flat_map(|past| &past.members)).copied() {
            let is_new = !is_draining(state, id)
                && !state.is_witness(id)
                && !counted.iter().any(|other| state.share_machine(*other, id));
            if is_new && machines(state, counted.iter().copied()) < replicas.unwrap_or(usize::MAX) {
                counted.push(id);
            }
        }
        counted.split_off(present)
    }

    /// Returns the absent servers for which a star waits instead of being copied. It waits for nobody if that would hold up the drain
    /// of a member, or its writes. With only one copy left, it waits only for those of `no_copy`.
    pub(super) fn awaited(
        &self,
        state: &ClusterState,
        view: &View,
        replicas: Option<usize>,
        alive: &BTreeSet<ServerId>,
    ) -> Vec<ServerId> {
        let Some(expected) = self.expected.as_ref().filter(|expected| !expected.is_empty()) else { return Vec::new() };
        let has_drain = view.members.iter().any(|id| is_draining(state, *id));
        if has_drain || needs_copy(state, view) {
            return Vec::new();
        }
        let has_more_copies =
            machines(state, view.serving().filter(|id| alive.contains(id) && !state.is_demoted(*id))) > 1;
        let can_join =
            |id: ServerId| alive.contains(&id) && takes_replicas(state, id) && reaches_all_that_stay(state, view, id);
        let mut former = self.former_members(state, view, replicas);
        former.retain(|id| expected.contains(id) && !can_join(*id) && (has_more_copies || self.no_copy.contains(id)));
        former
    }

    /// Returns the stars that wait for each absent server, although another one could replace it.
    pub fn waiting_stars(
        &self,
        state: &ClusterState,
        replicas: Option<usize>,
        alive: &BTreeSet<ServerId>,
    ) -> BTreeMap<ServerId, Vec<StarId>> {
        let mut waiting = BTreeMap::<ServerId, Vec<StarId>>::new();
        for view in &state.stars {
            let awaited = self.awaited(state, view, replicas, alive);
            let is_outside =
                |id: ServerId| !named(view).chain(awaited.iter().copied()).any(|other| state.share_machine(other, id));
            if !awaited.is_empty() && alive.iter().any(|id| takes_replicas(state, *id) && is_outside(*id)) {
                awaited.iter().for_each(|id| waiting.entry(*id).or_default().push(view.star));
            }
        }
        waiting
    }

    pub(super) fn loads(&self, state: &ClusterState) -> Loads<'_> {
        Loads { places: places(state), capacities: &self.capacities }
    }
}

pub(super) fn is_draining(state: &ClusterState, id: ServerId) -> bool {
    state.server(id).is_some_and(|server| server.standing == Standing::Draining)
}

/// Lets the later rules of a plan see the members that its earlier ones have removed. [`super::chronicled`] then rewrites the history.
pub(super) fn record_former_members(before: &ClusterState, next: &mut ClusterState) {
    for (view, old) in next.stars.iter_mut().zip(&before.stars).filter(|(view, old)| view.epoch != old.epoch) {
        view.past.push(Past { epoch: old.epoch, members: old.members.clone() });
    }
}

/// The number of each server's stars, relative to its size. The results are only for comparing with each other.
///
/// Stars are apportioned as by the method of Sainte-Laguë, which favours neither small nor large servers.
#[derive(Clone)]
pub(super) struct Loads<'p> {
    places: BTreeMap<ServerId, usize>,
    capacities: &'p BTreeMap<ServerId, u64>,
}

impl Loads<'_> {
    /// Returns a server's load after a change by so many quarters of a star.
    fn with_quarters(&self, id: ServerId, change: isize) -> u128 {
        let quarters = (4 * self.stars(id)).saturating_add_signed(change);
        ((quarters as u128) << 96) / u128::from(self.capacities.get(&id).copied().unwrap_or(1).max(1))
    }

    /// Counts the stars of a server.
    pub(super) fn stars(&self, id: ServerId) -> usize {
        self.places.get(&id).copied().unwrap_or(0)
    }

    /// Gives a server more or fewer stars.
    pub(super) fn change(&mut self, id: ServerId, stars: isize) {
        self.places.insert(id, self.stars(id).saturating_add_signed(stars));
    }

    /// Returns the loads after balancing, if any of `servers` could take any star from any other.
    pub(super) fn balanced(&self, servers: &[ServerId]) -> Self {
        let mut loads = self.clone();
        while let Some(giver) = servers.iter().copied().max_by_key(|id| loads.of_giver(*id))
            && let Some(taker) = servers.iter().copied().min_by_key(|id| loads.of_taker(*id))
            && loads.is_uneven(giver, taker)
        {
            loads.change(giver, -1);
            loads.change(taker, 1);
        }
        loads
    }

    /// Ranks servers for a further star: the lowest gets it.
    pub(super) fn of_taker(&self, id: ServerId) -> u128 {
        self.with_quarters(id, 2)
    }

    /// Ranks the members of a star that has one too many: the highest leaves.
    pub(super) fn of_giver(&self, id: ServerId) -> u128 {
        self.with_quarters(id, -2)
    }

    /// Returns whether moving a star is worthwhile. The margin keeps a small change of size from moving it back.
    pub(super) fn is_uneven(&self, giver: ServerId, taker: ServerId) -> bool {
        self.with_quarters(taker, 3) < self.with_quarters(giver, -3)
    }
}

// The zones (failure domains) of the servers, as the planner counts them.

/// The number of each server's zone, by server id.
pub(super) struct Zones(Vec<usize>);

impl Zones {
    pub(super) fn new(state: &ClusterState) -> Self {
        let names: Vec<&str> = state.servers.iter().map(ServerRecord::zone_name).collect();
        Self(names.iter().map(|name| names.iter().take_while(|other| *other != name).count()).collect())
    }

    /// Counts those of `servers` that are in the zone of server `id`.
    pub(super) fn count(&self, servers: &[ServerId], id: ServerId) -> usize {
        let zone = |id: ServerId| self.0.get(usize::from(id.0));
        servers.iter().filter(|other| zone(**other) == zone(id)).count()
    }

    /// Counts those of `servers` that are in the zone with the most of them.
    pub(super) fn largest_count(&self, servers: &[ServerId]) -> usize {
        servers.iter().map(|id| self.count(servers, *id)).max().unwrap_or(0)
    }

    /// Returns the members that `newcomer` can replace: those of the zones that have the most members once it has joined.
    pub(super) fn replaceable(&self, members: &[ServerId], newcomer: ServerId) -> Vec<ServerId> {
        let joined = [members, &[newcomer]].concat();
        let largest = self.largest_count(&joined);
        members.iter().copied().filter(|id| self.count(&joined, *id) == largest).collect()
    }
}
