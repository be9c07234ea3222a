//! Stops the whole cluster once one server has proved that the others continue from older data.
//!
//! That server writes its proof into the cluster document, as [`ClusterState::rollback`]. No agent accepts such a document, so no lease
//! counts. The proof ends when the control plane's data is replaced or recovered, or when a server starts with `--lose-objects`.

use std::sync::Arc;

use star_core::planted::is_planted;

use super::{Agent, AgentError, Bug, Call, Found, Purpose, check_rollback};
use crate::{
    plane::Revision,
    view::{ClusterState, Standing},
};

impl Agent {
    /// Publishes a proof if `found` is an older state of the cluster than `known`.
    ///
    /// `found` must have a higher revision, or come from a read that began after `known` was read.
    pub(super) fn report_older_state(&mut self, found: &Found, known: &ClusterState) -> Result<(), AgentError> {
        // A server of another cluster proves nothing about this one.
        let Some(state) = found.state.as_ref().ok().filter(|state| state.cluster == known.cluster) else {
            return Ok(());
        };
        let Err(why) = check_rollback(Some(state), known) else { return Ok(()) };
        let what = format!("the control plane lost its state: {why}; restore its latest data to resume service");
        self.report_rollback(found.revision, state, &what)
    }

    /// Publishes a proof, and returns it as the error. Does nothing if this server's data has no claim on other servers.
    pub(super) fn report_rollback(
        &mut self,
        revision: Revision,
        state: &ClusterState,
        what: &str,
    ) -> Result<(), AgentError> {
        let is_removed = state.server_named(&self.me.name).is_some_and(|me| me.standing == Standing::Removed);
        let is_alone = state.present().all(|server| server.name == self.me.name);
        let is_ignored = is_planted("rollback-ignored")
            || self.planted.has_bug(Bug::OldStateFollowed)
            || self.planted.has_bug(Bug::DocumentForgotten);
        if !self.me.journals || is_removed || is_alone || is_ignored {
            return Ok(());
        }
        if let Some(proof) = &state.rollback {
            return Err(AgentError::RolledBack(proof.clone()));
        }
        let name = self.me.machine_name();
        let proof = format!(
            "{what}. No server serves, because {name} has data that the cluster lacks. Stop all servers, and run `star server recover` on \
             one that did not start from an older copy: see docs/operate/recover.md. Or give up that data: restart {name} with \
             --lose-objects"
        );
        self.write_rollback(revision, state, Some(proof.clone()));
        Err(AgentError::RolledBack(proof))
    }

    /// Keeps a server from registering in a cluster that was rolled back. With `--lose-objects`, it removes the proof for its next attempt.
    pub(super) fn check_not_rolled_back(&mut self, revision: Revision, state: &ClusterState) -> Result<(), AgentError> {
        let Some(proof) = state.rollback.clone() else { return Ok(()) };
        if self.store.lose_objects {
            self.write_rollback(revision, state, None);
        }
        Err(AgentError::RolledBack(proof))
    }

    fn write_rollback(&mut self, expected: Revision, state: &ClusterState, rollback: Option<String>) {
        let after = Arc::new(ClusterState { rollback, ..state.clone() });
        let call = Call::Set { expected, after, unleased: Vec::new() };
        self.ask(Purpose::Rollback, call, Some(self.config.lease.useful()));
    }
}
