//! No star begins empty while a store with its objects may exist.

use std::collections::BTreeSet;

use star_core::{
    ids::{Epoch, Incarnation, Seq, ServerId, StarId},
    note::cluster_mark,
};

use super::{Left, PlanConfig, awaited, given_up, left, plan, record_offers, registered, removed};
use crate::view::{Claim, ClusterState, Offer, Past, ServerRecord, View};

fn ids(of: impl IntoIterator<Item = u16>) -> BTreeSet<ServerId> {
    of.into_iter().map(ServerId).collect()
}

fn wanted() -> PlanConfig {
    PlanConfig { stars: 1, initial_servers: 3, replicas: None, follow_alive: true }
}

/// Servers a, b and c, killed while they served star 0 in epoch 5; d, if there, was out of the views since epoch 2.
fn killed(servers: u16) -> ClusterState {
    let mut state = ClusterState::new("test-1", 1);
    for (id, name) in (0..servers).zip(["a", "b", "c", "d"]) {
        let (id, incarnation) = (ServerId(id), Incarnation(1));
        state.servers.push(ServerRecord { id, name: name.into(), incarnation, ..ServerRecord::default() });
    }
    let members = vec![ServerId(0), ServerId(1), ServerId(2)];
    state.stars[0] = View { epoch: Epoch(5), founded: Epoch(1), members, ..View::default() };
    state
}

/// What a store of the first life says that was written to up to the end: it has acked more than it has committed.
fn busy(state: &ClusterState, epoch: u64, committed: u64) -> Claim {
    Claim {
        cluster: cluster_mark(&state.cluster),
        life: Incarnation(1),
        founded: Epoch(1),
        epoch: Epoch(epoch),
        // Somebody may have been told of what was committed in the epoch before.
        base: Seq(committed + 1),
        ready: Seq(committed + 5),
        committed: Seq(committed),
        whole: true,
        ..Claim::default()
    }
}

fn comes_back(state: &ClusterState, name: &str, life: u64, claims: Vec<Claim>) -> ClusterState {
    let me = ServerRecord { name: name.into(), incarnation: Incarnation(life), claims, ..ServerRecord::default() };
    let next = registered(state, &me, &ids([])).0;
    next.check().expect("a sound state");
    next.check_follows(state).expect("the history goes on");
    next
}

#[test]
fn when_all_are_back_a_star_goes_on_with_the_store_that_has_committed_most() {
    let mut state = killed(3);
    for (back, (name, committed)) in (1..).zip([("a", 20), ("b", 22)]) {
        let claim = busy(&state, 5, committed);
        state = comes_back(&state, name, 2, vec![claim]);
        assert_eq!(
            plan(&state, &wanted(), &ids(0..back)).map(|next| next.stars[0].members.clone()),
            None,
            "c is missing"
        );
    }
    assert_eq!(awaited(&state, 0, &ids([0, 1])), ids([2]), "and named");
    // The third store is gone, so nothing is certain.
    state = comes_back(&state, "c", 2, Vec::new());
    assert_eq!(state.stars[0].last_holders, [ServerId(0), ServerId(1), ServerId(2)]);
    let next = plan(&state, &wanted(), &ids([0, 1, 2])).expect("a view");
    assert_eq!((next.stars[0].founded, next.stars[0].leader), (Epoch(1), ServerId(1)));
    assert_eq!(next.stars[0].resumed.map(|resumed| resumed.seq), Some(Seq(22)));
    // The server with that store has ended again.
    assert_eq!(plan(&state, &wanted(), &ids([0, 2])), None, "it is waited for");
    assert_eq!(awaited(&state, 0, &ids([0, 2])), ids([1]), "and named");
    // People give it up: the next best one.
    let next = removed(&state, ServerId(1), true).expect("it may be removed").expect("a change");
    let next = plan(&next, &wanted(), &ids([0, 2])).expect("a view");
    assert_eq!((next.stars[0].founded, next.stars[0].leader), (Epoch(1), ServerId(0)));
}

/// All but one are killed, and the last one as soon as it is the only member: before it has taken over that view.
#[test]
fn who_was_taken_out_last_may_have_committed_more_than_who_was_left() {
    let mut state = killed(3);
    let past = Past { epoch: Epoch(5), members: state.stars[0].members.clone() };
    state.stars[0] = View { epoch: Epoch(6), members: vec![ServerId(0)], past: vec![past], ..state.stars[0].clone() };
    let claim = |committed| busy(&killed(3), 5, committed);
    state = comes_back(&state, "a", 2, vec![claim(20)]);
    assert_eq!(plan(&state, &wanted(), &ids([0])), None, "clients may know what b or c has committed");
    assert_eq!(awaited(&state, 0, &ids([0])), ids([1, 2]), "they are named");
    state = comes_back(&state, "c", 2, vec![claim(20)]);
    assert_eq!(plan(&state, &wanted(), &ids([0, 2])), None);
    state = comes_back(&state, "b", 2, vec![claim(21)]);
    let next = plan(&state, &wanted(), &ids([0, 1, 2])).expect("a view");
    assert_eq!((next.stars[0].founded, next.stars[0].leader), (Epoch(1), ServerId(1)));
    assert_eq!(next.stars[0].resumed.map(|resumed| resumed.seq), Some(Seq(21)));
}

