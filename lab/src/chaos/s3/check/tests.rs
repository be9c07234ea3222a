use Condition::{Always, IfMatch, IfNoneMatch};
use Event::{Delete, Found, NotFound, Put, Rejected};
use star_history::random::Random;

use super::*;

fn done(event: Event, call: u64, ret: u64) -> Operation {
    Operation { gateway: 0, event, call, ret: Some(ret) }
}

fn unknown(event: Event, call: u64) -> Operation {
    Operation { gateway: 0, event, call, ret: None }
}

#[test]
fn a_stale_read_is_rejected() {
    for change in [Put(2, Always), Delete] {
        let read_at = |call| check(&[done(Put(1, Always), 0, 1), done(change, 2, 3), done(Found(1), call, 5)]);
        assert_eq!((read_at(3), read_at(4)), (Ok(()), Err(Failure::Violation(2))));
    }
}

#[test]
fn two_winners_are_rejected() {
    for (first, condition) in [(Delete, IfNoneMatch), (Put(1, Always), IfMatch(1))] {
        let race = |other| check(&[done(first, 0, 1), done(Put(2, condition), 2, 5), done(other, 2, 6)]);
        assert_eq!((race(Rejected(condition)), race(Put(3, condition))), (Ok(()), Err(Failure::Violation(2))));
    }
}

#[test]
fn an_unknown_operation_takes_effect_at_most_once() {
    let events = [Put(1, Always), NotFound, Put(2, Always), NotFound];
    let mut history = vec![unknown(Delete, 0)];
    history.extend(events.into_iter().zip(1..).map(|(event, time)| done(event, time, time)));
    assert_eq!((check(&history[..4]), check(&history)), (Ok(()), Err(Failure::Violation(4))));
}

#[test]
fn many_unknown_operations_do_not_exhaust_the_search() {
    let events = (0..100).flat_map(|body| [Put(body, Always), Put(100 + body, IfNoneMatch), Delete]);
    let mut history: Vec<_> = events.map(|event| unknown(event, 0)).collect();
    history.extend([done(Rejected(IfNoneMatch), 1, 2), done(NotFound, 3, 4), done(Found(999), 5, 6)]);
    assert_eq!(check(&history), Err(Failure::Violation(302)));
}

/// Tries every order.
fn has_order(rest: &[Operation], object: Option<BodyId>) -> bool {
    let Some(first_return) = rest.iter().filter_map(|operation| operation.ret).min() else { return true };
    rest.iter().enumerate().any(|(index, next)| {
        next.call <= first_return
            && next.event.is_possible(object)
            && has_order(&[&rest[..index], &rest[index + 1..]].concat(), next.event.apply(object))
    })
}

#[test]
fn the_check_agrees_with_brute_force() {
    let mut random = Random::new(1);
    let mut passed = 0;
    for _ in 0..20_000 {
        let operation = |body| {
            let other = random.below(7);
            let call = random.below(12);
            let condition = *random.pick(&[IfNoneMatch, IfMatch(other)]);
            let events = [Put(body, Always), Put(body, condition), Delete, Found(other), NotFound, Rejected(condition)];
            match events[random.weighted(&[3, 2, 2, 1, 2, 2])] {
                event @ (Put(..) | Delete) if random.below(2) == 0 => unknown(event, call),
                event => done(event, call, call + random.below(4)),
            }
        };
        let history: Vec<_> = (0..7).map(operation).collect();
        let expected = has_order(&history, None);
        assert_eq!(check(&history).is_ok(), expected, "{history:#?}");
        passed += u32::from(expected);
    }
    assert!((2_000..18_000).contains(&passed), "{passed}");
}
