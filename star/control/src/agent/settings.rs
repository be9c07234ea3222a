//! Chooses the settings that an agent plans with, and limits its plans while those may be wrong.

use std::collections::BTreeSet;

use star_core::{ids::ServerId, time::Time};

use super::Agent;
use crate::{
    plan::{Placement, PlanConfig, next_min_copies, without_witnesses},
    plane::Revision,
    settings::ClusterSettings,
    view::ClusterState,
};

/// A deliberate mistake in the use of the cluster's settings. It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingsBug {
    /// The agent plans with the `replicas` of its own server.
    OwnReplicasUsed,
    /// The agent removes members by settings that it has read before the views.
    OutdatedReplicasUsed,
}

impl SettingsBug {
    /// All of them.
    pub const ALL: [Self; 2] = [Self::OwnReplicasUsed, Self::OutdatedReplicasUsed];
}

/// The origin of an agent's settings.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// Its own configuration, which the caller keeps equal on all servers.
    Own,
    /// The control plane, from which they have not been read yet.
    Unread,
    Cluster(ClusterSettings),
}

impl Agent {
    /// Makes the agent plan with the cluster's settings instead of its own. `None`: they have not been read yet.
    pub fn set_settings(&mut self, settings: Option<ClusterSettings>) {
        let source = settings.map_or(Source::Unread, Source::Cluster);
        if source != self.settings {
            self.settings = source;
            self.tending.plan_again();
        }
    }

    /// Plants a bug, so that a test can show that it is detected.
    pub fn plant_settings_bug(&mut self, bug: Option<SettingsBug>) {
        self.settings_bug = bug;
    }

    /// Returns the state with another minimum of copies, if settings that were read after `revision` call for that.
    pub(super) fn review_min_copies(&self, revision: Revision, state: &ClusterState) -> Option<ClusterState> {
        let Source::Cluster(settings) = &self.settings else { return None };
        next_min_copies(state, &settings.values).filter(|_| settings.read_after >= revision)
    }

    /// Returns the planner's inputs for the state at `revision`.
    pub(super) fn planner_inputs(
        &mut self,
        now: Time,
        (revision, state): (Revision, &ClusterState),
        alive: &BTreeSet<ServerId>,
    ) -> (PlanConfig, Placement) {
        let mut wanted = self.config.plan.clone();
        let bug = self.settings_bug.filter(|_| star_core::planted::IS_ENABLED);
        let (keeps_surplus, adds_no_members) = match &self.settings {
            Source::Own => (false, false),
            Source::Unread => (true, true),
            Source::Cluster(ClusterSettings { values, awaited, read_after }) => {
                if bug != Some(SettingsBug::OwnReplicasUsed) {
                    wanted.replicas = values.replicas;
                }
                self.absences.policy.replace_after = values.replace_after;
                // Another agent may have planned these views with a later value.
                let is_outdated = *read_after < revision && bug != Some(SettingsBug::OutdatedReplicasUsed);
                // A running server that has not reported either will in a moment, or plans with its own file.
                let mut running = alive.iter().filter_map(|id| state.server(*id));
                let awaits_running = running.any(|server| awaited.contains(server.machine_name()));
                let may_miss_founder = is_outdated && state.stars.iter().all(|view| !view.exists());
                (is_outdated || !awaited.is_empty(), awaits_running || may_miss_founder)
            }
        };
        let alive = &without_witnesses(state, alive);
        let placement = self.absences.update(now, self.config.lease.ttl, (state, wanted.replicas), alive);
        let adds_no_members = adds_no_members || placement.adds_no_members;
        self.measurements.size_bytes = placement.capacities.get(&self.me.id).copied().unwrap_or(0);
        let spaces = self.measurements.update(now, state, alive);
        (wanted, Placement { keeps_surplus, adds_no_members, spaces, ..placement })
    }
}
