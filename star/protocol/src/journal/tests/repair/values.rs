//! Tests that a value which is damaged on disk is repaired from another server's copy, and that only its key fails if there is none.

use std::time::Duration;

use star_types::store::{Commit, ValueFault};

use super::*;

fn value(server: ServerId, bytes: Option<&[u8]>) -> Input<Message, Control> {
    let body = Body::Value { key: Key::new("k2"), version: Version(1), is_found: bytes.is_some() };
    from(server, 1, body, bytes.unwrap_or_default())
}

fn with_a_damaged_value() -> Server {
    let (mut c, _) = with_three_writes(None);
    c.node.store_mut().damage_value(&Key::new("k2"));
    c.sent();
    c.get("k2");
    assert_eq!(c.answer(), None, "the read waits");
    assert!(matches!(c.sent()[..], [(A, Body::AskValue { .. }, _)]));
    c
}

#[test]
fn a_damaged_value_is_fetched_and_checked() {
    let mut c = with_a_damaged_value();
    c.turn(vec![value(A, Some(b"wrong"))]);
    assert_eq!(c.answer(), None);
    c.turn(vec![value(B, Some(b"value"))]);
    assert_eq!(c.answer(), Some(Ok(Bytes::from_static(b"value"))));
}

#[test]
fn a_value_without_a_sound_copy_costs_only_its_key() {
    let mut c = with_a_damaged_value();
    c.turn(vec![value(A, None), value(B, None)]);
    assert_eq!(c.answer(), Some(Err(ErrorCode::Damaged)));
    c.get("k3");
    assert_eq!(c.answer(), Some(Ok(Bytes::from_static(b"value"))));

    // A learner gets the star with that key as damaged, not as missing.
    let since = Since::Objects { begun: None, after: None };
    c.turn(vec![from(
        A,
        1,
        Body::CatchUp { ask: 1, value_bytes_max: 0, since, kept: Vec::new(), last_kept: Seq(0) },
        b"",
    )]);
    let (_, part, values) = c.sent().pop().expect("an answer");
    let mut learner = Server::start(1, Vec::new(), None);
    learner.turn(vec![state(1, 1, [&[0, 1], &[], &[2]], |_| {}), from(A, 1, part, &values)]);
    let learner = learner.restart(2, None);
    assert_eq!(learner.node.store().value_fault(&Key::new("k2")), Some(ValueFault::Damaged));
    assert_eq!(learner.value("k3"), Some(&b"value"[..]));
}

#[test]
fn a_repair_does_not_fail_before_the_server_knows_the_others() {
    let mut c = with_three_writes(None).0.restart(2, None);
    c.node.store_mut().damage_value(&Key::new("k1"));
    c.turn(vec![Input::Tick]);
    assert!(c.node.replicas()[0].value_repairs.failed().is_empty());
}

#[test]
fn a_value_is_not_called_lost_while_a_learner_may_find_it() {
    let mut c = with_a_damaged_value();
    let install = from_leader(2, Body::Install { from: Seq(3), stamps: Vec::new() }, b"");
    c.turn(vec![state(1, 2, [&[0, 2], &[], &[1]], |_| {}), install]);
    c.turn(vec![value(A, None), value(B, None)]);
    assert_eq!(c.answer(), Some(Err(ErrorCode::NotServing)));
}

/// Damages `count` values, and answers the requests for them with this delay. Returns the most that were in flight.
fn most_in_flight(count: usize, delay: impl Fn(usize) -> Duration) -> usize {
    let (mut c, _) = with_three_writes(None);
    for key in (0..count).map(|number| Key::new(format!("lost-{number}"))) {
        let store = c.node.store_mut();
        let place = store.place(&key, StoredEncoding::Raw, 5).expect("space");
        store.fill(place, 0, b"value");
        store.publish(Commit::new(&key, place, Version(1)));
        store.damage_value(&key);
    }
    c.sent();
    c.turn(vec![Input::Tick]);
    let mut now = Time::ZERO;
    let mut most = 0;
    // There is no further tick.
    for round in 0.. {
        let reply = |(to, body, _)| match body {
            Body::AskValue { key, version } => {
                Some(from(to, 1, Body::Value { key, version, is_found: true }, b"value"))
            }
            _ => None,
        };
        let replies: Vec<_> = c.sent().into_iter().filter_map(reply).collect();
        if replies.is_empty() {
            break;
        }
        most = most.max(replies.len());
        now = now + delay(round);
        c.turn_at(now, replies);
    }
    assert_eq!(c.node.store().damaged_keys(None, 1), []);
    most
}

#[test]
fn replies_start_further_repairs_in_a_bounded_window() {
    assert_eq!(most_in_flight(4_000, |_| Duration::from_millis(1)), 1_024);
}

#[test]
fn the_window_stays_small_while_the_source_is_slow() {
    assert_eq!(most_in_flight(500, |round| Duration::from_millis(if round == 0 { 1 } else { 200 })), 32);
}
