//! Tests of the ring route on a scripted cluster with one star, whose messages are counted.

use std::{collections::VecDeque, time::Duration};

use star_core::protocol::{Input, Protocol};

use super::*;
use crate::{format_message, test_cluster::Cluster};

impl Cluster {
    /// Starts servers whose coordinator has been busy for long enough to choose the ring.
    fn busy(members: u16, bug: Option<RingBug>) -> Self {
        let mut cluster = Self::new(members, |config| {
            config.ring.in_flight_min = 0.0;
            config.ring_bug = bug;
        });
        let load = Load { is_busy: true, ..Load::default() };
        cluster.nodes[0].observe_load(&load);
        cluster.write(0, 8);
        cluster.deliver_all();
        cluster.now = cluster.now + RingPolicy::default().period;
        cluster.turn(0, vec![Input::Tick]);
        cluster.deliver_all();
        cluster.delivered.clear();
        cluster.written = 0;
        cluster
    }

    fn has_used_ring(&self) -> bool {
        self.nodes.iter().any(|node| node.ring_sections_sent() > 0)
    }
}

#[test]
fn a_batch_takes_two_messages_for_each_peer_on_the_ring_and_three_otherwise() {
    for members in [3, 5, 7] {
        let mut ring = Cluster::busy(members, None);
        ring.write(0, 8);
        while ring.written == 0 {
            ring.deliver(false).expect("a message");
        }
        assert_eq!((ring.written, ring.delivered.len()), (8, usize::from(members)), "a leader's write takes one lap");
        ring.deliver_all();
        assert!(ring.is_idle() && ring.delivered.len() == 2 * usize::from(members - 1), "{:?}", ring.delivered);
        assert!(ring.delivered.iter().all(|(from, to)| (from + 1) % members == *to), "{:?}", ring.delivered);

        let mut direct = Cluster::new(members, |_| {});
        direct.write(0, 8);
        direct.deliver_all();
        assert_eq!(direct.delivered.len(), 3 * usize::from(members - 1), "the batch, an ack and a summary");
    }
}

#[test]
fn writes_of_all_origins_commit_on_the_ring_also_if_a_turn_has_several_batches() {
    let mut cluster = Cluster::busy(5, None);
    for origin in 0..5 {
        cluster.write_bytes(origin, 12, 4096);
    }
    // One turn gets all that is in flight to its server, which is more than one section may forward.
    while let Some(&(_, to, _)) = cluster.in_flight.front() {
        let (own, others): (VecDeque<_>, _) = cluster.in_flight.drain(..).partition(|(_, other, _)| *other == to);
        cluster.in_flight = others;
        let input = |(from, _, message)| Input::Message { from: ServerId(from), message };
        cluster.turn(to, own.into_iter().map(input).collect());
    }
    assert!(cluster.written == 60 && cluster.is_idle() && cluster.has_used_ring());
}

#[test]
fn a_lone_write_goes_directly_although_the_ring_is_chosen() {
    let mut cluster = Cluster::busy(5, None);
    cluster.write(2, 1);
    cluster.deliver_all();
    assert!(cluster.written == 1 && cluster.is_idle() && !cluster.has_used_ring());
}

#[test]
fn members_leave_the_ring_if_the_coordinator_does_not_repeat_its_choice() {
    let mut cluster = Cluster::busy(3, None);
    cluster.now = cluster.now + Duration::from_secs(1);
    cluster.write(1, 8);
    cluster.deliver_all();
    assert!(cluster.written == 8 && !cluster.has_used_ring());
}

/// Stamps take the ring, and the next ones overtake them on the direct route. Returns how many writes commit without a timeout.
fn written_after_a_change_of_route(bug: Option<RingBug>) -> usize {
    let mut cluster = Cluster::busy(3, bug);
    cluster.write(0, 8);
    cluster.now = cluster.now + Duration::from_secs(1);
    cluster.write(0, 1);
    cluster.deliver(true);
    cluster.deliver_all();
    cluster.written
}

#[test]
fn a_change_of_route_leaves_no_gap_in_the_stamps() {
    assert_eq!(
        written_after_a_change_of_route(Some(RingBug::StampsNotRepeated)),
        8,
        "the test detects the planted bug"
    );
    assert_eq!(written_after_a_change_of_route(None), 9);
}

/// Server 2 gets the ack of server 1, and then a new view in the same turn. Returns whether it sends that ack in the new epoch.
fn forwards_an_old_ack(bug: Option<RingBug>) -> bool {
    let mut cluster = Cluster::busy(3, bug);
    cluster.write(0, 8);
    cluster.deliver(false);
    let (from, to, message) = cluster.in_flight.pop_front().expect("a batch");
    assert!(format_message(&message).contains("1: Ack"), "{}", format_message(&message));
    cluster.turn(to, vec![Input::Message { from: ServerId(from), message }, cluster.view(2)]);
    cluster.in_flight.iter().any(|(_, _, message)| format_message(message).contains("1: Ack"))
}

#[test]
fn no_item_is_forwarded_into_a_later_epoch() {
    assert!(forwards_an_old_ack(Some(RingBug::OldEpochForwarded)), "the test detects the planted bug");
    assert!(!forwards_an_old_ack(None));
}