/// Servers a and b have taken c out, which was paused, and are killed before they have taken over. Then c goes on.
#[test]
fn a_living_server_says_what_it_has_of_a_star_that_lost_its_members() {
    let mut state = killed(3);
    state.servers.iter_mut().for_each(|server| server.lacks = Some(BTreeSet::new()));
    let past = Past { epoch: Epoch(5), members: state.stars[0].members.clone() };
    let members = vec![ServerId(0), ServerId(1)];
    state.stars[0] = View { epoch: Epoch(6), members, past: vec![past], ..state.stars[0].clone() };
    for name in ["a", "b"] {
        let claim = busy(&killed(3), 5, 20);
        state = comes_back(&state, name, 2, vec![claim]);
    }
    let all = ids([0, 1, 2]);
    assert_eq!(plan(&state, &wanted(), &all), None, "c has yet to say what it has");
    assert_eq!(awaited(&state, 0, &all), ids([2]));
    let offer = |epoch, claim| Offer { star: StarId(0), epoch, claim };
    let has_more = busy(&state, 5, 21);
    assert_eq!(
        record_offers(&state, ServerId(2), &[offer(Epoch(6), Some(has_more))]),
        None,
        "the view has changed since"
    );
    let epoch = state.stars[0].epoch;
    let told = record_offers(&state, ServerId(2), &[offer(epoch, Some(has_more))]).expect("it is waited for");
    assert_eq!(record_offers(&told, ServerId(2), &[offer(epoch, Some(has_more))]), None, "once is enough");
    let next = plan(&told, &wanted(), &all).expect("a view");
    assert_eq!((next.stars[0].leader, next.stars[0].resumed.map(|from| from.seq)), (ServerId(2), Some(Seq(21))));
    // If it has nothing, the others go on.
    let told = record_offers(&state, ServerId(2), &[offer(epoch, None)]).expect("it is waited for");
    assert_eq!(told.servers[2].lacks, Some(BTreeSet::from([StarId(0)])));
    let next = plan(&told, &wanted(), &all).expect("a view");
    assert_eq!(next.stars[0].resumed.map(|from| from.seq), Some(Seq(20)));
    assert_eq!(next.servers[2].lacks, Some(BTreeSet::new()), "it is in the view now");
}

/// The last holder had taken over, but applied less than others may have told of before.
#[test]
fn members_of_earlier_views_count_until_the_last_holders_have_applied_their_base() {
    let mut state = killed(3);
    let past = Past { epoch: Epoch(5), members: state.stars[0].members.clone() };
    state.stars[0] = View { epoch: Epoch(6), members: vec![ServerId(0)], past: vec![past], ..state.stars[0].clone() };
    let claim = Claim { base: Seq(22), ready: Seq(22), ..busy(&state, 6, 20) };
    state = comes_back(&state, "a", 2, vec![claim]);
    assert_eq!(awaited(&state, 0, &ids([0])), ids([1, 2]), "21 may be known from them");
}

#[test]
fn a_store_counts_although_its_server_was_killed_before_it_wrote_anything() {
    let mut state = killed(3);
    let claim = Claim { base: Seq(9), ready: Seq(20), ..busy(&state, 5, 20) };
    // Certain, so the star goes on at once; then the server is killed, again and again.
    for life in 2..6 {
        state = comes_back(&state, "a", life, vec![claim]);
        assert_eq!((state.stars[0].members.clone(), state.stars[0].founded), (vec![ServerId(0)], Epoch(1)));
        assert!(state.servers[0].claims.is_empty(), "its store may change from now on");
    }
    let other = Claim { committed: Seq(19), ..claim };
    state = comes_back(&state, "a", 6, vec![other]);
    assert!(state.servers[0].claims.is_empty(), "nobody knows who wrote that");
    assert!(matches!(left(&state, 0, &ids([0])), Left::Store(ServerId(0), _)), "but it is better than nothing");
}

#[test]
fn an_old_store_is_not_gone_on_with_unless_people_say_so() {
    let mut state = killed(4);
    let claim = busy(&state, 2, 7);
    state = comes_back(&state, "d", 2, vec![claim]);
    for name in ["a", "b", "c"] {
        state = comes_back(&state, name, 2, Vec::new());
    }
    let all = ids(0..4);
    assert_eq!(left(&state, 0, &all), Left::Older(ids([3])));
    assert_eq!(
        plan(&state, &wanted(), &all),
        None,
        "it would bring old values back, and an empty star would drop them"
    );
    let next = given_up(&state, None, &all).expect("a view");
    assert_eq!((next.stars[0].founded, next.stars[0].leader), (Epoch(1), ServerId(3)));
}

