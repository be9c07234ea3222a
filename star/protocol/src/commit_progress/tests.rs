//! Tests of whom the servers report while a network fault delays writes.

use star_types::protocol::{Input, TICK_MS};

use super::*;
use crate::{Body, Control, Message, test_cluster::Cluster};

const MTU: usize = 1400;
const VALUE_BYTES: usize = 4000;

type Reports = Vec<Vec<(u16, Symptom)>>;

fn cluster() -> Cluster {
    let mut cluster = Cluster::new(3, |config| config.probes_peers = true);
    (0..150).for_each(|_| cluster.tick());
    cluster
}

fn is_probe(message: &Message) -> bool {
    matches!(message.body, Body::Probe { .. } | Body::ProbeReply(_))
}

/// Runs for some seconds, and returns each server's reports. The first message that a connection `drops` blocks it for good, as in TCP.
fn run(cluster: &mut Cluster, seconds: u64, drops: impl Fn(u16, u16, &Message) -> bool) -> Reports {
    let mut blocked = Vec::new();
    for _ in 0..seconds * 1000 / TICK_MS {
        cluster.in_flight.extend(cluster.deferred.drain(..));
        while let Some((from, to, message)) = cluster.in_flight.front() {
            let connection = (*from, *to, is_probe(message));
            if blocked.contains(&connection) || drops(*from, *to, message) {
                blocked.push(connection);
                cluster.in_flight.pop_front();
            } else {
                cluster.deliver(false);
            }
        }
        blocked.sort_unstable();
        blocked.dedup();
        cluster.now = cluster.now + Duration::from_millis(TICK_MS);
        (0..3).for_each(|id| cluster.turn(id, vec![Input::Tick]));
    }
    let numbered = |(id, symptom): (ServerId, Symptom)| (id.0, symptom);
    cluster.nodes.iter().map(|node| node.slow_peers().into_iter().map(numbered).collect()).collect()
}

#[test]
fn a_healthy_cluster_sends_no_probes() {
    let mut cluster = cluster();
    for _ in 0..5 {
        cluster.write_bytes(1, 1, VALUE_BYTES);
        let reports = run(&mut cluster, 1, |_, _, message| {
            assert!(!is_probe(message));
            false
        });
        assert_eq!(reports, [[]; 3]);
    }
    assert_eq!(cluster.written, 5);
}

#[test]
fn both_peers_report_a_server_whose_large_packets_are_dropped() {
    for (sick, is_incoming) in [(0, false), (0, true), (2, true)] {
        let mut cluster = cluster();
        cluster.write_bytes(1, 1, VALUE_BYTES);
        let drops =
            |from, to, message: &Message| (if is_incoming { to } else { from }) == sick && message.tail.len() > MTU;
        for (id, reports) in (0..).zip(run(&mut cluster, 12, drops)).filter(|(id, _)| *id != sick) {
            let named: Vec<u16> = reports.iter().map(|(peer, _)| *peer).collect();
            assert_eq!(named, [sick], "server {id} about {sick}, incoming: {is_incoming}");
        }
    }
}

#[test]
fn the_leader_reports_a_follower_that_answers_probes_and_does_not_ack() {
    let mut cluster = cluster();
    let drops = |from, _, message: &Message| from == 2 && !is_probe(message);
    cluster.write(0, 1);
    assert_eq!(run(&mut cluster, 10, drops), [[]; 3]);
    assert_eq!(run(&mut cluster, 3, drops), [vec![(2, Symptom::Overdue)], vec![], vec![]]);
    assert_eq!(run(&mut cluster, 15, |_, _, _| false), [[]; 3]);
    assert_eq!(cluster.written, 1);
}

#[test]
fn a_joining_member_that_does_not_ack_is_excused_only_while_a_copy_advances() {
    let mut cluster = cluster();
    let Input::Control(Control::Cluster(state)) = cluster.view(2) else { unreachable!() };
    let mut state = ClusterState::clone(&state);
    state.stars[0].joining = vec![ServerId(2)];
    for id in 0..3 {
        cluster.turn(id, vec![Input::Control(Control::Cluster(state.clone().into()))]);
    }
    cluster.deliver_all();
    let drops = |from, _, message: &Message| from == 2 && !is_probe(message);
    cluster.write(0, 1);
    for _ in 0..15 {
        cluster.nodes[0].shared.probes.record_copy(cluster.now, 1 << 20);
        assert_eq!(run(&mut cluster, 1, drops)[0], []);
    }
    assert_eq!(run(&mut cluster, 13, drops)[0], [(2, Symptom::Overdue)]);
}

#[test]
fn followers_report_a_leader_that_answers_probes_and_orders_nothing() {
    let mut cluster = cluster();
    (1..3).for_each(|origin| cluster.write(origin, 1));
    let reports = run(&mut cluster, 13, |_, to, message| to == 0 && !is_probe(message));
    assert_eq!(reports, [vec![], vec![(0, Symptom::Slow)], vec![(0, Symptom::Slow)]]);
}

#[test]
fn a_server_that_has_lost_its_lease_blames_nobody() {
    let mut cluster = cluster();
    let drops = |from, to, _: &Message| (from, to) == (0, 2);
    cluster.write(2, 1);
    assert_eq!(run(&mut cluster, 12, drops)[2], [(0, Symptom::Slow)]);
    cluster.turn(2, vec![Input::Control(Control::Lease { until: Time::ZERO })]);
    assert_eq!(run(&mut cluster, 4, drops)[2], []);
}

#[test]
fn a_large_value_and_a_delay_of_all_followers_blame_nobody() {
    let mut cluster = cluster();
    cluster.write_bytes(0, 1, 16 << 20);
    assert_eq!(run(&mut cluster, 16, |_, to, message| to == 2 && matches!(message.body, Body::Piece { .. })), [[]; 3]);
    let mut cluster = self::cluster();
    cluster.write(0, 1);
    assert_eq!(run(&mut cluster, 30, |from, _, message| from != 0 && !is_probe(message)), [[]; 3]);
    assert_eq!(cluster.nodes[0].status().stars[0].oldest_write_ms, 30_000);
}
