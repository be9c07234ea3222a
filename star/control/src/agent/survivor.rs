//! Decides whether a starting server may bring data from before a disaster recovery into the cluster.

use star_core::note::cluster_mark;

use super::{Agent, AgentError, Bug};
use crate::{
    plan::predates_recovery,
    view::{ClusterState, View},
};

impl Agent {
    /// Refuses a server that has data from before the recovery and is no survivor. It may have the only copy of a star, or later writes
    /// than the survivors had, and would overwrite them as a learner.
    ///
    /// Returns whether the journal is from before the recovery and may be used. Such a journal may know more than `state` does.
    pub(super) fn check_survivor(&self, state: &ClusterState) -> Result<bool, AgentError> {
        let Some(recovery) = &state.recovery else { return Ok(false) };
        let recorded = self.recorded_state().filter(|recorded| predates_recovery(state, recorded));
        if state.is_survivor(&self.me) || self.planted.has_bug(Bug::LostServerAdmitted) {
            // The registration raises the epochs of the stars that have not resumed yet.
            let follows =
                |(view, known): (&View, &View)| view.epoch > known.epoch || state.recovering(view.star).is_some();
            return Ok(recorded.is_some_and(|recorded| state.stars.iter().zip(&recorded.stars).all(follows)));
        }
        let mark = cluster_mark(&state.cluster);
        let stored = self.me.claims.iter().filter(|claim| claim.cluster == mark && claim.log.is_none());
        let is_store_older = stored.map(|claim| claim.epoch).max().is_some_and(|epoch| epoch < recovery.epoch);
        if recorded.is_some() || (is_store_older && self.store.objects > 0 && !self.store.lose_objects) {
            let name = self.me.machine_name().to_owned();
            return Err(AgentError::NotRecovered { name, is_given_up: self.store.lose_objects });
        }
        Ok(false)
    }

    /// Returns the cluster state in the journal.
    pub(super) fn recorded_state(&self) -> Option<&ClusterState> {
        self.journal.as_ref()?.cluster.as_ref()
    }
}
