//! Tests that stars move in parallel, without needless copies, and only to servers on which they fit.

use star_core::{
    ids::Epoch,
    space::{Amount, CopyRole, Space, StarCopy},
};

use super::{
    cases::{view_of, wanted},
    tests::cluster,
    *,
};
use crate::view::Standing;

const STAR_BYTES: u64 = 1000;

fn ids(count: u16) -> BTreeSet<ServerId> {
    (0..count).map(ServerId).collect()
}

/// Returns a cluster of `servers`, whose first `founders` have all stars.
fn founded(founders: u16, servers: u16, stars: u16, replicas: usize) -> ClusterState {
    let founding = PlanConfig { initial_servers: 1, ..wanted(stars, Some(replicas)) };
    let first = plan(&cluster(founders, stars), &founding, &ids(founders)).expect("first views");
    ClusterState { servers: cluster(servers, stars).servers, ..first }
}

fn drained(state: &ClusterState, id: u16) -> ClusterState {
    marked(state, ServerId(id), Standing::Draining).expect("a change")
}

fn stars_of(state: &ClusterState, id: u16) -> usize {
    state.stars.iter().filter(|view| view.is_member(ServerId(id))).count()
}

fn bytes(bytes: u64) -> Amount {
    Amount { bytes, ..Amount::default() }
}

/// Returns what the servers measure now, if they have this much free space.
fn measured(state: &ClusterState, free_bytes: &[u64]) -> BTreeMap<String, Space> {
    let space = |(server, free_bytes): (&ServerRecord, &u64)| {
        let size = Amount { keys: 1, ..bytes(STAR_BYTES) };
        let held = state.stars.iter().filter(|view| view.holders().any(|id| id == server.id));
        let copies = held.map(|view| StarCopy { star: view.star, role: CopyRole::Complete, size }).collect();
        let free = Amount { bytes: *free_bytes, ..Amount::UNLIMITED };
        let space = Space {
            incarnation: server.incarnation,
            free,
            headroom: bytes(100),
            is_disk: true,
            copies,
            ..Space::default()
        };
        (server.name.clone(), space)
    };
    state.servers.iter().zip(free_bytes).map(space).collect()
}

fn limited(state: &ClusterState, spaces: &BTreeMap<String, Space>) -> Placement {
    Placement { spaces: Spaces::new(state, &ids(state.servers.len() as u16), spaces), ..Placement::default() }
}

/// The end of all moves.
struct Outcome {
    state: ClusterState,
    copies: usize,
    /// The time until then, in average copies.
    time: f64,
}

/// Runs the planner and the servers. A server's copies share its rate, and `seed` varies their sizes by a fifth.
fn run(mut state: ClusterState, replicas: usize, placement: &Placement, mut seed: u64) -> Outcome {
    const WORK: u64 = 20;
    let alive = ids(state.servers.len() as u16);
    let wanted = wanted(state.stars.len() as u16, Some(replicas));
    let fewest = state.stars.iter().map(|view| view.serving().count()).min().unwrap_or(0).min(replicas);
    let mut work = BTreeMap::<(StarId, ServerId), u64>::new();
    let mut copies = 0;
    let mut has_changed = true;
    for tick in 0..20_000_u32 {
        for plans in (0..).take_while(|_| has_changed) {
            let Some(next) = plan_with(&state, &wanted, &alive, placement) else { break };
            assert!(plans < 200, "the plans never end: {state:?}");
            next.check_follows(&state).expect("the next state follows from this one");
            state = next;
        }
        has_changed = false;
        assert!(state.stars.iter().all(|view| view.serving().count() >= fewest), "a move took a copy: {state:?}");
        if state.stars.iter().all(View::is_settled) {
            return Outcome { state, copies, time: f64::from(tick) / WORK as f64 };
        }
        for id in alive.iter().copied() {
            if let Some(view) = state.stars.iter().find(|view| view.learners.contains(&id)) {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                *work.entry((view.star, id)).or_insert(WORK - 4 + (seed >> 33) % 9) -= 1;
            }
            let has_step = |view: &View| view.joining.contains(&id) || view.leaving.contains(&id);
            let is_ready = |view: &&View| has_step(view) || work.get(&(view.star, id)) == Some(&0);
            let ready: Vec<_> = state.stars.iter().filter(is_ready).map(|view| (view.star, view.epoch)).collect();
            if ready.is_empty() {
                continue;
            }
            copies += work.extract_if(.., |_, left| *left == 0).count();
            if let Some(next) = advanced(&state, id, &ready, &alive) {
                state = next;
                has_changed = true;
            }
        }
    }
    panic!("the moves never end: {state:?}");
}

