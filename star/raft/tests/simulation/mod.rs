//! The embedded control plane in simulated time: the real Raft members, their files and the real agents, on a simulated network.
//!
//! Each step checks safety (`history`). The tests check progress, in simulated time, so the load of the machine does not affect them.

mod history;
mod members;
mod network;
mod random;
mod sickness;
mod world;

use std::{process::Command, time::Duration};

use self::world::World;

const LEASE: Duration = Duration::from_millis(600);

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn leader(world: &World) -> usize {
    world.leader().expect("a leader")
}

/// Runs until a write that begins from now on has succeeded.
#[track_caller]
fn expect_writes(world: &mut World, limit: Duration) {
    let wanted = world.history.lock().writes.len() + world.machines.len() + 1;
    world.run_until("writes succeed", limit, |world| world.history.lock().writes.len() >= wanted);
}

fn swap_addresses(keeps_wrong_peers: bool) {
    let mut world = World::new(3, LEASE).boot();
    world.network.lock().keeps_wrong_peers = keeps_wrong_peers;
    world.members().for_each(|member| world.kill(member));
    for member in world.members() {
        world.machines[member].ip = (member + 1) % 3;
        world.start(member);
    }
    world.run(seconds(5));
    world.update_dns();
    world.run_until("all hold leases", seconds(3), World::all_hold_leases);
    expect_writes(&mut world, seconds(2));
}

#[test]
fn members_that_get_each_others_addresses_serve_once_dns_is_current() {
    swap_addresses(false);
}

#[test]
#[should_panic(expected = "no progress")]
fn a_connection_that_stays_with_the_wrong_peer_is_found() {
    swap_addresses(true);
}

#[test]
fn a_leader_that_the_others_cannot_call_steps_down() {
    for count in [3, 5] {
        let mut world = World::new(count, LEASE).boot();
        let old = leader(&world);
        let others: Vec<_> = world.members().filter(|member| *member != old).collect();
        world.network.lock().blocked.extend(others.iter().map(|other| (*other, old)));
        world.run(LEASE);
        world.run_until("all hold leases", 3 * LEASE, World::all_hold_leases);
        let lost = world.leases_lost();
        world.run(seconds(5));
        assert!(leader(&world) != old && world.leases_lost() == lost);
    }
}

#[test]
fn a_leader_that_gets_no_responses_steps_down() {
    let mut world = World::new(3, LEASE).boot();
    let old = leader(&world);
    world.network.lock().lost_responses.extend([1, 2].map(|step| (old, (old + step) % 3)));
    world.run_until("another member leads", seconds(3), |world| world.leader().is_some_and(|new| new != old));
    expect_writes(&mut world, seconds(3));
}

#[test]
fn a_partitioned_leader_answers_nothing() {
    let mut world = World::new(3, LEASE).boot();
    for _ in 0..3 {
        let old = leader(&world);
        let links = [1, 2].into_iter().flat_map(|step| [(old, (old + step) % 3), ((old + step) % 3, old)]);
        world.network.lock().blocked.extend(links);
        world.run(LEASE + millis(10));
        assert!(!world.holds_lease(old), "a violation: the partitioned leader has renewed its lease");
        expect_writes(&mut world, seconds(3));
        world.network.lock().blocked.clear();
        world.run_until("all hold leases", seconds(3), World::all_hold_leases);
    }
}

#[test]
fn a_member_that_misses_the_heartbeats_does_not_depose_the_leader() {
    let mut world = World::new(3, LEASE);
    world.has_clients = false;
    let mut world = world.boot();
    let stays = leader(&world);
    world.network.lock().blocked.insert((stays, (stays + 1) % 3));
    for step in 0..1000 {
        if step == 600 {
            world.network.lock().blocked.clear();
        }
        world.run(millis(5));
        assert_eq!(world.leader(), Some(stays));
    }
    assert_eq!(world.leases_lost(), 0);
}

#[test]
fn a_stopping_leader_hands_over_sooner_than_an_election_timeout() {
    let mut world = World::new(3, LEASE).boot();
    for _ in 0..5 {
        let old = leader(&world);
        world.host(old).stop();
        world.run_until("another member leads", millis(150), |world| world.leader().is_some_and(|new| new != old));
        world.kill(old);
        world.start(old);
        world.run(seconds(2));
    }
    assert_eq!(world.leases_lost(), 0);
}

