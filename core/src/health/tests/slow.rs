//! Tests of servers that delay writes, and of demoted ones.

use super::*;
use crate::view::{
    Impairment,
    Symptom::{self, Flapping, Slow},
};

impl Case {
    /// Makes each of the servers `reporters` report the server `other`.
    fn report(self, reporters: &str, other: &str, symptom: Symptom) -> Self {
        let impairment = Impairment::Peer(self.state.server_named(other).unwrap().id, symptom);
        self.impair(reporters, impairment)
    }

    fn impair(self, names: &str, impairment: Impairment) -> Self {
        self.state(|state| {
            for record in state.servers.iter_mut().filter(|record| names.split(' ').any(|name| name == record.name)) {
                record.report(impairment);
            }
        })
    }

    /// Judges the cluster as if the requests to all servers without a status had timed out.
    fn assess_with_timeouts(&self) -> Assessment {
        let mut probes = self.probes();
        for probe in &mut probes {
            probe.has_timed_out = probe.status.is_none();
        }
        assess(&probes)
    }
}

fn c_demoted(symptom: Symptom) -> Case {
    without_c().report("a b", "c", symptom).state(|state| state.servers[2].set_demoted(true))
}

fn kinds(health: &Assessment) -> Vec<ProblemKind> {
    health.problems.iter().map(|problem| problem.kind).collect()
}

#[test]
fn a_reported_server_is_named_with_the_reason_why_it_is_not_demoted() {
    let reported = || three().report("a b", "c", Slow);
    let by_both = "which is slow, as a and b report";
    let table = [
        (reported().impair("a", Impairment::DemotionOff), by_both, "[replication] demote_slow_servers is false"),
        (three().report("a", "c", Slow), "which is slow, as a reports", "only a reports it so far. If no other"),
        (
            cluster("a c", "a", &["a c"]).report("a", "c", Flapping).no_lease("c"),
            "which keeps losing its lease, as a reports",
            "its stars would keep too few replicas",
        ),
    ];
    for (case, symptom, why) in table {
        let health = case.assess_with_timeouts();
        assert!(
            health.summary.starts_with(&format!("Degraded: writes wait for c, {symptom}; check its")),
            "{health:?}"
        );
        assert!(health.summary.contains(&format!("It is not demoted, because {why}")), "{health:?}");
        assert_eq!(kinds(&health), [ProblemKind::Slow], "{health:?}");
    }
}

#[test]
fn a_server_that_all_peers_report_is_about_to_be_demoted() {
    let reported = || three().report("a b", "c", Slow);
    let threads = cluster("a a.1 b b.1 c c.1", "a b c", &["a b c", "a.1 b.1 c.1"]);
    for case in
        [reported(), reported().report("c", "a", Slow), reported().down("c"), threads.report("a.1 b.1", "c.1", Slow)]
    {
        let health = case.assess_with_timeouts();
        let start = "Degraded: writes wait for c, which is slow, as a and b report; check its";
        assert!(health.summary.starts_with(start), "{health:?}");
        assert!(health.summary.contains("It is about to be demoted"), "{health:?}");
        assert_eq!(kinds(&health), [ProblemKind::Slow], "{health:?}");
    }
}

#[test]
fn no_demotion_is_announced_without_both_majorities() {
    let five = |members: &str| cluster("a b c d e", "a b c d e", &[members]).report("a b", "c", Slow);
    for case in [five("a b c d e"), five("a b c").down("d e")] {
        let health = case.assess();
        assert!(health.summary.contains("It is not demoted, because that needs a majority"), "{health:?}");
    }
}

#[test]
fn two_servers_that_report_each_other_have_a_slow_link() {
    let health = three().report("a", "c", Slow).report("c", "a", Slow).assess();
    assert!(health.summary.starts_with("Degraded: writes wait for the link between a and c"), "{health:?}");
    assert_eq!(kinds(&health), [ProblemKind::Slow]);
    assert_eq!(health.problems[0].servers, ["a", "c"]);
}

#[test]
fn stale_reports_do_not_count() {
    let table = [
        (three().report("a", "c", Slow).no_lease("a"), ProblemKind::NoLease),
        (without_c().report("c", "a", Slow).down("c"), ProblemKind::Down),
        (without_c().report("a b", "c", Flapping).down("c"), ProblemKind::Down),
        (c_demoted(Slow).down("c"), ProblemKind::Down),
        (c_demoted(Slow).report("c", "a", Slow), ProblemKind::Demoted),
    ];
    for (case, kind) in table {
        assert_eq!(kinds(&case.assess()), [kind]);
    }
    assert_eq!(without_c().report("a b", "c", Slow).standing(2, Standing::Draining).assess().level, Level::Ok);
}

#[test]
fn a_demoted_server_is_called_nothing_else() {
    let table = [
        (c_demoted(Slow), "is slow"),
        (c_demoted(Slow).down("c"), "is slow"),
        (c_demoted(Slow).impair("c", Impairment::Disk).disk("c", JournalUsage::default()), "is slow"),
        (c_demoted(Flapping).no_lease("c"), "keeps losing its lease"),
    ];
    for (case, why) in table {
        let health = case.assess_with_timeouts();
        assert!(health.summary.starts_with(&format!("Degraded: c is demoted because it {why}, and ")), "{health:?}");
        assert!(health.summary.contains("one copy fewer") && health.summary.contains("returns by itself"));
        assert_eq!(kinds(&health), [ProblemKind::Demoted], "{health:?}");
    }
}

#[test]
fn a_slow_server_outranks_one_that_is_down() {
    let health = cluster("a b c", "a b c", &["b c"]).report("b", "c", Slow).down("a").assess();
    assert_eq!(kinds(&health), [ProblemKind::Slow, ProblemKind::Down]);
    assert!(health.summary.contains("too few replicas. Start any server that is down"), "{health:?}");
}

#[test]
fn a_server_that_may_hang_is_not_called_down() {
    let table = [
        (without_c(), "Degraded: c does not answer, and one more failure"),
        (cluster("a b c", "a b c", &["a", "c"]), "Unavailable: star 1 is waiting for c, which does not answer"),
    ];
    for (case, start) in table {
        let summary = case.down("c").assess_with_timeouts().summary;
        assert!(summary.starts_with(start) && summary.contains("may hang"), "{summary}");
    }
}