#[test]
fn five_new_servers_copy_at_once_and_no_star_moves_needlessly() {
    for (stars, seeds) in [(8, 20), (16, 10), (64, 1)] {
        for seed in 0..seeds {
            let Outcome { state, copies, time } = run(founded(3, 8, stars, 3), 3, &Placement::default(), seed);
            let share = usize::from(stars) * 3 / 8;
            assert!((0..8).all(|id| stars_of(&state, id) == share), "{stars} stars, seed {seed}");
            assert_eq!(copies, 5 * share, "{stars} stars, seed {seed}");
            assert!(time < copies as f64 / 3.0, "{stars} stars, seed {seed}: {time} for {copies} copies");
        }
    }
}

#[test]
fn the_empty_stars_of_a_new_cluster_move_all_at_once() {
    let state = founded(2, 2, 64, 1);
    let mut spaces = measured(&state, &[1 << 30; 2]);
    spaces.values_mut().flat_map(|space| &mut space.copies).for_each(|copy| copy.size = Amount::default());
    let capacities = BTreeMap::from([(ServerId(0), 1000), (ServerId(1), 1)]);
    let placement = Placement { capacities, ..limited(&state, &spaces) };
    let mut begun = state.clone();
    for _ in 0..2 {
        begun = plan_with(&begun, &wanted(64, Some(1)), &ids(2), &placement).expect("a plan");
    }
    assert_eq!(begun.stars.iter().filter(|view| view.learners == [ServerId(0)]).count(), 32);
    let Outcome { state, copies, .. } = run(begun, 1, &placement, 0);
    assert_eq!([stars_of(&state, 0), copies], [64, 32]);
}

#[test]
fn moves_end_with_any_zones_sizes_and_write_threads() {
    for seed in 0..60_u64 {
        let servers = 4 + (seed % 6) as u16;
        let replicas = 1 + (seed / 6 % 3) as usize;
        let mut state = founded(3, servers, 5 + (seed % 11) as u16, replicas);
        for (id, server) in (0..).zip(&mut state.servers) {
            server.zone = format!("zone-{}", (id * seed / 7) % (1 + seed % 4));
            if seed % 5 == 0 && id > 3 {
                server.machine = "s3".to_owned();
            }
        }
        let size = |id: u16| (ServerId(id), 1 + (u64::from(id) * seed) % (1 + seed % 7));
        let placement = Placement { capacities: (0..servers).map(size).collect(), ..Placement::default() };
        let Outcome { state, copies, .. } = run(state, replicas, &placement, seed);
        assert!(copies <= state.stars.len() * replicas, "seed {seed}: {copies} copies");
        let end = run(drained(&state, 0), replicas, &placement, seed).state;
        assert!(stars_of(&end, 0) == 0 && end.stars.iter().all(|view| view.members.len() == replicas), "seed {seed}");
    }
}

#[test]
fn a_drain_uses_all_receivers_within_the_bounds() {
    let learners = |replicas: usize, servers: u16| {
        let state = drained(&founded(servers, servers, 64, replicas), 0);
        let next = plan(&state, &wanted(64, Some(replicas)), &ids(servers)).expect("a plan");
        next.stars.iter().map(|view| view.learners.len()).sum::<usize>()
    };
    assert_eq!(learners(1, 2), moves::INCOMING_MAX);
    assert_eq!(learners(1, 8), moves::OUTGOING_MAX);
    assert!((7..=3 * moves::OUTGOING_MAX).contains(&learners(3, 8)));
}

#[test]
fn a_drain_moves_only_the_stars_that_fit_together_and_the_forecast_names_the_rest() {
    let state = drained(&founded(1, 2, 8, 1), 0);
    let spaces = measured(&state, &[1 << 30, 3 * STAR_BYTES + 800]);
    let end = run(state.clone(), 1, &limited(&state, &spaces), 0).state;
    assert_eq!([0, 1].map(|id| stars_of(&end, id)), [5, 3]);
    let moves = forecast(&state, Some(1), &ids(2), &Placement::default(), &spaces);
    let count = |shortage| moves.iter().filter(|one| one.shortage == shortage && one.bytes == STAR_BYTES).count();
    assert_eq!([count(None), count(Some(Shortage::Disk))], [3, 5]);
}

#[test]
fn a_drain_uses_the_space_for_growth_only_if_it_can_end() {
    let state = drained(&founded(1, 2, 8, 1), 0);
    let moved = |free_bytes: u64| {
        let placement = limited(&state, &measured(&state, &[1 << 30, free_bytes]));
        stars_of(&run(state.clone(), 1, &placement, 0).state, 1)
    };
    assert_eq!([7 * STAR_BYTES + 400, 8 * STAR_BYTES + 400].map(moved), [5, 8]);
}

