//! The zones (failure domains) of the servers, as the planner counts them.

use star_core::ids::ServerId;

use crate::view::{ClusterState, ServerRecord};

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
