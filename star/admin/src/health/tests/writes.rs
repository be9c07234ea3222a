//! Tests of stalled writes, and of replicas that differ.

use star_core::status::ScrubStatus;

use super::*;

impl Case {
    fn oldest_write(self, names: &str, age_ms: u64) -> Self {
        self.status(names, |own| own.stars[0].oldest_write_ms = age_ms)
    }
}

#[test]
fn an_old_write_or_a_failed_test_write_is_a_problem() {
    let young = three().oldest_write("a", 4999).assess();
    assert_eq!((young.level, young.oldest_write_ms), (Level::Ok, 4999));

    let old = three().oldest_write("a", 5000).oldest_write("b", 7000).assess();
    assert!(old.summary.starts_with("Degraded: writes at a and b fail or wait: the oldest has waited for 7s; check"));
    assert_eq!((kinds(&old), old.oldest_write_ms), (vec![ProblemKind::Stalled], 7000));

    let mut status = three().gathered();
    status.failed_test_writes.insert("c".to_owned(), "has not committed within 2s".to_owned());
    let summary = judge(&status).summary;
    assert!(summary.starts_with("Degraded: writes at c fail or wait: a test write has not committed"), "{summary}");
    assert!(summary.contains("MTU"), "{summary}");
}

#[test]
fn stalled_writes_are_reported_only_if_nothing_explains_them() {
    use ProblemKind::{Disk, Down, NoLease, Overloaded, Silent, Stalled};
    let damaged = JournalUsage { damaged_values: 1, ..JournalUsage::default() };
    let table = [
        (three().down("c"), vec![Silent]),
        (three().no_lease("c"), vec![NoLease]),
        (three().status("b", |own| own.is_overloaded = true), vec![Overloaded]),
        (three().disk("b", JournalUsage { is_tight: true, ..JournalUsage::default() }), vec![Disk]),
        (three().disk("b", damaged), vec![Disk, Stalled]),
        // No write waits for a server that is in no shard.
        (without_c().down("c"), vec![Stalled, Down]),
    ];
    for (case, expected) in table {
        assert_eq!(kinds(&case.oldest_write("a", 60_000).assess()), expected);
    }
}

#[test]
fn replicas_that_differ_are_a_problem() {
    let with = |differences| {
        three().status("a", |own| own.stars[0].scrub = Some(ScrubStatus { differences, ..ScrubStatus::default() }))
    };
    assert_eq!(with(0).assess().level, Level::Ok);
    let health = with(2).assess();
    assert_eq!(kinds(&health), [ProblemKind::ReplicasDiffer]);
    assert!(health.summary.starts_with("Degraded: the replicas of 1 shard differ in 2 objects; run `star scrub`"));
}