#[test]
fn a_handover_ends_with_a_leader_however_slow_the_disks_are() {
    for (old_ms, others_ms) in [(150, 100), (200, 100), (250, 100), (200, 200), (300, 200), (400, 200)] {
        let mut world = World::new(3, LEASE);
        world.has_clients = false;
        let mut world = world.boot();
        let old = leader(&world);
        world.machines.iter().for_each(|machine| machine.disk.set(millis(others_ms)));
        world.machines[old].disk.set(millis(old_ms));
        world.host(old).stop();
        world.run(seconds(1));
        world.kill(old);
        world.run(seconds(2));
        world.run_until("another member leads", seconds(5), |world| world.leader().is_some());
    }
}

#[test]
fn the_others_keep_their_leases_when_the_leader_is_killed() {
    for count in [3, 5] {
        let mut world = World::new(count, LEASE);
        world.has_clients = false;
        let mut world = world.boot();
        for round in 0..6 {
            let old = leader(&world);
            world.kill(old);
            world.run_until("another member leads", millis(300), |world| world.leader().is_some());
            world.run(seconds(1));
            world.start(old);
            world.run(seconds(1) + millis(35 * round));
        }
        assert_eq!(world.leases_lost(), 0);
    }
}

fn three_sites(ttl: Duration) -> World {
    let world = World::new(3, ttl);
    world.network.lock().round_trips = [((0, 1), millis(20)), ((0, 2), millis(110)), ((1, 2), millis(250))].into();
    world
}

#[test]
fn three_distant_sites_keep_their_leases_whichever_leader_fails() {
    let mut world = three_sites(seconds(3)).boot();
    for _ in 0..4 {
        expect_writes(&mut world, seconds(10));
        let old = leader(&world);
        world.kill(old);
        world.run(seconds(6));
        expect_writes(&mut world, seconds(10));
        world.start(old);
        world.run_until("all hold leases", seconds(10), World::all_hold_leases);
    }
    assert_eq!(world.leases_lost(), 0);
    assert!(world.members().all(|member| world.host(member).warnings().is_empty()));
}

#[test]
fn a_lease_that_is_too_short_for_the_network_is_reported_with_one_that_would_do() {
    let mut world = three_sites(LEASE);
    world.members().for_each(|member| world.start(member));
    let is_reported =
        |world: &World| world.host(2).warnings().iter().any(|it| it.text.contains("set [control] lease_ttl_ms to"));
    world.run_until("the lease is reported", seconds(20), is_reported);
}

#[test]
fn leases_are_kept_and_the_leader_stays_while_every_write_to_disk_is_slow() {
    // Two writes take half of a lease.
    for phase in 0..8 {
        let mut world = World::new(3, seconds(1));
        world.has_clients = false;
        let mut world = world.boot();
        let stays = leader(&world);
        world.run(millis(45 * phase));
        world.machines.iter().for_each(|machine| machine.disk.set(millis(250)));
        world.run(seconds(6));
        assert_eq!((world.leases_lost(), world.leader()), (0, Some(stays)), "phase {phase}");
    }
}

#[test]
fn a_leader_is_elected_although_a_vote_takes_longer_than_the_election_timeout() {
    let mut world = World::new(3, seconds(10)).boot();
    world.machines.iter().for_each(|machine| machine.disk.set(millis(600)));
    world.kill(leader(&world));
    world.run_until("another member leads", seconds(5), |world| world.leader().is_some());
    expect_writes(&mut world, seconds(20));
    assert_eq!(world.leases_lost(), 0);
}

#[test]
fn the_planted_bugs_are_found() {
    for (bug, test, message) in [
        ("unreachable_leader_stays", "a_leader_that_the_others_cannot_call_steps_down", "no progress"),
        ("leader_reads_alone", "a_partitioned_leader_answers_nothing", "a violation"),
        (
            "learners_get_uncommitted_entries",
            "members::an_interrupted_growth_needs_no_vote_of_a_failed_leader",
            "no progress",
        ),
        ("leader_with_stuck_disk_stays", "members::servers_join_although_the_leaders_disk_is_stuck", "no progress"),
        (
            "leader_that_loses_leases_stays",
            "sickness::a_leader_under_which_all_lose_their_leases_steps_down_without_a_report",
            "no progress",
        ),
    ] {
        let mut command = Command::new(std::env::current_exe().expect("the test program"));
        let output = command.args(["--exact", &format!("simulation::{test}")]).env("STAR_PLANTED_BUG", bug).output();
        let output = output.expect("a run");
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stdout).contains(message), "{output:?}");
    }
}
