//! Simulates servers that have space for only some of the stars, and checks each move that a plan begins or ends.

use std::collections::BTreeMap;

use star_control::{ClusterState, ServerRecord, View};
use star_core::{
    ids::ServerId,
    space::{Amount, CopyRole, Space, StarCopy},
    view::Standing,
};

use super::{Settings, World, trace::view_line};
use crate::{random::Random, subject::Subject};

const STAR_BYTES: u64 = 1000;

/// The most stars that a server may receive at once by moves.
const INCOMING_MAX: usize = 2;

fn names(view: &View, id: ServerId) -> bool {
    view.is_member(id) || view.learners.contains(&id)
}

impl Settings {
    /// Turns a world with moves into one with several stars, whose last server has space for few of them.
    #[must_use]
    pub fn with_parallel_moves(mut self, random: &mut Random) -> Self {
        self.stars = random.between(4, 6) as u16;
        self.servers = self.replicas.map_or(self.servers, |replicas| replicas as u16 + 2);
        self.stars_of_last_server = Some(random.between(1, 3));
        // No server answers for all stars, so requests have one key.
        self.workload.weights[4..].fill(0);
        self
    }
}

impl<S: Subject> World<S> {
    /// Returns for how many stars a server has space until the faults end; `None` for any number.
    fn stars_max(&self, id: ServerId) -> Option<u64> {
        self.settings.stars_of_last_server.filter(|_| id.0 + 1 == self.settings.servers)
    }

    /// Returns the servers' measurements. They count only complete copies, as if they were from before each learner began.
    pub(super) fn spaces(&self) -> Option<BTreeMap<String, Space>> {
        self.settings.stars_of_last_server.filter(|_| !self.healing)?;
        let state = self.plane.state();
        let measure = |server: &ServerRecord| {
            let size = Amount { bytes: STAR_BYTES, resident_bytes: 0, keys: 1 };
            let held = state.stars.iter().filter(|view| view.holders().any(|id| id == server.id));
            let copies: Vec<_> =
                held.map(|view| StarCopy { star: view.star, role: CopyRole::Complete, size }).collect();
            let mut free = Amount::UNLIMITED;
            if let Some(stars) = self.stars_max(server.id) {
                free.bytes =
                    (stars * STAR_BYTES + STAR_BYTES * 9 / 10).saturating_sub(copies.len() as u64 * STAR_BYTES);
            }
            (server.name.clone(), Space { incarnation: server.incarnation, free, copies, ..Space::default() })
        };
        Some(state.servers.iter().map(measure).collect())
    }

    /// Checks the latest change of the views.
    pub(super) fn check_moves(&self, by: ServerId, before: &ClusterState) -> Result<(), String> {
        let Some(replicas) = self.settings.replicas.filter(|_| self.settings.stars_of_last_server.is_some()) else {
            return Ok(());
        };
        let after = self.plane.state();
        let is_healthy =
            |server: &ServerRecord| server.standing.is_active() && !server.is_witness() && !server.is_impaired();
        for (old, new) in before.stars.iter().zip(&after.stars) {
            let fail = |property: &str| Err(format!("{property}: server {by} installed {}", view_line(new)));
            let has_no_fault = old.members.iter().filter_map(|id| after.server(*id)).all(is_healthy);
            let is_same_star = new.members == old.members && new.history() == old.history();
            // After a full stop, a member with a shorter log joins again. That is no move.
            let is_recovery = new.joining.iter().any(|id| !old.joining.contains(id));
            let loses_copy = is_same_star && !is_recovery && new.serving().count() < old.serving().count();
            if has_no_fault && loses_copy && new.serving().count() < replicas {
                return fail("no move lowers the number of copies");
            }
            for id in new.learners.iter().copied().filter(|id| is_same_star && !names(old, *id)) {
                let stars = after.stars.iter().filter(|view| names(view, id)).count() as u64;
                // Only a running holder reports the size of a star.
                let are_sizes_known = after.stars.iter().all(|view| view.holders().any(|holder| new.serves(holder)));
                if !self.healing && are_sizes_known && self.stars_max(id).is_some_and(|most| stars > most) {
                    return fail("a move fits");
                }
                // A copy that replaces a stopping member restores a replica, and so never waits.
                let remains = |id: &ServerId| after.server(*id).is_some_and(|one| one.standing != Standing::Stopping);
                let is_move =
                    |view: &&View| view.learners.contains(&id) && view.serving().filter(remains).count() >= replicas;
                if is_move(&new) && after.stars.iter().filter(is_move).count() > INCOMING_MAX {
                    return fail("a server receives few shards at once");
                }
            }
        }
        Ok(())
    }
}
