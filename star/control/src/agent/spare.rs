//! Decides whether a server is a spare: it is in no star only because the planner has none for it. A spare is ready.

use std::collections::BTreeSet;

use star_core::ids::ServerId;

use super::Agent;
use crate::view::{ClusterState, View};

/// Returns whether server `me` is in no view, although nothing keeps it out of the stars.
fn is_available(state: &ClusterState, me: ServerId, alive: &BTreeSet<ServerId>) -> bool {
    let could_join = |view: &View| {
        !view.is_member(me)
            && !view.learners.contains(&me)
            && view.holders().any(|id| alive.contains(&id))
            && view.members.iter().all(|id| state.reach(*id, me))
    };
    state.server(me).is_some_and(|server| !server.lacks_journal()) && state.stars.iter().all(could_join)
}

impl Agent {
    /// Records the outcome of a poll. `is_final`: the planner has changed nothing, and had all its inputs or time to get them.
    ///
    /// A spare stays one while the planner changes the views of other servers.
    pub(super) fn update_spare(&mut self, state: &ClusterState, alive: &BTreeSet<ServerId>, is_final: bool) {
        self.is_spare = (self.is_spare || is_final) && is_available(state, self.me.id, alive);
    }

    /// Returns whether the server is in no star because the planner has none for it.
    pub(crate) fn is_spare(&self) -> bool {
        self.is_spare
    }
}
