//! Tests that stars wait for absent members, and that servers get stars in proportion to their sizes.

use super::{
    cases::{view_of, views, wanted},
    tests::cluster,
    *,
};
use crate::view::Standing;

fn ids(ids: impl IntoIterator<Item = u16>) -> BTreeSet<ServerId> {
    ids.into_iter().map(ServerId).collect()
}

fn expecting(absent: impl IntoIterator<Item = u16>) -> Placement {
    Placement { expected: Some(ids(absent)), ..Placement::default() }
}

fn sized(sizes: &[u64]) -> Placement {
    Placement { capacities: (0..).map(ServerId).zip(sizes.iter().copied()).collect(), ..Placement::default() }
}

/// Takes all steps of the planner and the servers. Returns the last state, and how many copies were begun.
fn settle(
    mut state: ClusterState,
    replicas: usize,
    alive: &BTreeSet<ServerId>,
    placement: &Placement,
) -> (ClusterState, usize) {
    let wanted = wanted(state.stars.len() as u16, Some(replicas));
    let learners = |state: &ClusterState| state.stars.iter().map(|view| view.learners.len()).sum::<usize>();
    let mut copies = 0;
    for _ in 0..5_000 {
        let lives = |view: &&View| view.holders().any(|id| alive.contains(&id));
        let ready: Vec<_> = state.stars.iter().filter(lives).map(|view| (view.star, view.epoch)).collect();
        let own = alive.iter().find_map(|id| advanced(&state, *id, &ready, alive));
        let Some(next) = own.or_else(|| plan_with(&state, &wanted, alive, placement)) else { return (state, copies) };
        next.check().expect("a sound state");
        next.check_follows(&state).expect("the next state follows from this one");
        copies += learners(&next).saturating_sub(learners(&state));
        state = next;
    }
    panic!("the plans never end: {state:?}");
}

#[test]
fn a_star_with_one_copy_waits_only_for_a_server_that_the_operator_has_named() {
    let state = ClusterState { stars: vec![view_of("0* 1")], ..cluster(4, 1) };
    let copies = |no_copy: u16| {
        let placement = Placement { no_copy: ids([no_copy]), ..expecting([1, 3]) };
        settle(state.clone(), 2, &ids([0, 2]), &placement).1
    };
    assert_eq!(copies(1), 0);
    assert_eq!(copies(3), 1);
}

/// Returns a cluster that was founded by its first three servers.
fn founded(servers: u16, stars: u16, replicas: usize) -> ClusterState {
    let founding = PlanConfig { initial_servers: 3, ..wanted(stars, Some(replicas)) };
    let first = plan(&cluster(3, stars), &founding, &ids(0..3)).expect("first views");
    ClusterState { servers: cluster(servers, stars).servers, ..first }
}

fn members(state: &ClusterState) -> Vec<BTreeSet<ServerId>> {
    state.stars.iter().map(|view| view.members.iter().copied().collect()).collect()
}

fn stars_of(state: &ClusterState, id: u16) -> usize {
    state.stars.iter().filter(|view| view.is_member(ServerId(id))).count()
}

#[test]
fn a_member_that_returns_in_time_gets_its_own_stars_back_and_nothing_else_moves() {
    let (before, _) = settle(founded(6, 16, 3), 3, &ids(0..6), &expecting([]));
    let (waiting, copies) = settle(before.clone(), 3, &ids(0..5), &expecting([5]));
    assert_eq!(copies, 0);
    let stars = expecting([5]).waiting_stars(&waiting, Some(3), &ids(0..5));
    assert_eq!(stars[&ServerId(5)].len(), stars_of(&before, 5));
    let (after, _) = settle(waiting, 3, &ids(0..6), &expecting([]));
    assert_eq!(members(&after), members(&before));
}

#[test]
fn a_member_is_replaced_when_its_time_has_passed_or_it_is_drained() {
    let (before, _) = settle(founded(6, 16, 3), 3, &ids(0..6), &expecting([]));
    let (waiting, _) = settle(before.clone(), 3, &ids(0..5), &expecting([5]));
    let drained = marked(&waiting, ServerId(5), Standing::Draining).expect("a change");
    for (state, placement) in [(waiting, expecting([])), (drained, expecting([5]))] {
        let (after, copies) = settle(state, 3, &ids(0..5), &placement);
        assert!(copies >= stars_of(&before, 5));
        assert!(after.stars.iter().all(|view| view.members.len() == 3));
    }
}

