//! Servers that start again from their journals.

use std::collections::{BTreeMap, BTreeSet};

use star_core::{
    ids::{ServerId, StarId},
    view::Replayed,
};

use super::{
    chronicled,
    compare::compared,
    lead_by_one_that_serves, leaderships, named,
    register::{bound_claims, of_this_cluster, remembering_last_holders, standing_of},
    take_out,
};
use crate::view::{Claim, ClusterState, ServerRecord, Standing, View};

/// The state in which a server has its places back that starts again from its journal, as the run `me`. Its journal must have
/// everything that the run before it had, which is the one that `state` knows. It says what it has of stars that do not name it any
/// more: those who do may have ended, too, and lack what it has.
///
/// A new epoch begins in every star that names the server: nothing that the run before said, or was told, counts in that. Where
/// another server serves the star, the one that is back serves only after it has joined again. So nobody rests on its journal
/// alone who need not. `alive`: servers that are certain to live; if one of them had just ended, and came back with an empty disk,
/// the star would be lost.
pub fn returned(
    state: &ClusterState,
    me: &ServerRecord,
    alive: &BTreeSet<ServerId>,
) -> Option<(ClusterState, ServerId)> {
    returned_with_logs(state, me, &BTreeMap::new(), alive, alive)
}

/// Compares the published logs, and then acts like [`returned`]. The server loses its place in each star whose log is damaged.
///
/// `running`: servers that were seen to renew their leases. `leased`: all servers with a lease.
pub fn returned_with_logs(
    state: &ClusterState,
    me: &ServerRecord,
    logs: &BTreeMap<StarId, Replayed>,
    running: &BTreeSet<ServerId>,
    leased: &BTreeSet<ServerId>,
) -> Option<(ClusterState, ServerId)> {
    let id = state.server_named(&me.name)?.id;
    let standing = standing_of(state, me);
    // A server whose logs were compared has not waited for others. A later full stop must not be judged without them.
    let has_waited = state.servers[usize::from(id.0)].returning.as_ref().is_some_and(|post| !post.is_compared);
    let mut next = if has_waited { compared(state, running, leased) } else { state.clone() };
    for (star, _) in logs.iter().filter(|(_, log)| log.is_damaged()) {
        if is_named(&next, id, *star) {
            take_out(&mut next, usize::from(star.0), &BTreeSet::from([id]));
        }
    }
    let is_taken_out = |claim: &Claim| !is_named(&next, id, claim.star);
    let doubtful = of_this_cluster(state, me).filter(is_taken_out).collect();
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
            let led = leaderships(&next);
            lead_by_one_that_serves(&mut next, star, &led);
        }
    }
    // However many steps this was, it is one change of each view.
    for (view, old) in next.stars.iter_mut().zip(&state.stars) {
        view.epoch = view.epoch.min(old.epoch.next());
    }
    let has_holder = |view: &View| view.holders().any(|one| one == id || running.contains(&one));
    Some((remembering_last_holders(state, chronicled(state, next), has_holder), id))
}

/// Whether a star has a place for a server.
pub(super) fn is_named(state: &ClusterState, id: ServerId, star: StarId) -> bool {
    state.stars.get(usize::from(star.0)).is_some_and(|view| named(view).any(|one| one == id))
}

/// Restores the fields of a server's record that a server of an older release has dropped.
pub fn said_again(state: &ClusterState, me: &ServerRecord) -> Option<ClusterState> {
    let is_dropped = |record: &ServerRecord| {
        (&record.machine, record.level, record.durable) != (&me.machine, me.level, me.durable)
            // Another process was started under this name, and did not register.
            || record.returning.is_some()
    };
    if state.server(me.id).is_some_and(is_dropped) {
        let mut next = state.clone();
        let record = &mut next.servers[usize::from(me.id.0)];
        (record.machine, record.level, record.durable) = (me.machine.clone(), me.level, me.durable);
        record.returning = None;
        return Some(next);
    }
    keeps_journal_again(state, me)
}

/// The same for the journal, once another server says it of itself. Where it leads, a new epoch begins: in the one before others may
/// have taken its stamps for acks.
fn keeps_journal_again(state: &ClusterState, me: &ServerRecord) -> Option<ClusterState> {
    let is_dropped = state.server(me.id).is_some_and(|record| !record.journals && record.standing == Standing::Active);
    if !me.journals || !is_dropped || !state.servers.iter().any(|other| other.journals) {
        return None;
    }
    let mut next = state.clone();
    next.servers[usize::from(me.id.0)].journals = true;
    next.stars.iter_mut().filter(|view| view.leader == me.id && view.is_member(me.id)).for_each(|view| {
        view.epoch = view.epoch.next();
    });
    Some(chronicled(state, next))
}

/// The state in which a server does not offer any more what it has of stars that living servers hold.
pub fn withdrawn(state: &ClusterState, me: ServerId, alive: &BTreeSet<ServerId>) -> Option<ClusterState> {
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
    use crate::{plan::registered, view::View};

    /// Servers a, b and c are the members of the only star; a leads it.
    fn three() -> ClusterState {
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
    fn after_a_full_stop_servers_have_their_places_back_in_new_epochs() {
        let mut state = three();
        state.servers[0].standing = Standing::Stopping;
        state.stars[0].leaving = vec![ServerId(0)];
        let (next, _) = returned(&state, &record("a", 2), &BTreeSet::new()).expect("it is known");
        assert_eq!(next.servers[0].standing, Standing::Active);
        let view = &next.stars[0];
        assert_eq!((view.epoch, view.members.len(), view.leader), (Epoch(6), 3, ServerId(0)));
        assert!(view.joining.is_empty() && view.leaving.is_empty(), "{view:?}");
    }

    #[test]
    fn journals_count_again_once_all_servers_keep_one() {
        let mut state = three();
        let journaling = |name, incarnation| ServerRecord { journals: true, ..record(name, incarnation) };
        let a = ServerRecord { id: ServerId(0), ..journaling("a", 1) };
        assert_eq!(said_again(&state, &a), None, "nobody has heard of journals");
        for name in ["b", "c"] {
            state = registered(&state, &journaling(name, 2), &BTreeSet::new()).0;
        }
        assert!(!state.relies_on_journals());
        let next = said_again(&state, &a).expect("others keep journals");
        assert!(next.relies_on_journals());
        assert_eq!(next.stars[0].epoch, state.stars[0].epoch.next());
        assert_eq!(said_again(&next, &a), None);
    }

    #[test]
    fn who_shares_a_machine_says_so_again() {
        let mut state = three();
        let b = ServerRecord { id: ServerId(1), machine: "a".into(), ..record("b", 1) };
        let next = said_again(&state, &b).expect("it was dropped");
        assert!(next.share_machine(ServerId(0), ServerId(1)) && !next.share_machine(ServerId(1), ServerId(2)));
        assert_eq!(said_again(&next, &b), None);
        state.servers[1].machine = "a".into();
        assert_eq!(next, state, "nothing else changes");
    }

    #[test]
    fn who_is_back_while_others_serve_joins_again_and_leads_nothing() {
        let (next, _) = returned(&three(), &record("a", 2), &BTreeSet::from([ServerId(1)])).expect("it is known");
        assert_eq!((&next.stars[0].joining, next.stars[0].leader), (&vec![ServerId(0)], ServerId(1)));
    }
}
