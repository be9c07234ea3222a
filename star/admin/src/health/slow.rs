//! Finds the servers that delay writes, and those that are demoted for it. Their peers report them in the cluster document.

use std::collections::{BTreeMap, BTreeSet};

use star_core::{
    planted::is_planted,
    view::{Impairment, ServerRecord, Symptom},
};

use super::{Problem, ProblemKind, cluster::Cluster, problem::subject};

/// The reports about one server, whichever of its write threads they name.
#[derive(Default)]
struct Reports<'a> {
    reporters: BTreeSet<&'a str>,
    /// The most specific symptom.
    symptom: Option<Symptom>,
    is_demotion_off: bool,
}

/// Returns what a server with this symptom does, and what to check.
fn describe(symptom: Option<Symptom>) -> (&'static str, &'static str) {
    const LOAD: &str = "check its CPU load, its disk and its network";
    match symptom {
        Some(Symptom::Flapping) => ("keeps losing its lease", LOAD),
        Some(Symptom::Overdue) => {
            ("does not acknowledge writes in time", "check its network for packet loss or a wrong MTU, and its disk")
        }
        Some(Symptom::Slow) | None => ("is slow", LOAD),
    }
}

pub(super) fn find(cluster: &Cluster<'_>) -> Vec<Problem> {
    if is_planted("status-ignores-slow-servers") {
        return Vec::new();
    }
    let all = collect_reports(cluster);
    let mut problems = Vec::new();
    // A refused connection shows that a server is down, whatever the document still says about it.
    let may_run = |name: &str| cluster.answers.contains_key(name) || cluster.has_timed_out(name);
    let servers = cluster.records().filter(|record| record.machine.is_empty() && may_run(&record.name));
    for record in servers {
        let reports = all.get(record.name.as_str());
        if !record.is_demoted() {
            problems.extend(reports.and_then(|reports| delaying(cluster, record, reports, &all)));
        } else if record.standing.is_active() {
            problems.push(demoted(cluster, &record.name, reports));
        }
    }
    problems
}

/// Returns the reports by the name of the reported server. No write passes a demoted server, so its own reports do not count.
fn collect_reports<'a>(cluster: &Cluster<'a>) -> BTreeMap<&'a str, Reports<'a>> {
    let mut all = BTreeMap::<&str, Reports<'_>>::new();
    for reporter in cluster.records().filter(|record| cluster.is_alive(record) && !record.is_demoted()) {
        for other in cluster.records().filter(|other| other.machine_name() != reporter.machine_name()) {
            let Some(symptom) = reporter.symptom_of(other.id) else { continue };
            let reports = all.entry(other.machine_name()).or_default();
            reports.reporters.insert(reporter.machine_name());
            reports.symptom = reports.symptom.max(Some(symptom));
            reports.is_demotion_off |= reporter.reports(Impairment::DemotionOff);
        }
    }
    all
}

fn demoted(cluster: &Cluster<'_>, name: &str, reports: Option<&Reports<'_>>) -> Problem {
    let (why, check) = describe(reports.and_then(|reports| reports.symptom));
    let timeout = if cluster.has_timed_out(name) { " Its status request has timed out too." } else { "" };
    let action = format!(
        "{check}.{timeout} Writes have one copy fewer, unless a spare server replaces it. It returns by itself once it has \
         recovered"
    );
    Problem::new(ProblemKind::Demoted, &[name], format!("{name} is demoted because it {why}"), action)
}

/// Returns the problem of a reported server that is not demoted, if writes wait for it.
fn delaying(
    cluster: &Cluster<'_>,
    record: &ServerRecord,
    reports: &Reports<'_>,
    all: &BTreeMap<&str, Reports<'_>>,
) -> Option<Problem> {
    let name = record.name.as_str();
    let threads = || cluster.records().filter(|thread| thread.machine_name() == name);
    let is_flapping = reports.symptom == Some(Symptom::Flapping);
    // A flapping server is in no star for a moment after each lost lease.
    let is_rejoining = is_flapping && cluster.answers.contains_key(name) && cluster.state?.is_active(record.id);
    if !is_rejoining && threads().all(|thread| cluster.memberships(thread) == 0) {
        return None;
    }
    // A sick server may take a healthy one for slow. Of two that report each other, the one with more reporters is at fault.
    let counter_reports = |other: &str| all.get(other).filter(|its| its.reporters.contains(name));
    let is_credible =
        |other: &&str| counter_reports(other).is_none_or(|its| its.reporters.len() <= reports.reporters.len());
    let reporters: Vec<&str> = reports.reporters.iter().copied().filter(is_credible).collect();
    match reporters[..] {
        [] => None,
        [other] if !is_flapping && counter_reports(other).is_some_and(|its| its.reporters.len() == 1) => {
            let cause = format!("writes wait for the link between {name} and {other}, which report each other as slow");
            let action =
                "check the network between them for packet loss or a wrong MTU, and the CPU load and the disks of both";
            (name < other).then(|| Problem::new(ProblemKind::Slow, &[name, other], cause, action))
        }
        _ => {
            let (symptom, check) = describe(reports.symptom);
            let cause =
                format!("writes wait for {name}, which {symptom}, as {}", subject(&reporters, "reports", "report"));
            let demotion = if reports.is_demotion_off {
                "It is not demoted, because [replication] demote_slow_servers is false"
            } else {
                "It is demoted if enough peers report it and enough copies remain, so start any server that is down"
            };
            let action = format!("{check}. {demotion}. `star server drain {name}` takes it out of its shards");
            Some(Problem::new(ProblemKind::Slow, &[name], cause, action))
        }
    }
}
