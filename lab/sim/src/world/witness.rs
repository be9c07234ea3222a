//! Checks that the witness of the option `--witness` never gets a star, and never counts as a copy.

use star_control::ClusterState;
use star_core::ids::{Epoch, Incarnation, ServerId};

use super::{World, trace::view_line};
use crate::subject::Subject;

impl<S: Subject> World<S> {
    /// Checks the views that server `by` has just installed.
    pub(super) fn check_witness(&self, by: ServerId, before: &ClusterState) -> Result<(), String> {
        let Some(witness) = self.settings.witness() else { return Ok(()) };
        let after = self.plane.state();
        if let Some(view) = after.stars.iter().find(|view| view.is_member(witness) || view.learners.contains(&witness))
        {
            return Err(format!("a witness holds no shard: server {by} installed {}", view_line(view)));
        }
        // After a recovery, one server is enough to create a star.
        let is_created = |state: &ClusterState| state.stars.iter().any(|view| view.founded > Epoch(0));
        let creates_stars = !is_created(before) && is_created(after) && after.recovery.is_none();
        // The records begin with the first incarnation. A plan counts a server that has just registered another, even before its lease.
        let has_registered = |id: ServerId| after.server(id).is_some_and(|server| server.incarnation > Incarnation(1));
        let has_run = |id: ServerId| self.plane.has_had_lease(id) || has_registered(id);
        match (0..witness.0).map(ServerId).find(|id| creates_stars && !has_run(*id)) {
            Some(missing) => {
                Err(format!("a witness is no copy: server {by} created the shards before server {missing} ran"))
            }
            None => Ok(()),
        }
    }
}
