//! Tests that a former member drops its copy of a star (shard) only after proof, and that no restart or join trusts a part of it.

use std::{ops::Range, time::Duration};

use star_types::view::Standing;

use super::*;
use crate::{DropBug, DropPolicy, moved::CopyState};

const BOTH_VERIFIED: &[(ServerId, CopyState)] = &[(A, CopyState::Verified), (B, CopyState::Verified)];

/// Returns server c as a member with three objects. It removes one object at each tick.
fn member(replicas: usize, drop_bug: Option<DropBug>) -> Server {
    let config = NodeConfig {
        is_durable: true,
        part_entries: 1,
        drop_policy: Some(DropPolicy::new(Some(replicas))),
        drop_bug,
        ..NodeConfig::new(C, "c", Incarnation(1), 1)
    };
    let (node, _) =
        StarNode::try_recover(Time::ZERO, config, MemoryStore::new(1, 1 << 20), [].into_iter(), [].into_iter())
            .expect("an empty journal");
    let mut c = after_three_writes(Server { node, effects: Vec::new(), disk: Vec::new() }).0;
    c.turn(vec![Input::Tick]);
    c
}

/// Returns server c after it has left the star to a and b, in epoch 2.
fn former_member(replicas: usize, bug: Option<DropBug>) -> Server {
    let mut c = member(replicas, bug);
    c.turn(vec![state(1, 2, [&[0, 1], &[], &[]], |_| {})]);
    c
}

/// Counts from the second after the ticks of the set-up.
fn second(number: u64) -> Time {
    Time::ZERO + Duration::from_secs(1 + number)
}

impl Server {
    /// Runs a tick in each of these seconds, after these replies of the members.
    fn tick_with_replies(&mut self, seconds: Range<u64>, epoch: u64, replies: &[(ServerId, CopyState)]) {
        for now in seconds.map(second) {
            let replies = replies.iter().map(|(server, state)| from(*server, epoch, Body::Copy(*state), b""));
            self.turn_at(now, replies.chain([Input::Tick]).collect());
        }
    }

    fn object_count(&self) -> usize {
        self.node.store().objects().count()
    }

    /// Returns the reply of this member to a former one.
    fn copy_state(&mut self) -> Option<CopyState> {
        self.turn(vec![from(A, 1, Body::AskCopy, b"")]);
        self.sent().into_iter().find_map(|(_, body, _)| match body {
            Body::Copy(state) => Some(state),
            _ => None,
        })
    }
}

#[test]
fn a_copy_is_dropped_in_steps_after_the_grace_period() {
    let mut c = former_member(2, None);
    c.tick_with_replies(0..10, 2, BOTH_VERIFIED);
    assert_eq!(c.object_count(), 3);
    c.tick_with_replies(10..12, 2, BOTH_VERIFIED);
    assert_eq!(c.object_count(), 2);
    c.tick_with_replies(12..16, 2, &[]);
    assert_eq!(c.object_count(), 0);
    assert_eq!(c.restart(2, None).object_count(), 0);
}

#[test]
fn every_member_must_confirm_its_copy() {
    let is_dropped = |bug, other: Option<CopyState>| {
        let mut c = former_member(2, bug);
        let replies: Vec<_> = other.map(|state| (B, state)).into_iter().chain([(A, CopyState::Verified)]).collect();
        c.tick_with_replies(0..30, 2, &replies);
        c.object_count() < 3
    };
    assert!(is_dropped(Some(DropBug::UnconfirmedMemberIgnored), None), "the test detects the planted bug");
    for other in [None, Some(CopyState::Verifying), Some(CopyState::Damaged), Some(CopyState::Unsynced)] {
        assert!(!is_dropped(None, other), "{other:?}");
    }
}

