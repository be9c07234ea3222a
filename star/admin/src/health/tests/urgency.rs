//! Tests of the order of problems, and of advice.

use star_core::gateways::{Entry, Heartbeat};

use super::*;

impl Case {
    /// Makes all servers report one gateway, which has been silent for so long.
    fn gateway(self, silent_ms: u64, certificate_expires_s: Option<u64>) -> Self {
        let heartbeat = Heartbeat { name: "g".to_owned(), certificate_expires_s, ..Heartbeat::default() };
        let entry = Entry { heartbeat, silent_ms, is_loaded: false };
        self.status("*", |own| own.gateways = Some(vec![entry.clone()]))
    }
}

#[test]
fn what_fails_requests_comes_before_what_costs_a_copy() {
    use ProblemKind::{ConnectionLimit, Disk, Down, Gateway, Overloaded};
    let at_limit = |case: Case| case.status("a", |own| own.reached_connections_max = Some(100));
    let case = without_c().down("c").gateway(60_000, None).status("b", |own| own.is_overloaded = true);
    assert!(case.assess().summary.starts_with("Degraded: gateway g has sent no heartbeat"));
    let health = at_limit(case).assess();
    assert_eq!(kinds(&health), [ConnectionLimit, Gateway, Overloaded, Down]);
    assert!(health.summary.starts_with("Degraded: a refuses new clients, because all of its 100 connections"));

    let damaged = JournalUsage { damaged_values: 1, ..JournalUsage::default() };
    assert_eq!(kinds(&three().gateway(60_000, None).disk("a", damaged).assess()), [Disk, Gateway]);

    let full = JournalUsage { is_tight: true, ..JournalUsage::default() };
    let four = || cluster("a b c d", "a b c", &["a b"]).spare("c").down("d");
    assert_eq!(kinds(&four().disk("a", full).assess()), [Disk, Down]);
    assert_eq!(kinds(&four().disk("c", full).assess()), [Down, Disk], "no write needs the disk of c");

    let outage = at_limit(three().no_lease("*")).assess();
    assert!(outage.level == Level::Unavailable && outage.summary.starts_with("Unavailable"), "{outage:?}");
}

#[test]
fn advice_leaves_the_cluster_well() {
    const LEASE: &str = "the lease of 600 ms is too short for the round trip of 200 ms to b: set it";
    const CLOCK: &str = "its clock is 9 s behind that of b: synchronize the clocks";
    let case = three()
        .warning("a", WarningKind::ShortLease, LEASE)
        .warning("a", WarningKind::ClockSkew, CLOCK)
        .disk("b", JournalUsage::default())
        .gateway(0, Some(1));
    let mut status = case.gathered();
    status.servers[1].has_lost_store = true;
    let health = judge(&status);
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
