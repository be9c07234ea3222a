//! Compares the stars' copies with the number that the cluster is to keep.

use star_control::{Standing, settings::Setting};
use star_core::{
    ClusterState, StarId,
    health::{Problem, ProblemKind},
    storage::SettingsStatus,
};

use super::storage::star_list;
use crate::format;

/// The numbers that the copies are compared with.
pub(super) struct Replicas<'a> {
    state: &'a ClusterState,
    /// The cluster's setting; 0 for all servers.
    configured: usize,
}

impl<'a> Replicas<'a> {
    /// Returns `None` while the servers may plan with different numbers.
    pub(super) fn of(state: &'a ClusterState, settings: &SettingsStatus) -> Option<Self> {
        let configured = *settings.values.get(Setting::Replicas.key()).filter(|_| settings.is_adopted)? as usize;
        Some(Self { state, configured })
    }

    /// Returns the problem of stars that lack a replica although a server could hold it, as between two copies.
    pub(super) fn missing(&self) -> Option<Problem> {
        let usable =
            self.state.data_servers().filter(|one| one.machine.is_empty() && self.state.is_active(one.id)).count();
        let wanted = if self.configured == 0 { usable } else { self.configured.min(usable) };
        let lacking = self.state.stars.iter().filter(|view| view.members.len() < wanted);
        let stars: Vec<StarId> = lacking.map(|view| view.star).collect();
        let verb = if stars.len() == 1 { "has" } else { "have" };
        let cause = format!("{} {verb} fewer than {wanted} replicas", star_list(&stars));
        let action = "wait for the copies, and if this lasts, check the servers' logs";
        (!stars.is_empty()).then(|| Problem::new(ProblemKind::FewReplicas, &[], cause, action))
    }

    /// Returns advice if the operator has left the cluster fewer servers than replicas.
    pub(super) fn few_servers(&self) -> Option<Problem> {
        let servers = self
            .state
            .data_servers()
            .filter(|one| one.machine.is_empty() && one.standing != Standing::Draining)
            .count();
        let cause = format!(
            "cluster.replicas is {}, but only {} can hold a copy",
            self.configured,
            format::counted(servers as u64, "server")
        );
        let action = "add a server, or lower it with `star server settings --replicas N`";
        (servers < self.configured).then(|| Problem::new(ProblemKind::FewServers, &[], cause, action))
    }
}