#[test]
fn old_confirmations_do_not_count() {
    let mut c = former_member(2, None);
    c.tick_with_replies(0..5, 2, BOTH_VERIFIED);
    c.tick_with_replies(5..30, 2, &[(A, CopyState::Verified)]);
    c.tick_with_replies(30..39, 2, BOTH_VERIFIED);
    c.turn_at(second(39), vec![state(1, 3, [&[0, 1], &[], &[]], |_| {})]);
    c.tick_with_replies(39..60, 2, BOTH_VERIFIED);
    assert_eq!(c.object_count(), 3);
}

#[test]
fn a_copy_stays_while_the_star_has_fewer_replicas_than_configured() {
    let is_dropped = |bug| {
        let mut c = former_member(3, bug);
        c.tick_with_replies(0..30, 2, BOTH_VERIFIED);
        c.object_count() < 3
    };
    assert!(is_dropped(Some(DropBug::MissingReplicaIgnored)), "the test detects the planted bug");
    assert!(!is_dropped(None));
}

#[test]
fn replicas_are_called_too_few_only_if_their_number_is_known() {
    let mut c = former_member(3, None);
    assert!(c.node.status().storage.moved[0].reason.contains("fewer replicas"));
    c.node.config.drop_policy = Some(DropPolicy::new(None));
    assert!(c.node.status().storage.moved[0].reason.contains("has not adopted"));
}

#[test]
fn a_drained_server_names_the_drain_as_the_reason_for_its_objects() {
    let mut c = member(3, None);
    c.turn(vec![state(1, 2, [&[0, 1], &[], &[]], |cluster| cluster.servers[2].standing = Standing::Draining)]);
    assert!(c.node.status().storage.moved[0].reason.contains("fewer replicas"));
    c.node.config.drop_policy = Some(DropPolicy::new(None));
    assert!(c.node.status().storage.moved[0].reason.starts_with("a drained server keeps them"));
}

#[test]
fn a_member_with_a_damaged_value_confirms_nothing() {
    let reply = |bug| {
        let mut c = member(2, bug);
        assert_eq!(c.copy_state(), Some(CopyState::Verified));
        c.node.store_mut().damage_value(&Key::new("k2"));
        c.copy_state()
    };
    assert_eq!(reply(Some(DropBug::DamageIgnored)), Some(CopyState::Verified), "the test detects the planted bug");
    assert_eq!(reply(None), Some(CopyState::Damaged));
}

#[test]
fn a_partly_dropped_copy_is_never_offered_after_a_power_failure() {
    let offers_its_order = |bug| {
        let mut c = former_member(2, bug);
        c.tick_with_replies(0..12, 2, BOTH_VERIFIED);
        c.node.store_mut().want_snapshot(StarId(0));
        c.turn_at(second(12), Vec::new());
        let snapshots = c.node.store_mut().take_snapshots();
        let c = Server::start_from(&snapshots, 2, c.disk, None);
        assert!(c.object_count() < 3);
        c.node.claims().iter().any(|claim| claim.log.is_some_and(|log| log.ready > Seq(0)))
    };
    assert!(offers_its_order(Some(DropBug::OrderKept)), "the test detects the planted bug");
    assert!(!offers_its_order(None));
}

#[test]
fn a_server_that_joins_again_first_ends_its_drop() {
    let objects_at_first_request = |bug| {
        let mut c = former_member(2, bug);
        c.tick_with_replies(0..12, 2, BOTH_VERIFIED);
        c.turn_at(second(12), vec![state(1, 3, [&[0, 1], &[], &[2]], |_| {})]);
        for now in 12..30 {
            if c.sent().iter().any(|(_, body, _)| matches!(body, Body::CatchUp { .. })) {
                return c.object_count();
            }
            c.turn_at(second(now), vec![Input::Tick]);
        }
        panic!("it never catches up");
    };
    assert!(objects_at_first_request(Some(DropBug::CatchUpDuringDrop)) > 0, "the test detects the planted bug");
    assert_eq!(objects_at_first_request(None), 0);
}