#[test]
fn growth_zone_repair_and_replacement_pass_over_a_server_without_space() {
    let growth = founded(2, 4, 8, 2);
    let mut zones = growth.clone();
    for (server, zone) in zones.servers.iter_mut().zip(["x", "x", "y", "y"]) {
        server.zone = zone.to_owned();
    }
    let replacement = ClusterState { stars: founded(1, 4, 8, 1).stars, ..growth.clone() };
    for state in [growth, zones, replacement] {
        let placement = limited(&state, &measured(&state, &[1 << 30, 1 << 30, STAR_BYTES, 1 << 30]));
        let end = run(state, 2, &placement, 0).state;
        assert!(end.stars.iter().all(|view| view.members.len() == 2));
        assert!(stars_of(&end, 2) == 0 && stars_of(&end, 3) >= 5, "{:?}", end.stars);
    }
}

#[test]
fn the_write_threads_of_a_server_share_its_disk() {
    let mut state = drained(&founded(1, 3, 8, 1), 0);
    state.servers[2].machine = state.servers[1].name.clone();
    let placement = limited(&state, &measured(&state, &[1 << 30, 3800, 3800]));
    assert_eq!(stars_of(&run(state, 1, &placement, 0).state, 0), 5);
}

#[test]
fn a_receiver_that_fills_up_leaves() {
    for (view, expected) in [("0* 1?", "0*"), ("0* 1+", "0* 1+-"), ("0* 1", "0* 1-")] {
        let mut state = drained(&founded(1, 2, 1, 1), 0);
        state.stars[0] =
            View { past: vec![crate::Past { epoch: Epoch(6), members: vec![ServerId(0)] }], ..view_of(view) };
        let spaces = measured(&state, &[1 << 30, 0]);
        let next = plan_with(&state, &wanted(1, Some(1)), &ids(2), &limited(&state, &spaces)).expect("a plan");
        assert_eq!(View { epoch: Epoch(7), past: Vec::new(), ..next.stars[0].clone() }, view_of(expected));
        assert_eq!(run(next, 1, &limited(&state, &spaces), 0).state.stars[0].members, [ServerId(0)]);
    }
}

#[test]
fn a_full_cluster_restores_its_replicas_on_an_equal_server() {
    let state = founded(2, 3, 8, 3);
    let empty = measured(&state, &[0, 0, 8 * STAR_BYTES]);
    let mut outdated = measured(&state, &[1 << 30, 1 << 30, 0]);
    let copies = outdated["s0"].copies.iter().map(|copy| StarCopy { role: CopyRole::Outdated, ..*copy }).collect();
    outdated.get_mut("s2").expect("a server").copies = copies;
    let mut underestimated = outdated.clone();
    underestimated.get_mut("s2").expect("a server").copies.iter_mut().for_each(|copy| copy.size.bytes = 1);
    for spaces in [empty, outdated, underestimated] {
        assert_eq!(stars_of(&run(state.clone(), 3, &limited(&state, &spaces), 0).state, 2), 8);
    }
}

#[test]
fn survivors_that_are_equally_short_of_space_do_not_fill_each_other() {
    let state = founded(3, 3, 12, 2);
    let wanted = wanted(12, Some(2));
    let learners = |free_bytes: [u64; 2]| {
        let spaces = Spaces::new(&state, &ids(2), &measured(&state, &free_bytes));
        let placement = Placement { spaces, ..Placement::default() };
        let mut state = state.clone();
        while let Some(next) = plan_with(&state, &wanted, &ids(2), &placement) {
            state = next;
        }
        state.stars.iter().map(|view| view.learners.len()).sum::<usize>()
    };
    assert_eq!(learners([1 << 30; 2]), 8);
    assert_eq!(learners([2 * STAR_BYTES; 2]), 2);
    assert_eq!(learners([STAR_BYTES; 2]), 0);
    assert_eq!(learners([STAR_BYTES, 0]), 0, "the only copy of other stars would refuse writes");
}

#[test]
fn a_drain_waits_for_a_server_whose_disk_is_full() {
    let mut state = drained(&founded(2, 3, 2, 2), 0);
    state.servers[2].disk_trouble = true;
    let placement = limited(&state, &measured(&state, &[1 << 30, 1 << 30, 0]));
    assert_eq!(stars_of(&run(state, 2, &placement, 0).state, 0), 2);
}

#[test]
fn a_server_gets_no_star_that_it_has_postponed_or_before_it_has_measured() {
    let state = drained(&founded(1, 2, 2, 1), 0);
    let mut spaces = measured(&state, &[1 << 30; 2]);
    spaces.get_mut("s1").expect("a server").postponed.push(StarId(1));
    let mut placement = limited(&state, &spaces);
    assert_eq!(stars_of(&run(state.clone(), 1, &placement, 0).state, 1), 1);
    placement.spaces.unmeasured.insert(ServerId(1));
    assert_eq!(stars_of(&run(state, 1, &placement, 0).state, 1), 0);
}
