//! A sick server does not lead, and does not disturb the others as a follower.

use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::watch;

use super::{LEASE, expect_writes, leader, millis, seconds, world::World};

fn without_clients() -> World {
    let mut world = World::new(3, LEASE);
    world.has_clients = false;
    world.slow_servers = Some(watch::Sender::default());
    world.boot()
}

#[track_caller]
fn expect_other_leader(world: &mut World, sick: usize, limit_s: u64) {
    world.run_until("another member leads", seconds(limit_s), |world| world.leader().is_some_and(|new| new != sick));
}

#[test]
fn a_reported_leader_hands_over_and_is_not_elected_again() {
    let mut world = without_clients();
    let sick = leader(&world);
    world.report_as_slow(sick);
    expect_other_leader(&mut world, sick, 2);
    for _ in 0..4 {
        world.run(seconds(2));
        let old = leader(&world);
        world.kill(old);
        world.run_until("a member leads", millis(400), |world| world.leader().is_some());
        assert_ne!(leader(&world), sick);
        world.start(old);
    }
    // The simulated server never leaves its star, so its agent gives up the lease.
    assert_eq!(world.leases_lost(), world.machines[sick].leases_lost);
}

#[test]
fn a_leader_that_gets_no_large_call_of_most_voters_steps_down() {
    let mut world = without_clients();
    let sick = leader(&world);
    world.network.lock().has_wrong_mtu = Some(sick);
    world.write_large_document((sick + 1) % 3);
    world.run(seconds(10));
    assert_eq!(world.leader(), Some(sick), "the fault may be that of the one voter");
    world.write_large_document((sick + 2) % 3);
    expect_other_leader(&mut world, sick, 6);
}

#[test]
fn a_leader_whose_server_hangs_hands_over_once_the_others_are_a_majority() {
    let mut world = without_clients();
    let sick = leader(&world);
    let absent = (sick + 1) % 3;
    world.kill(absent);
    world.run(seconds(2));
    world.host(sick).hang_flag().store(true, Relaxed);
    world.run(seconds(3));
    assert_eq!(world.leader(), Some(sick));
    world.start(absent);
    expect_other_leader(&mut world, sick, 2);
    assert_eq!(world.leases_lost(), 0);
}

#[test]
fn a_sick_member_is_elected_if_no_other_can_be() {
    let mut world = World::new(3, LEASE).boot();
    let old = leader(&world);
    let sick = (old + 1) % 3;
    let behind = (old + 2) % 3;
    world.host(sick).hang_flag().store(true, Relaxed);
    world.network.lock().blocked.insert((old, behind));
    expect_writes(&mut world, seconds(2));
    world.kill(old);
    world.run_until("the sick member leads", millis(600), |world| world.leader() == Some(sick));
    expect_writes(&mut world, seconds(2));
}

#[test]
fn a_leader_under_which_all_lose_their_leases_steps_down_without_a_report() {
    let mut world = without_clients();
    let sick = leader(&world);
    // The delay grows slowly, so no follower misses the heartbeats. In the end a renewal takes longer than a lease.
    for step in 1..=32 {
        let links = world.members().filter(|other| *other != sick).map(|other| (other.min(sick), other.max(sick)));
        world.network.lock().round_trips = links.map(|link| (link, millis(10 * step))).collect();
        world.run(millis(50));
    }
    assert_eq!(world.leader(), Some(sick));
    expect_other_leader(&mut world, sick, 6);
    world.run(seconds(3));
    let healthy = || world.members().filter(|member| *member != sick);
    assert!(healthy().all(|member| world.holds_lease(member)));
}

#[test]
fn a_member_that_is_often_paused_loses_the_leadership_and_then_disturbs_nobody() {
    let mut world = without_clients();
    let sick = leader(&world);
    let mut leaders = Vec::new();
    for _ in 0..10 {
        world.machines[sick].paused_until = world.now() + millis(300);
        world.run(millis(500));
        leaders.push(leader(&world));
    }
    leaders.dedup();
    assert!(leaders.len() == 1 && leaders[0] != sick, "{leaders:?}");
    assert_eq!(world.leases_lost(), world.machines[sick].leases_lost);
}

#[test]
fn a_reported_leader_hands_over_although_its_disk_stalls() {
    let mut world = without_clients();
    let sick = leader(&world);
    world.machines[sick].disk.set(millis(600));
    world.report_as_slow(sick);
    expect_other_leader(&mut world, sick, 2);
    world.run(seconds(3));
    assert_ne!(leader(&world), sick);
    assert_eq!(world.leases_lost(), world.machines[sick].leases_lost);
}