#[test]
fn a_star_with_one_copy_left_does_not_wait() {
    for (replicas, view, absent) in [(2, "0* 1", vec![1]), (3, "0* 1 2", vec![1, 2])] {
        let mut state = cluster(5, 1);
        state.stars[0] = view_of(view);
        let (after, _) = settle(state, replicas, &ids([0, 3, 4]), &expecting(absent));
        assert!(after.stars[0].members.len() >= 2, "{:?}", after.stars[0]);
    }
}

#[test]
fn every_view_of_four_servers_settles_with_two_copies_whoever_is_expected() {
    for view in views(4, 0) {
        for absent in [vec![3], vec![0], vec![1, 2]] {
            let alive: BTreeSet<ServerId> = ids((0..4).filter(|id| !absent.contains(id)));
            let mut state = cluster(4, 1);
            state.stars[0] = view.clone();
            let (after, _) = settle(state, 3, &alive, &expecting(absent));
            let is_lost = !view.holders().any(|id| alive.contains(&id));
            assert!(is_lost || after.stars[0].serving().count() >= 2, "{view:?} to {:?}", after.stars[0]);
        }
    }
}

#[test]
fn growing_from_three_to_six_servers_halves_the_stars_of_each() {
    let (after, _) = settle(founded(6, 64, 3), 3, &ids(0..6), &sized(&[1 << 40; 6]));
    assert!((0..6).all(|id| stars_of(&after, id) == 32));
}

#[test]
fn servers_of_unequal_sizes_fill_evenly() {
    for sizes in [[1, 1, 1, 2, 2, 2], [2, 2, 2, 1, 1, 1], [2, 1, 2, 1, 2, 1], [4, 5, 6, 7, 8, 9]] {
        let (after, _) = settle(founded(6, 64, 3), 3, &ids(0..6), &sized(&sizes.map(|size| size << 40)));
        let shares: Vec<f64> = (0..).zip(sizes).map(|(id, size)| stars_of(&after, id) as f64 / size as f64).collect();
        let [least, most] = [f64::min, f64::max].map(|pick| shares.iter().copied().reduce(pick).unwrap());
        assert!(most <= least * 1.2, "{sizes:?}: {shares:?}");
    }
}

#[test]
fn a_small_change_of_size_moves_nothing() {
    let (even, _) = settle(founded(5, 16, 3), 3, &ids(0..5), &sized(&[1_000; 5]));
    for larger in 0..5 {
        let mut sizes = [1_000; 5];
        sizes[larger] = 1_020;
        assert_eq!(settle(even.clone(), 3, &ids(0..5), &sized(&sizes)).1, 0);
    }
}

#[test]
fn zones_count_more_than_sizes() {
    let mut state = founded(6, 32, 3);
    for (id, server) in state.servers.iter_mut().enumerate() {
        server.zone = format!("zone-{}", id % 3);
    }
    let (after, _) = settle(state, 3, &ids(0..6), &sized(&[1, 8, 8, 3, 8, 8]));
    assert_eq!([0, 3, 1, 4].map(|id| stars_of(&after, id)), [8, 24, 16, 16]);
}

#[test]
fn an_absence_does_not_hold_up_the_drain_of_another_member() {
    let mut state = cluster(5, 1);
    state.stars[0] = view_of("0* 1 2");
    let alive = ids([0, 1, 3, 4]);
    let (waiting, _) = settle(state, 3, &alive, &expecting([2]));
    let drained = marked(&waiting, ServerId(0), Standing::Draining).expect("a change");
    assert_eq!(members(&settle(drained, 3, &alive, &expecting([2])).0), [ids([1, 3, 4])]);
}

#[test]
fn the_write_threads_of_a_new_server_share_its_stars_while_another_server_is_awaited() {
    let mut state = founded(5, 8, 4);
    state.servers[4].machine = state.servers[3].name.clone();
    // One thread registers first, and gets every star.
    let (state, _) = settle(state, 4, &ids([1, 2, 3]), &expecting([0]));
    assert_eq!(stars_of(&state, 3), 8);
    let (state, _) = settle(state, 4, &ids([1, 2, 3, 4]), &expecting([0]));
    assert_eq!((stars_of(&state, 3), stars_of(&state, 4)), (4, 4));
}
