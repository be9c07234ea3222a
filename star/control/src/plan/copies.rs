//! Keeps the cluster's minimum number of copies current, and finds the shards that need a further copy for their writes.

use std::collections::BTreeSet;

use star_core::ids::ServerId;

use super::reach::reaches_all_that_stay;
use crate::{
    settings::Values,
    view::{ClusterState, ServerRecord, Standing, View},
};

/// Returns the state with the minimum that the settings call for; `None` if it has that already.
///
/// An automatic minimum rises only when every shard has reached it. So adding servers or replicas stops no write.
pub(crate) fn next_min_copies(state: &ClusterState, values: &Values) -> Option<ClusterState> {
    let min_copies = state.wanted_min_copies(values.replicas, values.min_copies);
    let present = state.min_copies.max(1);
    let is_growing = || state.stars.iter().any(|view| (1..min_copies).contains(&state.machines(view.holders())));
    let is_early = values.min_copies == 0 && min_copies > present && is_growing();
    (min_copies != present && !is_early).then(|| ClusterState { min_copies, ..state.clone() })
}

/// Returns whether a shard is below the minimum, or will be once its stopping holders have left.
pub(super) fn needs_copy(state: &ClusterState, view: &View) -> bool {
    let stays = |id: &ServerId| state.server(*id).is_some_and(|server| server.standing != Standing::Stopping);
    state.min_copies > 1 && !view.members.is_empty() && state.machines(view.holders().filter(stays)) < state.min_copies
}

/// Returns whether a shard's writes depend on the stopping server `me`, and running servers can replace it.
pub(crate) fn awaits_replacement(state: &ClusterState, me: ServerId, alive: &BTreeSet<ServerId>) -> bool {
    let is_other = |id: &ServerId| alive.contains(id) && !state.share_machine(*id, me);
    state.stars.iter().filter(|view| view.serves(me) && !state.lacks_copies(view)).any(|view| {
        let stays = |id: &ServerId| state.server(*id).is_some_and(|server| server.standing != Standing::Stopping);
        let holders = || view.serving().filter(is_other).filter(stays);
        // A demoted server counts, because it is readmitted.
        let can_join = |server: &&ServerRecord| {
            server.standing.is_active()
                && !state.is_ailing(server.id)
                && !server.lacks_journal()
                && reaches_all_that_stay(state, view, server.id)
        };
        let candidates = state.servers.iter().filter(can_join).map(|server| server.id).filter(is_other);
        (1..state.min_copies).contains(&state.machines(holders()))
            && state.machines(holders().chain(candidates)) >= state.min_copies
    })
}

#[cfg(test)]
mod tests {
    use star_core::{
        ids::{Epoch, Incarnation},
        view::{Impairment, Symptom},
    };

    use super::*;
    use crate::plan::{Placement, PlanConfig, next_demotion, plan_with, registered};

    fn ids(ids: &[u16]) -> impl Iterator<Item = ServerId> {
        ids.iter().copied().map(ServerId)
    }

    /// Returns a cluster with a minimum of two, and one shard with these members.
    fn cluster(servers: u16, members: &[u16]) -> ClusterState {
        let mut state = ClusterState { min_copies: 2, ..ClusterState::new("test-1", 1) };
        for id in 0..servers {
            let record = ServerRecord { name: id.to_string(), incarnation: Incarnation(1), ..ServerRecord::default() };
            state = registered(&state, &record, &BTreeSet::new()).0;
        }
        state.stars[0] =
            View { epoch: Epoch(5), founded: Epoch(1), members: ids(members).collect(), ..View::default() };
        state
    }

    fn next_view(state: &ClusterState, alive: &[u16], placement: &Placement) -> View {
        let wanted = PlanConfig { stars: 1, initial_servers: 1, replicas: Some(3), follow_alive: true };
        plan_with(state, &wanted, &ids(alive).collect(), placement).unwrap_or_else(|| state.clone()).stars.remove(0)
    }

