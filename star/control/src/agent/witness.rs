//! Lets an agent register its server as a witness, and plants the bugs that treat a witness as an ordinary server.

use std::collections::BTreeSet;

use star_core::ids::ServerId;

use super::{Agent, AgentError};
use crate::{
    plan::{Placement, PlanConfig, check_witness, plan_with},
    view::ClusterState,
};

/// A deliberate mistake in the treatment of witnesses. It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WitnessBug {
    /// The planner takes a witness for an ordinary server.
    WitnessGivenStar,
    /// A witness counts among the servers that the first views wait for.
    WitnessCountedAsCopy,
}

impl WitnessBug {
    /// All of them.
    pub const ALL: [Self; 2] = [Self::WitnessGivenStar, Self::WitnessCountedAsCopy];
}

impl Agent {
    /// Plants a bug, so that a test can show that it is detected.
    pub fn plant_witness_bug(&mut self, bug: Option<WitnessBug>) {
        self.witness_bug = bug;
    }

    /// Refuses to register a witness where the rules forbid it. Otherwise discards its recovery reports, so no star resumes from it.
    pub(super) fn prepare_witness(&mut self, state: &ClusterState) -> Result<(), AgentError> {
        if self.me.is_witness() {
            check_witness(state, &self.me.name).map_err(|why| AgentError::Mismatch(why.to_string()))?;
            self.me.claims.clear();
            self.me.lacks = None;
        }
        Ok(())
    }

    /// Runs the planner.
    pub(super) fn plan(
        &self,
        state: &ClusterState,
        wanted: &PlanConfig,
        alive: &BTreeSet<ServerId>,
        placement: &Placement,
    ) -> Option<ClusterState> {
        match self.witness_bug.filter(|_| star_core::planted::IS_ENABLED) {
            None => plan_with(state, wanted, alive, placement),
            Some(WitnessBug::WitnessGivenStar) => {
                let mut unmarked = state.clone();
                unmarked.servers.iter_mut().for_each(|server| server.witness = false);
                plan_with(&unmarked, wanted, alive, placement)
            }
            Some(WitnessBug::WitnessCountedAsCopy) => {
                let witnesses = alive.iter().filter(|id| state.is_witness(**id)).count();
                let initial_servers = wanted.initial_servers.saturating_sub(witnesses);
                plan_with(state, &PlanConfig { initial_servers, ..wanted.clone() }, alive, placement)
            }
        }
    }
}
