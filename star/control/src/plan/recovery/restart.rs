//! Computes the cluster's new metadata when a server restarts from its journal (write-ahead log), including which memberships it keeps.
//! Also keeps that server's record up to date afterwards.

use std::collections::{BTreeMap, BTreeSet};

use star_core::{
    ids::{ServerId, StarId},
    view::Replayed,
};

use super::compare_logs::keep_longest_logs;
use crate::{
    plan::{
        chronicled, ensure_leader, named,
        register::{bound_claims, of_this_cluster, remembering_last_holders, standing_of},
        take_out,
    },
    view::{Claim, ClusterState, ServerRecord, View},
};

/// Registers `me`, the new incarnation of a server that restarts from its journal, and keeps its memberships. Returns the new state and
/// the server's id; `None` if the server is unknown.
///
/// The journal must contain everything that the previous incarnation had, which is the one recorded in `state`. The server reports its
/// copies of stars whose views no longer include it: the servers in those views may have stopped too, and may lack what it has.
///
/// A new epoch begins in every star whose view includes the server: nothing that the previous incarnation sent or received counts in
/// that epoch. If another server serves the star, the restarted server serves only after it has joined again. So a star depends on this
/// journal alone only when it has to.
///
/// `alive`: servers that are certain to be running. If one of them had just stopped, and restarted with an empty disk, the star would be
/// lost.
pub fn register_restarted(
    state: &ClusterState,
    me: &ServerRecord,
    alive: &BTreeSet<ServerId>,
) -> Option<(ClusterState, ServerId)> {
    register_restarted_with_logs(state, me, &BTreeMap::new(), alive, alive)
}

/// Compares the published logs, and then acts like [`register_restarted`]. The server is removed from each star whose log is damaged.
///
/// `running`: servers that were seen to renew their leases. `leased`: all servers with a lease.
pub fn register_restarted_with_logs(
    state: &ClusterState,
    me: &ServerRecord,
    logs: &BTreeMap<StarId, Replayed>,
    running: &BTreeSet<ServerId>,
    leased: &BTreeSet<ServerId>,
) -> Option<(ClusterState, ServerId)> {
    let id = state.server_named(&me.name)?.id;
    let standing = standing_of(state, me);
    // A server whose logs were already compared has not waited for the others. It must not evaluate a later full stop without them.
    let has_waited =
        state.servers[usize::from(id.0)].returning.as_ref().is_some_and(|published| !published.is_compared);
    let mut next = if has_waited { keep_longest_logs(state, running, leased) } else { state.clone() };
    for (star, _) in logs.iter().filter(|(_, log)| log.is_damaged()) {
        if is_in_view(&next, id, *star) {
            take_out(&mut next, usize::from(star.0), &BTreeSet::from([id]));
        }
    }
    let is_outside_view = |claim: &Claim| !is_in_view(&next, id, claim.star);
    let doubtful = of_this_cluster(state, me).filter(is_outside_view).collect();
    let held = std::mem::take(&mut next.servers[usize::from(id.0)].held);
    next.servers[usize::from(id.0)] = ServerRecord { id, standing, claims: Vec::new(), doubtful, held, ..me.clone() };
    bound_claims(&mut next);
    for star in 0..next.stars.len() {
        let view = &mut next.stars[star];
        if !named(view).any(|one| one == id) {
            continue;
        }
        view.epoch = view.epoch.next();
        view.leaving.retain(|one| *one != id);
        if view.holders().any(|one| one == id) && view.serving().any(|one| one != id && running.contains(&one)) {
            view.joining.push(id);
            view.joining.sort();
            ensure_leader(&mut next, star);
        }
    }
    rejoin_as_learners(state, &mut next);
    // All these steps together count as one change of each view.
    for (view, old) in next.stars.iter_mut().zip(&state.stars) {
        view.epoch = view.epoch.min(old.epoch.next());
    }
    let has_holder = |view: &View| view.holders().any(|one| one == id || running.contains(&one));
    Some((remembering_last_holders(state, chronicled(state, next), has_holder), id))
}

