use std::ops::Range;

use super::{
    FindingKind::{MissedTrouble, NotWellAfterRepair, ProvedNothing, WritesNotRecovered},
    *,
};

fn at_ms(ms: u64) -> Time {
    Time(ms * 1_000_000)
}

/// A run of 120 s with a fault from second 10 to 40. The status is taken every second, and reports trouble in `reported`.
fn run(reported: Range<u64>) -> Observations {
    let check = |second: u64| {
        let is_well = !reported.contains(&second);
        let first_line = if is_well { "All is well: 3 servers" } else { "Degraded: b is down" }.to_owned();
        Check { begin: at_ms(second * 1000), end: at_ms(second * 1000 + 100), has_succeeded: is_well, first_line }
    };
    let episode = Episode {
        fault: Fault::Kill,
        target: "server b".to_owned(),
        must_recover: true,
        packets: None,
        begin: at_ms(10_000),
        repaired: Some(at_ms(40_000)),
        end: None,
    };
    Observations { checks: (0..120).map(check).collect(), episodes: vec![episode], ..Observations::default() }
}

/// Adds a request in each of these seconds, which fails after `takes_ms`.
fn failing(mut seen: Observations, seconds: impl Iterator<Item = u64>, takes_ms: u64) -> Observations {
    seen.troubles.extend(seconds.map(|second| Trouble {
        symptom: Symptom::FailedRequest,
        begin: at_ms(second * 1000),
        end: at_ms(second * 1000 + takes_ms),
        text: "a write to shard 0: NO_SPACE".to_owned(),
    }));
    seen
}

/// Adds a write in each of these seconds, which fails after two.
fn failing_writes(mut seen: Observations, seconds: impl Iterator<Item = u64>) -> Observations {
    let failed = failing(Observations::default(), seconds, 2000).troubles;
    seen.troubles.extend(failed.into_iter().map(|trouble| Trouble { symptom: Symptom::FailedWrite, ..trouble }));
    seen
}

fn kinds(seen: &Observations) -> Vec<FindingKind> {
    Verdict::of(seen).findings.iter().map(|finding| finding.kind).collect()
}

#[test]
fn a_status_may_be_late_by_less_than_the_limits() {
    let verdict = Verdict::of(&failing(run(25..100), 10..40, 0));
    assert!(verdict.findings.is_empty(), "{verdict:?}");
    let fault = &verdict.faults[0];
    assert_eq!((fault.due_checks, fault.reported_after_ms, fault.well_after_ms), (14, Some(15_100), Some(60_100)));
    assert_eq!(fault.symptoms, BTreeMap::from([(Symptom::FailedRequest, 30)]));
}

#[test]
fn a_status_that_is_late_or_ends_early_misses_trouble() {
    for reported in [26..40, 10..38, 0..0] {
        assert_eq!(kinds(&failing(run(reported.clone()), 10..40, 0)), [MissedTrouble], "{reported:?}");
    }
    assert_eq!(kinds(&failing(run(10..40), 10..50, 0)), [MissedTrouble], "the trouble outlasts the fault");
}

#[test]
fn requests_that_time_out_do_not_lengthen_the_trouble() {
    assert_eq!(kinds(&failing(run(27..39), 10..40, 2000)), []);
}

#[test]
fn trouble_must_not_be_reported_a_minute_after_the_repair() {
    let mut seen = failing(run(10..101), 10..40, 0);
    assert_eq!(kinds(&seen), [NotWellAfterRepair]);
    let next = Episode { begin: at_ms(90_000), repaired: None, ..seen.episodes[0].clone() };
    seen.episodes.push(next);
    assert_eq!(kinds(&seen), [], "the report is about the next fault");
    seen.episodes.pop();
    seen.episodes[0].end = Some(at_ms(90_000));
    assert_eq!(kinds(&seen), [], "the report is about a restart");
}

#[test]
fn the_exit_code_and_the_first_line_must_both_be_true() {
    for (second, kind) in [(30, MissedTrouble), (110, NotWellAfterRepair)] {
        for (has_succeeded, first_line) in [(true, "Degraded"), (false, "All is well")] {
            let mut seen = failing(run(10..40), 10..40, 0);
            seen.checks[second].has_succeeded = has_succeeded;
            seen.checks[second].first_line = first_line.to_owned();
            assert_eq!(kinds(&seen), [kind], "{:?}", seen.checks[second]);
        }
    }
}

#[test]
fn a_fault_without_lasting_trouble_proves_nothing() {
    assert_eq!(kinds(&run(10..40)), [ProvedNothing]);
    assert_eq!(kinds(&failing(run(0..0), 10..20, 0)), [ProvedNothing]);
    assert_eq!(kinds(&failing(run(0..0), (10..40).step_by(4), 0)), [ProvedNothing], "the trouble has gaps");
}

