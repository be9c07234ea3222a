//! Counts the messages of lone writes on a scripted cluster.

use star_core::protocol::Input;

use super::*;
use crate::test_cluster::Cluster;

fn cluster(members: usize) -> Cluster {
    Cluster::new(members as u16, |_| {})
}

/// Returns a cluster whose servers expect further writes.
fn with_stream(members: usize) -> Cluster {
    let mut cluster = cluster(members);
    cluster.write(0, STREAM_COMMITS_MIN);
    cluster.deliver_all();
    cluster.tick();
    cluster.delivered.clear();
    cluster.written = 0;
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
fn a_lone_write_takes_three_messages_for_each_peer_and_two_or_three_delays() {
    for members in [3, 5, 7] {
        for (origin, delays) in [(0, 2), (1, 3)] {
            let mut cluster = cluster(members);
            cluster.write(origin, 1);
            assert_eq!(delays_until_written(&mut cluster), delays);
            cluster.deliver_all();
            assert!(cluster.is_idle());
            assert_eq!(cluster.delivered.len(), 3 * (members - 1), "origin {origin}: {:?}", cluster.delivered);
        }
    }
}

#[test]
fn a_stream_of_lone_writes_takes_two_messages_for_each_peer_and_a_tick_sends_the_last_summary() {
    for members in [3, 5, 7] {
        for origin in [0, 1] {
            let mut cluster = with_stream(members);
            for _ in 0..10 {
                cluster.write(origin, 1);
                cluster.deliver_all();
            }
            assert_eq!((cluster.written, cluster.delivered.len()), (10, 10 * 2 * (members - 1)));
            assert!(!cluster.is_idle());
            cluster.tick();
            assert!(cluster.is_idle() && cluster.delivered.len() == 21 * (members - 1));
        }
    }
}

#[test]
fn a_summary_does_not_wait_if_a_large_value_is_written_or_replaced() {
    let mut cluster = with_stream(5);
    for value_bytes in [VALUE_BYTES_MAX + 1, 1] {
        cluster.write_bytes(0, 1, value_bytes);
        cluster.deliver_all();
        assert!(cluster.is_idle(), "a value of {value_bytes} bytes");
    }
}

#[test]
fn a_waiting_summary_keeps_few_bytes_uncommitted() {
    let mut cluster = with_stream(5);
    let is_idle_after_write = |_| {
        cluster.write_bytes(1, 1, VALUE_BYTES_MAX);
        cluster.deliver_all();
        cluster.is_idle()
    };
    let summarized: Vec<bool> = (0..48).map(is_idle_after_write).collect();
    assert!(summarized.chunks(16).all(|writes| writes.iter().position(|is_idle| *is_idle) == Some(15)));
}

#[test]
fn a_leader_whose_stamps_are_its_acks_requests_immediate_acks_too() {
    let mut cluster = with_stream(5);
    cluster.write(1, 1);
    cluster.deliver_all();
    cluster.write(2, 1);
    let (from, _, message) = cluster.in_flight.pop_front().expect("the write");
    cluster.turn(0, vec![Cluster::read_input(1), Input::Message { from: ServerId(from), message }]);
    cluster.deliver_all();
    assert_eq!(cluster.values_read, 1);
}

#[test]
fn a_waiting_read_gets_acks_directly_until_its_server_no_longer_requests_that() {
    let mut cluster = with_stream(5);
    cluster.write(0, 1);
    cluster.deliver_all();
    cluster.turn(3, vec![Cluster::read_input(0)]);
    cluster.deliver_all();
    assert_eq!(cluster.values_read, 1, "the read waits for no summary");

    let acks_to_reader = |cluster: &mut Cluster| {
        cluster.delivered.clear();
        cluster.write(0, 1);
        cluster.deliver_all();
        cluster.delivered.iter().filter(|(from, to)| *from != 0 && *to == 3).count()
    };
    assert_eq!(acks_to_reader(&mut cluster), 3);
    assert!(cluster.nodes[3].is_idle());
    cluster.now = cluster.now + Duration::from_secs(1);
    acks_to_reader(&mut cluster);
    assert_eq!(acks_to_reader(&mut cluster), 0);
}