    #[test]
    fn the_minimum_is_two_for_three_data_machines_and_three_replicas() {
        let minimum = |state: &ClusterState, replicas, min_copies| {
            let values = Values { replicas, min_copies, ..Values::default() };
            next_min_copies(state, &values).map_or(state.min_copies, |next| next.min_copies)
        };
        let three = cluster(3, &[0]);
        assert_eq!([None, Some(1), Some(2), Some(3)].map(|replicas| minimum(&three, replicas, 0)), [2, 1, 1, 2]);
        assert_eq!([(None, 1), (None, 3), (Some(2), 3)].map(|(all, set)| minimum(&three, all, set)), [1, 3, 2]);
        let changes: [fn(&mut ServerRecord); 3] = [
            |server| server.witness = true,
            |server| server.machine = "1".into(),
            |server| server.standing = Standing::Removed,
        ];
        for change in changes {
            let mut two = three.clone();
            change(&mut two.servers[2]);
            assert_eq!(minimum(&two, None, 0), 1);
        }
        let grows = |members| ClusterState { min_copies: 1, ..cluster(3, members) };
        assert_eq!([&[0][..], &[0, 1], &[]].map(|members| minimum(&grows(members), None, 0)), [1, 2, 2]);
        assert_eq!(minimum(&grows(&[0]), None, 2), 2, "the operator's value applies at once");
    }

    #[test]
    fn leaving_members_are_copies_but_joining_ones_and_further_write_threads_are_not() {
        let mut state = cluster(4, &[0, 1]);
        let view = state.stars[0].clone();
        assert!(!state.lacks_copies(&View { leaving: vec![ServerId(1)], ..view.clone() }));
        assert!(state.lacks_copies(&View { joining: vec![ServerId(1)], ..view.clone() }));
        state.servers[1].machine = "0".into();
        assert!(state.lacks_copies(&view));
    }

    #[test]
    fn a_stopping_holder_stays_until_a_spare_has_its_copy() {
        let mut state = cluster(4, &[0, 1]);
        state.servers[1].standing = Standing::Stopping;
        let absent: BTreeSet<ServerId> = ids(&[1, 2]).collect();
        let placement = Placement { expected: Some(absent.clone()), no_copy: absent, ..Placement::default() };
        let view = next_view(&state, &[0, 1, 3], &placement);
        assert_eq!((view.leaving, view.learners), (vec![], vec![ServerId(3)]));
        assert!(awaits_replacement(&state, ServerId(1), &ids(&[0, 1, 3]).collect()));
        assert!(!awaits_replacement(&state, ServerId(1), &ids(&[0, 1]).collect()), "no server can replace it");
        state.stars[0].members.push(ServerId(3));
        assert!(!awaits_replacement(&state, ServerId(1), &ids(&[0, 1, 3]).collect()));
        assert_eq!(next_view(&state, &[0, 1, 3], &placement).leaving, [ServerId(1)]);
    }

    #[test]
    fn a_draining_member_stays_while_the_minimum_needs_it() {
        let mut state = cluster(3, &[0, 1]);
        state.servers[1].standing = Standing::Draining;
        assert_eq!(next_view(&state, &[0, 1], &Placement::default()).leaving, []);
    }

    #[test]
    fn a_demoted_server_is_readmitted_while_a_shard_lacks_copies() {
        let mut state = cluster(5, &[0, 1]);
        state.servers[2].demoted = true;
        for reporter in [0, 3] {
            state.servers[reporter].report(Impairment::Peer(ServerId(2), Symptom::Slow));
        }
        let alive = ids(&[0, 1, 2, 3, 4]).collect();
        assert_eq!(next_demotion(&state, Some(3), &alive, None), None);
        state.stars[0].members.pop();
        assert!(next_demotion(&state, Some(3), &alive, None).is_some_and(|next| !next.is_demoted(ServerId(2))));
    }
}