/// Makes learners of the holders that would have to join again in a view that lacks copies. A joining member drops its uncommitted writes
/// when it installs the view, and they may be the second copy of acknowledged writes. A learner keeps them until it has replaced them.
fn rejoin_as_learners(before: &ClusterState, next: &mut ClusterState) {
    for (star, old) in before.stars.iter().enumerate() {
        if !next.lacks_copies(&next.stars[star]) {
            continue;
        }
        let view = &mut next.stars[star];
        view.learners.extend(view.joining.extract_if(.., |id| old.holders().any(|holder| holder == *id)));
        view.learners.sort();
        view.members.retain(|id| !view.learners.contains(id));
    }
}

/// Returns whether a server is in a star's view, as a member or a learner.
pub(in crate::plan) fn is_in_view(state: &ClusterState, id: ServerId, star: StarId) -> bool {
    state.stars.get(usize::from(star.0)).is_some_and(|view| named(view).any(|one| one == id))
}

/// Withdraws the claims of server `me` to stars that have another live holder. Returns `None` if nothing changes.
pub fn withdraw_claims(state: &ClusterState, me: ServerId, alive: &BTreeSet<ServerId>) -> Option<ClusterState> {
    let mut next = state.clone();
    let record = next.servers.get_mut(usize::from(me.0))?;
    let is_held = |claim: &Claim| {
        let view = state.stars.get(usize::from(claim.star.0));
        view.is_some_and(|view| view.holders().any(|id| id != me && alive.contains(&id)))
    };
    record.claims.retain(|claim| !is_held(claim));
    record.doubtful.retain(|claim| !is_held(claim));
    (next != *state).then_some(next)
}

#[cfg(test)]
mod tests {
    use star_core::ids::{Epoch, Incarnation};

    use super::*;
    use crate::{
        plan::{registered, withdraw_published_logs},
        view::{Standing, View},
    };

    /// Servers a, b and c are the members of the only star; a leads it.
    fn three_members() -> ClusterState {
        let mut state = ClusterState::new("test-1", 1);
        for name in ["a", "b", "c"] {
            state = registered(&state, &record(name, 1), &BTreeSet::new()).0;
        }
        let members: Vec<ServerId> = (0..3).map(ServerId).collect();
        state.stars[0] = View { epoch: Epoch(5), founded: Epoch(1), members, ..View::default() };
        state
    }

    fn record(name: &str, incarnation: u64) -> ServerRecord {
        ServerRecord { name: name.into(), incarnation: Incarnation(incarnation), ..ServerRecord::default() }
    }

    #[test]
    fn after_a_full_stop_servers_keep_their_memberships_in_new_epochs() {
        let mut state = three_members();
        state.servers[0].standing = Standing::Stopping;
        state.stars[0].leaving = vec![ServerId(0)];
        let (next, _) = register_restarted(&state, &record("a", 2), &BTreeSet::new()).expect("a known server");
        assert_eq!(next.servers[0].standing, Standing::Active);
        let view = &next.stars[0];
        assert_eq!((view.epoch, view.members.len(), view.leader), (Epoch(6), 3, ServerId(0)));
        assert!(view.joining.is_empty() && view.leaving.is_empty(), "{view:?}");
    }

    #[test]
    fn a_running_server_withdraws_the_logs_that_another_start_has_published() {
        let mut state = three_members();
        state.servers[1].returning = Some(star_core::view::Returning::default());
        assert_eq!(withdraw_published_logs(&state, ServerId(0)), None);
        assert_eq!(withdraw_published_logs(&state, ServerId(1)), Some(three_members()));
    }

    #[test]
    fn the_second_holder_of_a_shard_at_its_minimum_restarts_as_a_learner() {
        let restart = |state: &ClusterState| {
            let alive = BTreeSet::from([ServerId(1)]);
            register_restarted(state, &record("a", 2), &alive).expect("a known server").0.stars.remove(0)
        };
        let mut state = ClusterState { min_copies: 2, ..three_members() };
        assert_eq!(restart(&state).joining, [ServerId(0)]);
        state.stars[0].members.pop();
        let view = restart(&state);
        assert_eq!((view.members, view.joining, view.learners), (vec![ServerId(1)], vec![], vec![ServerId(0)]));
    }

    #[test]
    fn a_server_that_restarts_while_others_serve_rejoins_and_does_not_lead() {
        let (next, _) = register_restarted(&three_members(), &record("a", 2), &BTreeSet::from([ServerId(1)]))
            .expect("a known server");
        assert_eq!((&next.stars[0].joining, next.stars[0].leader), (&vec![ServerId(0)], ServerId(1)));
    }
}
