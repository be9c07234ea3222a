//! Finds the servers that delay writes, and those that are demoted for it. Their peers report them in the cluster document.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Problem, ProblemKind,
    cluster::Cluster,
    text::{list, plural},
};
use crate::{
    planted::is_planted,
    view::{Impairment, ServerRecord, Symptom, View},
};

const WHAT_TO_CHECK: &str = "check its CPU load, its disk and its network";

/// A demotion leaves a star at least this many replicas.
const REPLICAS_LEFT_MIN: usize = 2;

/// The reports about one server, whichever of its write threads they name.
#[derive(Default)]
struct Reports<'a> {
    reporters: BTreeSet<&'a str>,
    is_flapping: bool,
    is_demotion_off: bool,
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
            reports.is_flapping |= symptom == Symptom::Flapping;
            reports.is_demotion_off |= reporter.reports(Impairment::DemotionOff);
        }
    }
    all
}

fn demoted(cluster: &Cluster<'_>, name: &str, reports: Option<&Reports<'_>>) -> Problem {
    let why = if reports.is_some_and(|reports| reports.is_flapping) { "keeps losing its lease" } else { "is slow" };
    let timeout = if cluster.has_timed_out(name) { " Its status request has timed out too." } else { "" };
    let action = format!(
        "{WHAT_TO_CHECK}.{timeout} Writes have one copy fewer, unless a spare server replaces it. It returns by itself once it has \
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
    // A flapping server is in no star for a moment after each lost lease.
    let is_rejoining = reports.is_flapping && cluster.answers.contains_key(name) && cluster.state?.is_active(record.id);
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
        [other] if !reports.is_flapping && counter_reports(other).is_some_and(|its| its.reporters.len() == 1) => {
            let cause = format!("writes wait for the link between {name} and {other}, which report each other as slow");
            let action = "check the network between them, and the CPU load and the disks of both";
            (name < other).then(|| Problem::new(ProblemKind::Slow, &[name, other], cause, action))
        }
        _ => {
            let symptom = if reports.is_flapping { "keeps losing its lease" } else { "is slow" };
            let verb = plural(reporters.len(), "reports", "report");
            let cause = format!("writes wait for {name}, which {symptom}, as {} {verb}", list(&reporters));
            let action = format!("{WHAT_TO_CHECK}. {}", describe_demotion(cluster, name, reports, &reporters));
            Some(Problem::new(ProblemKind::Slow, &[name], cause, action))
        }
    }
}

fn describe_demotion(cluster: &Cluster<'_>, name: &str, reports: &Reports<'_>, reporters: &[&str]) -> String {
    let is_in = |view: &&View| cluster.records().any(|one| one.machine_name() == name && view.is_member(one.id));
    let replicas_left = |view: &View| cluster.replicas(view).iter().filter(|one| one.machine_name() != name).count();
    let drain = format!("`star server drain {name}` takes it out of its stars");
    let why = if cluster.views().iter().filter(is_in).any(|view| replicas_left(view) < REPLICAS_LEFT_MIN) {
        "its stars would keep too few replicas. Start any server that is down, or add one".to_owned()
    } else if reports.is_demotion_off {
        format!("[replication] demote_slow_servers is false. {drain}")
    } else if is_demotion_due(cluster, name, reports) {
        return "It is about to be demoted".to_owned();
    } else if let [only] = reporters {
        format!("only {only} reports it so far. If no other peer does, the link between the two may be the cause")
    } else {
        format!("that needs a majority of its peers to report it, and a majority of the replicas to remain. {drain}")
    };
    format!("It is not demoted, because {why}")
}

/// Returns whether the planner's conditions for a demotion hold. It takes every server for a replica, so it may miss one that is due.
fn is_demotion_due(cluster: &Cluster<'_>, name: &str, reports: &Reports<'_>) -> bool {
    let Some(state) = cluster.state else { return false };
    let is_majority = |view: &View| {
        let mut peers = cluster.replicas(view);
        peers.retain(|peer| peer.machine_name() != name && !peer.is_demoted());
        let count = peers.iter().filter(|peer| reports.reporters.contains(peer.machine_name())).count();
        count > 1 && 2 * count > peers.len()
    };
    let active = || state.data_servers().filter(|record| record.standing.is_active());
    let is_reported = active()
        .filter(|thread| thread.machine_name() == name)
        .any(|thread| cluster.views().iter().any(|view| view.is_member(thread.id) && is_majority(view)));
    let machines: BTreeSet<&str> = active().map(ServerRecord::machine_name).collect();
    let is_healthy =
        |other: &&ServerRecord| other.machine_name() != name && cluster.is_alive(other) && state.is_active(other.id);
    let healthy: BTreeSet<&str> = active().filter(is_healthy).map(ServerRecord::machine_name).collect();
    is_reported && 2 * healthy.len() > machines.len()
}