#[test]
fn a_network_fault_may_be_absorbed_but_must_hit_packets() {
    let kinds_with = |mut seen: Observations, packets: u64| {
        seen.episodes[0].packets = Some(packets);
        kinds(&seen)
    };
    assert_eq!(kinds_with(run(0..0), 1), []);
    assert_eq!(kinds_with(run(0..0), 0), [ProvedNothing]);
    assert_eq!(kinds_with(failing(run(0..0), 10..40, 0), 1), [MissedTrouble]);
}

#[test]
fn writes_must_recover_within_half_a_minute_and_keep_succeeding() {
    let long_fault = |must_recover: bool| {
        let mut seen = failing(run(10..75), 10..70, 0);
        seen.episodes[0].repaired = Some(at_ms(70_000));
        seen.episodes[0].must_recover = must_recover;
        seen
    };
    let verdict = Verdict::of(&failing_writes(long_fault(true), 10..40));
    assert!(verdict.findings.is_empty(), "{verdict:?}");
    assert_eq!(verdict.faults[0].writes_failed_for_ms, Some(31_000));
    assert_eq!(kinds(&failing_writes(long_fault(true), 10..41)), [WritesNotRecovered]);
    assert_eq!(kinds(&failing_writes(long_fault(true), (10..20).chain([60]))), [WritesNotRecovered], "a relapse");
    assert_eq!(kinds(&failing_writes(long_fault(true), 69..71)), [], "the fault has ended");
    assert_eq!(kinds(&failing_writes(long_fault(false), 10..70)), [], "too few servers remain");
}

#[test]
fn a_fault_lasts_until_the_status_and_the_writes_are_judged() {
    let repaired_at = |fault: Fault, trouble_until: u64, writes_fail_until: u64, fault_min: u64| {
        (10..120).find(|second: &u64| {
            let now = at_ms(*second * 1000);
            let mut seen = failing_writes(failing(run(10..120), 10..trouble_until, 0), 10..writes_fail_until);
            seen.episodes[0].fault = fault;
            seen.episodes[0].repaired = None;
            seen.checks.retain(|check| check.end <= now);
            seen.troubles.retain(|trouble| trouble.end <= now);
            seen.is_judged(Duration::from_secs(fault_min), now)
        })
    };
    assert_eq!(repaired_at(Fault::Size, 120, 0, 1), Some(30), "five checks were due");
    assert_eq!(repaired_at(Fault::Size, 120, 0, 60), Some(70));
    assert_eq!(repaired_at(Fault::Size, 120, 30, 1), Some(36), "writes have been well for 5 s");
    assert_eq!(repaired_at(Fault::Size, 120, 120, 60), Some(42), "a finding");
    assert_eq!(repaired_at(Fault::Reset, 0, 0, 1), Some(41), "it is absorbed");
    assert_eq!(repaired_at(Fault::Kill, 0, 0, 1), Some(101));
}

#[test]
fn writes_are_slow_only_if_many_take_far_longer_than_the_machine_explains() {
    let kinds_with = |healthy_ms: u64, slow_of_ten: u64, client_delay_ms: u64| {
        let mut seen = run(0..0);
        let write = |number: u64| {
            let is_slow = (200..800).contains(&number) && number % 10 < slow_of_ten;
            let end = at_ms(number * 50 + if is_slow { 200 } else { healthy_ms });
            Write { begin: at_ms(number * 50), end, client_delay: Duration::from_millis(client_delay_ms) }
        };
        seen.writes = (0..2400).map(write).collect();
        kinds(&seen)
    };
    assert_eq!(kinds_with(5, 4, 1), [MissedTrouble]);
    assert_eq!(kinds_with(5, 1, 1), [ProvedNothing], "few writes are slow");
    assert_eq!(kinds_with(60, 4, 1), [ProvedNothing], "the healthy cluster is slow too");
    assert_eq!(kinds_with(5, 4, 30), [ProvedNothing], "the machine is overloaded");
}

#[test]
fn the_next_fault_waits_for_the_status_and_the_client() {
    let is_calm = |mut seen: Observations, second: u64| {
        let now = at_ms(second * 1000);
        seen.checks.retain(|check| check.end <= now);
        seen.why_not_calm(at_ms(40_000), now).is_none()
    };
    assert!(!is_calm(run(0..0), 44) && is_calm(run(0..0), 45));
    assert!(!is_calm(run(10..50), 54) && is_calm(run(10..50), 55));
    assert!(!is_calm(failing(run(0..0), 10..50, 0), 53) && is_calm(failing(run(0..0), 10..50, 0), 54));
}
