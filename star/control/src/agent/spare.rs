//! Decides whether a server is a spare: it is in no star only because the planner has none for it. A spare is ready.

use std::collections::BTreeSet;

use star_core::ids::ServerId;

use crate::view::{ClusterState, ServerRecord, View};

/// Returns whether server `me` is in no view, although nothing keeps it out of the stars.
///
/// A server without which a star can never have its replicas is no spare. It may be waiting for space.
pub(super) fn is_available(
    state: &ClusterState,
    me: ServerId,
    replicas: Option<usize>,
    alive: &BTreeSet<ServerId>,
) -> bool {
    let others = state.data_servers().filter(|other| !state.share_machine(other.id, me));
    let machines: BTreeSet<&str> = others.map(ServerRecord::machine_name).collect();
    let has_enough_others = replicas.is_some_and(|replicas| machines.len() >= replicas);
    let could_join = |view: &View| {
        (has_enough_others || view.members.iter().any(|id| state.share_machine(*id, me)))
            && !view.is_member(me)
            && !view.learners.contains(&me)
            && view.holders().any(|id| alive.contains(&id))
            && view.members.iter().all(|id| state.reach(*id, me))
    };
    state.server(me).is_some_and(|server| !server.lacks_journal()) && state.stars.iter().all(could_join)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_the_replicas_need_is_no_spare() {
        let record = |id: u16| ServerRecord { id: ServerId(id), name: format!("s{id}"), ..ServerRecord::default() };
        let state = ClusterState {
            servers: (0..3).map(record).collect(),
            stars: vec![View { members: vec![ServerId(0), ServerId(1)], ..View::default() }],
            ..ClusterState::new("test-1", 1)
        };
        let alive: BTreeSet<ServerId> = (0..3).map(ServerId).collect();
        let is_spare = |replicas: Option<usize>| is_available(&state, ServerId(2), replicas, &alive);
        assert_eq!([Some(2), Some(3), None].map(is_spare), [true, false, false]);
    }
}
