//! Counts the messages and delays of writes on a scripted cluster.

use std::time::Duration;

use star_types::protocol::{Input, Protocol};

use super::*;
use crate::test_cluster::Cluster;

fn cluster(members: usize) -> Cluster {
    Cluster::new(members as u16, |_| {})
}

/// Returns a cluster whose leader sends this many bytes in a round trip.
fn with_capacity(members: usize, bytes: u64) -> Cluster {
    let mut cluster = cluster(members);
    let round_trips = (1..members as u16).map(|id| (ServerId(id), Duration::from_secs(1))).collect();
    cluster.nodes[0].observe_load(&Load { round_trips, send_bytes_per_second: Some(bytes) });
    cluster
}

/// Delivers all messages in flight at once until a write is answered, and returns how often it did that.
fn delays_until_written(cluster: &mut Cluster) -> usize {
    let mut delays = 0;
    while cluster.written == 0 {
        assert!(!cluster.in_flight.is_empty(), "the write waits for a timer");
        for _ in 0..cluster.in_flight.len() {
            cluster.deliver(false);
        }
        delays += 1;
    }
    delays
}

#[test]
fn a_write_takes_two_delays_at_the_leader_and_four_elsewhere() {
    for members in [2, 3, 5, 7] {
        for (origin, delays, extra_messages) in [(0, 2, 0), (1, 4, 2)] {
            let mut cluster = cluster(members);
            cluster.write(origin, 1);
            assert_eq!(delays_until_written(&mut cluster), delays);
            cluster.deliver_all();
            assert_eq!(cluster.delivered.len(), 2 * (members - 1) + extra_messages, "{:?}", cluster.delivered);
            assert!(cluster.delivered.iter().all(|(from, to)| *from == 0 || *to == 0), "all links are the leader's");
            cluster.send_deferred();
            assert!(cluster.is_idle());
        }
    }
}

#[test]
fn a_write_that_frees_space_is_announced_at_once() {
    let mut cluster = cluster(5);
    cluster.write_bytes(0, 1, (4 << 10) + 1);
    cluster.deliver_all();
    assert!(cluster.is_idle());
}

#[test]
fn a_read_at_the_leader_waits_for_no_write_in_flight() {
    let mut cluster = cluster(3);
    cluster.write(0, 1);
    cluster.deliver_all();
    cluster.write(0, 1);
    cluster.turn(0, vec![Cluster::read_input(0)]);
    assert_eq!((cluster.written, cluster.values_read), (1, 1));
}

#[test]
fn a_waiting_read_gets_commits_at_once_until_its_server_no_longer_asks_for_that() {
    let mut cluster = cluster(5);
    cluster.write(0, 1);
    cluster.deliver_all();
    cluster.turn(3, vec![Cluster::read_input(0)]);
    assert_eq!(cluster.values_read, 0);
    cluster.deliver_all();
    assert_eq!(cluster.values_read, 1, "the read waits for no timer");

    let mut idle_after_write = |pause: u64| {
        cluster.now = cluster.now + Duration::from_secs(pause);
        cluster.write(0, 1);
        cluster.deliver_all();
        (1..5).filter(|id| cluster.nodes[*id].is_idle()).collect::<Vec<_>>()
    };
    assert_eq!(idle_after_write(0), [3]);
    assert!(idle_after_write(1).is_empty());
}

#[test]
fn records_beyond_the_capacity_take_a_lap_in_short_batches() {
    let mut cluster = with_capacity(5, 1000);
    cluster.write(0, 1);
    assert_eq!((delays_until_written(&mut cluster), cluster.nodes[0].counters().laps), (2, 0));

    let mut cluster = with_capacity(5, 1000);
    cluster.write_bytes(0, 100, 200);
    let lengths: Vec<usize> = cluster.in_flight.iter().map(|(_, _, message)| message.tail.len()).collect();
    assert!(lengths.len() > 5 && lengths.iter().all(|bytes| *bytes < BATCH_BYTES_MIN + 300), "{lengths:?}");
    assert!(lengths.iter().sum::<usize>() < 100 * 300, "the leader sends each value once");
    assert_eq!(delays_until_written(&mut cluster), 5);
    assert_eq!((cluster.written, cluster.nodes[0].counters().laps), (100, lengths.len() as u64));
}

#[test]
fn batches_that_overtake_others_need_no_timer() {
    let mut cluster = with_capacity(5, 1000);
    cluster.write_bytes(0, 100, 200);
    while cluster.deliver(true).is_some() {}
    assert_eq!(cluster.written, 100);
}

#[test]
fn only_lost_records_are_sent_again() {
    let mut cluster = cluster(3);
    cluster.write(0, 10);
    cluster.deliver_all();
    cluster.write(0, 1000);
    cluster.in_flight.retain(|(_, to, _)| *to != 2);
    (0..10).for_each(|_| cluster.tick());
    assert_eq!((cluster.written, cluster.nodes[0].counters().sent_again), (1010, 1000));

    // A follower that is only slow gets the same polls.
    cluster.write(0, 1000);
    for _ in 0..10 {
        cluster.now = cluster.now + Duration::from_millis(100);
        cluster.turn(0, vec![Input::Tick]);
    }
    cluster.deliver_all();
    assert_eq!((cluster.written, cluster.nodes[0].counters().sent_again), (2010, 1000));
}

#[test]
fn a_view_change_brings_a_member_many_missing_values_without_a_timer() {
    let mut cluster = cluster(3);
    cluster.write(0, 1000);
    cluster.in_flight.retain(|(_, to, _)| *to != 2);
    cluster.deliver_all();
    (0..3).for_each(|id| cluster.turn(id, vec![cluster.view(2)]));
    cluster.deliver_all();
    assert_eq!(cluster.written, 1000);
}

#[test]
fn sections_round_trip_and_a_truncated_one_is_rejected() {
    let kinds = [
        Kind::Forward,
        Kind::Ack { seq: Seq(9), wants_commits: true },
        Kind::Order { first: Seq(1 << 60) },
        Kind::Commit(Commit { seq: Seq(3), holders_have_base: true }),
    ];
    let sent = kinds.map(|kind| (Section { star: StarId(1023), epoch: Epoch(1 << 33), kind }, &b"records"[..]));
    let batch: Vec<u8> = sent.iter().flat_map(|(section, records)| section.alone(records).tail).collect();
    for end in 0..=batch.len() {
        assert_eq!(sections(&batch[..end]).collect::<Vec<_>>(), sent[..end / (HEADER_BYTES + 7)]);
    }
}