#[test]
fn damaged_objects_cost_no_others() {
    let mut state = killed(3);
    for (name, committed) in [("a", 20), ("b", 20), ("c", 20)] {
        let claim = Claim { whole: false, damaged: name != "b", ready: Seq(committed), ..busy(&state, 5, committed) };
        state = comes_back(&state, name, 2, vec![claim]);
    }
    let next = plan(&state, &wanted(), &ids([0, 1, 2])).expect("a view");
    assert_eq!((next.stars[0].founded, next.stars[0].leader), (Epoch(1), ServerId(0)), "b was being filled");
}

/// What the store of a machine says that was rebooted.
fn rebooted(state: &ClusterState, epoch: u64, committed: u64) -> Claim {
    Claim { life: Incarnation(0), whole: false, damaged: true, ..busy(state, epoch, committed) }
}

#[test]
fn after_a_reboot_of_all_machines_a_star_goes_on_with_the_store_that_has_committed_most() {
    let mut state = killed(3);
    for (name, committed) in [("a", 20), ("b", 22), ("c", 21)] {
        assert_eq!(state.stars[0].resumed, None, "{name} comes later");
        let claim = rebooted(&state, 5, committed);
        state = comes_back(&state, name, 2, vec![claim]);
    }
    let next = plan(&state, &wanted(), &ids([0, 1, 2])).expect("a view");
    assert_eq!((next.stars[0].founded, next.stars[0].leader), (Epoch(1), ServerId(1)));
    assert!(next.stars[0].may_lack_writes);
}

#[test]
fn a_store_of_one_moment_is_better_than_that_of_a_rebooted_machine() {
    let mut state = killed(3);
    for (name, claim) in [("a", rebooted(&state, 5, 30)), ("b", busy(&state, 5, 20)), ("c", rebooted(&state, 5, 31))] {
        state = comes_back(&state, name, 2, vec![claim]);
    }
    let next = plan(&state, &wanted(), &ids([0, 1, 2])).expect("a view");
    assert_eq!((next.stars[0].leader, next.stars[0].may_lack_writes), (ServerId(1), true));
}

#[test]
fn what_a_rebooted_machine_has_forgotten_proves_nothing_of_other_stores() {
    // On its disk b is still in epoch 4. If that were so, nothing would have been committed in epoch 5.
    let mut state = killed(3);
    let claim = rebooted(&state, 4, 10);
    state = comes_back(&state, "b", 2, vec![claim]);
    let claim = Claim { base: Seq(10), ..busy(&state, 5, 20) };
    state = comes_back(&state, "a", 2, vec![claim]);
    assert_eq!(state.stars[0].resumed, None);
    assert_eq!(awaited(&state, 0, &ids([0, 1])), ids([2]));
}

#[test]
fn objects_whose_note_is_lost_count_where_there_are_no_others() {
    let mut state = killed(3);
    let unknown = Claim { cluster: 0, founded: Epoch(0), ..rebooted(&state, 1, 9) };
    for (name, claims) in [("a", vec![]), ("b", vec![unknown]), ("c", vec![])] {
        state = comes_back(&state, name, 2, claims);
    }
    let next = plan(&state, &wanted(), &ids([0, 1, 2])).expect("a view");
    assert_eq!((next.stars[0].founded, next.stars[0].leader), (Epoch(1), ServerId(1)));
    assert_eq!(next.stars[0].resumed.map(|resumed| resumed.seq), Some(Seq(9)));
}

#[test]
fn a_star_begins_empty_only_where_nobody_has_a_store() {
    let mut state = killed(3);
    for (back, name) in (1..).zip(["a", "b", "c"]) {
        state = comes_back(&state, name, 2, Vec::new());
        assert_eq!(plan(&state, &wanted(), &ids(0..back)).is_some(), back == 3, "{name}");
    }
    let next = plan(&state, &wanted(), &ids([0, 1, 2])).expect("a view");
    assert!(next.stars[0].founded > Epoch(5));
    // Without the one that never comes back only where people say so.
    let state = comes_back(&killed(3), "a", 2, Vec::new());
    let next = given_up(&state, None, &ids([0])).expect("a view");
    assert_eq!((next.stars[0].members.clone(), next.stars[0].star), (vec![ServerId(0)], StarId(0)));
}

#[test]
fn a_server_that_was_only_paused_goes_on_with_what_it_has() {
    let mut state = killed(3);
    for (name, committed) in [("a", 20), ("b", 22)] {
        let claim = busy(&state, 5, committed);
        state = comes_back(&state, name, 2, vec![claim]);
    }
    let next = plan(&state, &wanted(), &ids([0, 1, 2])).expect("a view");
    assert_eq!(
        (next.stars[0].members.clone(), next.stars[0].learners.clone()),
        (vec![ServerId(2)], vec![ServerId(0), ServerId(1)])
    );
    assert_eq!((next.stars[0].last_holders.len(), next.stars[0].resumed), (0, None));
}
