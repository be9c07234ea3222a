//! Tests of the order of problems, and of advice.

use super::*;

fn problem(kind: ProblemKind) -> Problem {
    Problem::new(kind, &[], format!("{kind:?}"), "act")
}

#[test]
fn what_fails_requests_comes_before_what_costs_a_copy() {
    use ProblemKind::{Disk, Down, FewReplicas, Gateway, StoreFull};
    let kinds = |health: &Assessment| health.problems.iter().map(|problem| problem.kind).collect::<Vec<_>>();
    let mut health = without_c().down("c").assess();
    for (kind, first) in [(FewReplicas, "c is down"), (StoreFull, "StoreFull; act."), (Gateway, "StoreFull; act.")] {
        health.add(problem(kind));
        assert!(health.summary.starts_with(&format!("Degraded: {first}")), "{health:?}");
    }
    assert_eq!(kinds(&health), [StoreFull, Gateway, Down, FewReplicas]);

    let full = JournalUsage { is_tight: true, ..JournalUsage::default() };
    let four = || cluster("a b c d", "a b c", &["a b"]).down("d");
    assert_eq!(kinds(&four().disk("a", full).assess()), [Disk, Down]);
    assert_eq!(kinds(&four().disk("c", full).assess()), [Down, Disk], "no write needs the disk of c");

    let mut outage = three().no_lease("*").assess();
    outage.add(problem(StoreFull));
    assert!(outage.level == Level::Unavailable && outage.summary.starts_with("Unavailable"), "{outage:?}");
}

#[test]
fn advice_leaves_the_cluster_well() {
    const LEASE: &str = "the lease of 600 ms is too short for the round trip of 200 ms to b: set it";
    const CLOCK: &str = "its clock is 9 s behind that of b: synchronize the clocks";
    let case = three()
        .warning("a", WarningKind::ShortLease, LEASE)
        .warning("a", WarningKind::ClockSkew, CLOCK)
        .disk("b", JournalUsage::default());
    let mut probes = case.probes();
    probes[1].has_lost_store = true;
    let mut health = assess(&probes);
    health.add(problem(ProblemKind::Certificate));
    assert!(health.level == Level::Ok && health.problems.is_empty(), "{health:?}");
    assert!(health.summary.starts_with("All is well"), "{health:?}");
    let kinds: Vec<_> = health.advice.iter().map(|advice| advice.kind).collect();
    assert_eq!(kinds, [ProblemKind::StoreFile, ProblemKind::ShortLease, ProblemKind::Clock, ProblemKind::Certificate]);
    assert_eq!(
        health.advice[2].to_string(),
        "a reports that its clock is 9 s behind that of b; synchronize the clocks"
    );

    let health = three().warning("a", WarningKind::ClockSkew, CLOCK).note("a", "a disk has failed; mount it").assess();
    assert_eq!((health.level, health.problems[0].action.as_str()), (Level::Degraded, "a disk has failed; mount it"));
}
