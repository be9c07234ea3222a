//! The control plane grows from three voters to five, and shrinks again, while members fail.

use std::time::Duration;

use super::{LEASE, expect_writes, millis, random::for_each_seed, seconds, world::World};

const NEW: [usize; 2] = [3, 4];

fn three_of_five(has_clients: bool) -> World {
    let mut world = World::new(5, LEASE);
    world.founders = 3;
    world.has_clients = has_clients;
    world.boot()
}

fn has_voters(world: &World, count: usize) -> bool {
    world.leader().is_some_and(|leader| world.host(leader).voters().len() == count)
}

#[test]
fn an_interrupted_growth_needs_no_vote_of_a_failed_leader() {
    let mut world = three_of_five(false);
    let first = world.any_leader().expect("a leader");
    world.machines[first].disk.set(millis(30));
    NEW.into_iter().for_each(|member| world.start(member));

    // Only the first leader has the entry that makes the new members voters.
    world.run_until("the growth begins", seconds(20), |world| world.host(first).voters().len() == 5);
    let others: Vec<usize> = (0..3).filter(|member| *member != first).collect();
    let links: Vec<_> = world.members().flat_map(|other| [(first, other), (other, first)]).collect();
    world.network.lock().blocked.extend(links);
    others.iter().for_each(|member| world.machines[*member].disk.set(millis(100)));
    world.run(millis(80));
    world.kill(first);
    world.network.lock().blocked.clear();

    // The second leader's first entry could reach the learners, but reaches no voter's disk.
    world.run_until("another member leads", seconds(5), |world| world.any_leader().is_some());
    let second = world.any_leader().expect("a leader");
    world.run(millis(50));
    others.iter().for_each(|member| world.kill(*member));

    world.machines.iter().for_each(|machine| machine.disk.set(Duration::ZERO));
    (0..3).filter(|member| *member != second).for_each(|member| world.start(member));
    world.run_until("a member leads", seconds(5), |world| world.leader().is_some());
}

#[test]
fn servers_join_although_the_leaders_disk_is_stuck() {
    for has_clients in [false, true] {
        let mut world = three_of_five(has_clients);
        let stuck = world.any_leader().expect("a leader");
        world.machines[stuck].disk.set(seconds(3600));
        world.run(seconds(1));
        NEW.into_iter().for_each(|member| world.start(member));
        let have_joined = |world: &World| NEW.iter().all(|new| world.holds_lease(*new) && world.host(*new).is_voter());
        world.run_until("the new servers vote", seconds(40), have_joined);
    }
}

#[test]
fn growing_and_shrinking_ends_although_members_are_killed_and_one_stays_down() {
    for_each_seed(0..4, |random| {
        let mut world = three_of_five(true);
        for (drains, voters) in [(false, 5), (true, 3)] {
            for member in NEW {
                world.kill(member);
                world.machines[member].drains = drains;
                world.start(member);
            }
            for _ in 0..random.below(6) {
                world.machines.iter().for_each(|machine| machine.disk.set(random.millis(60)));
                world.run(random.millis(1500));
                let victims = [world.any_leader().unwrap_or(0), random.below(5)];
                victims.into_iter().for_each(|victim| world.kill(victim));
                world.run(random.millis(500));
                for victim in victims {
                    if !world.is_running(victim) {
                        world.start(victim);
                    }
                }
            }
            let down = world.any_leader().unwrap_or(0);
            world.kill(down);
            expect_writes(&mut world, seconds(15));
            world.start(down);
            let has_ended = |world: &World| has_voters(world, voters) && world.all_hold_leases();
            world.run_until("the change of the voters ends", seconds(30), has_ended);
        }
    });
}
