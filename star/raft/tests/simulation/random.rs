//! Random faults. `SEEDS=100..200` selects other seeds than the gate's.

use std::{ops::Range, time::Duration};

use xxhash_rust::xxh3::xxh3_64;

use super::{LEASE, expect_writes, millis, seconds, world::World};

pub(super) struct Random {
    seed: u64,
    draws: u64,
}

impl Random {
    pub(super) fn below(&mut self, end: usize) -> usize {
        self.draws += 1;
        xxh3_64(&[self.seed.to_le_bytes(), self.draws.to_le_bytes()].concat()) as usize % end
    }

    pub(super) fn millis(&mut self, end: usize) -> Duration {
        millis(self.below(end) as u64)
    }
}

pub(super) fn for_each_seed(default: Range<u64>, run: impl Fn(&mut Random)) {
    let chosen = std::env::var("SEEDS").ok().map(|text| {
        let (first, end) = text.split_once("..").expect("SEEDS=FIRST..END");
        first.parse().expect("a seed")..end.parse().expect("a seed")
    });
    for seed in chosen.unwrap_or(default) {
        println!("seed {seed}");
        run(&mut Random { seed, draws: 0 });
    }
}

/// Gives one member a fault that lasts until [`repair`].
fn inject(world: &mut World, random: &mut Random, member: usize) {
    let others: Vec<_> = world.members().filter(|other| *other != member).collect();
    let one = others[random.below(others.len())];
    let fault = random.below(9);
    println!("{}: fault {fault} at m{member}, with m{one}; the leader is {:?}", world.now(), world.leader());
    match fault {
        0 => world.kill(member),
        1 => world.machines[member].paused_until = world.now() + random.millis(8000),
        2 => world.network.lock().blocked.extend(others.iter().map(|other| (*other, member))),
        3 => world.network.lock().blocked.extend(others.iter().map(|other| (member, *other))),
        4 => world.network.lock().lost_responses.extend(others.iter().map(|other| (member, *other))),
        5 => drop(world.network.lock().blocked.insert((member, one))),
        6 => drop(world.network.lock().blocked.insert((one, member))),
        7 => world.machines[member].disk.set(random.millis(150)),
        _ => {
            // It takes a free address, which another member may have had. DNS stays as it is.
            world.kill(member);
            let is_free = |ip: &usize| world.machines.iter().all(|machine| machine.ip != *ip);
            let free: Vec<_> = (0..world.machines.len() + 2).filter(is_free).collect();
            world.machines[member].ip = free[random.below(free.len())];
            world.start(member);
        }
    }
}

fn repair(world: &mut World) {
    world.network.lock().blocked.clear();
    world.network.lock().lost_responses.clear();
    world.update_dns();
    for member in world.members() {
        world.machines[member].disk.set(Duration::ZERO);
        world.machines[member].paused_until = world.now();
        if !world.is_running(member) {
            world.start(member);
        }
    }
}

/// With this seed, a member stalls for seconds, leads again, and then becomes unreachable.
#[test]
fn an_earlier_stall_of_the_leader_does_not_delay_its_step_down() {
    survive_faults(&mut Random { seed: 1080, draws: 0 });
}

fn survive_faults(random: &mut Random) {
    let count = [3, 5][random.below(2)];
    let mut world = World::new(count, LEASE).boot();
    for _ in 0..3 {
        // A minority fails, often with the leader.
        let first = world.leader().filter(|_| random.below(3) > 0).unwrap_or_else(|| random.below(count));
        for step in 0..count / 2 {
            inject(&mut world, random, (first + step) % count);
        }
        world.run(seconds(2));
        let has_majority = |world: &World| world.members().filter(|one| world.holds_lease(*one)).count() > count / 2;
        world.run_until("a majority holds leases", seconds(5), has_majority);
        expect_writes(&mut world, seconds(8));

        for _ in 0..random.below(8) {
            let member = random.below(count);
            inject(&mut world, random, member);
            world.run(random.millis(800));
        }
        repair(&mut world);
        world.run(LEASE);
        world.run_until("all hold leases", seconds(8), World::all_hold_leases);
        expect_writes(&mut world, seconds(5));
    }
}

#[test]
fn a_long_lease_outlasts_an_overloaded_machine() {
    for_each_seed(0..2, |random| {
        let mut world = World::new(3, seconds(10)).boot();
        let first_leader = world.leader();
        let end = world.now() + seconds(120);
        while world.now() < end {
            assert_eq!(world.leader(), first_leader, "an election at {}", world.now());
            // Each process runs for 10 ms at a time, and then waits for up to half a second.
            let now = world.now();
            for machine in world.machines.iter_mut().filter(|machine| machine.paused_until + millis(10) <= now) {
                machine.paused_until = now + random.millis(500);
            }
            world.run(millis(5));
        }
        assert_eq!(world.leases_lost(), 0);
        assert!(world.history.lock().writes.len() > 30);
    });
}

mod scalable {
    use super::*;

    #[test]
    fn a_connected_majority_serves_and_all_recover_from_any_faults() {
        for_each_seed(0..6, survive_faults);
    }
}
