//! Finds what an operator should change although no request suffers. Most remedies are a rolling restart, which waits for a healthy cluster.

use star_core::status::{ServerStatus, Warning, WarningKind, list};

use super::{Problem, ProblemKind, cluster::Cluster, replicas};
use crate::status::{feeds, security::expiring_certificates};

pub(super) fn find(cluster: &Cluster<'_>) -> Vec<Problem> {
    let mut advice = lost_stores(cluster, |own| own.journal.is_some());
    // Write threads share their warnings.
    for name in cluster.answers.keys().filter(|name| cluster.machine(name) == **name) {
        advice.extend(cluster.warnings(name).iter().filter_map(|warning| {
            let kind = kind_of(warning)?;
            let (cause, action) = warning.text.split_once(": ")?;
            Some(Problem::new(kind, &[name], format!("{name} reports that {cause}"), action))
        }));
    }
    advice.extend(journals_in_memory(cluster));
    advice.extend(replicas::one_copy(cluster));
    advice.extend(cluster.status.storage.maintenance_advice());
    advice.extend(replicas::few_servers(cluster));
    advice.extend(expiring_certificates(&cluster.status.servers));
    advice.extend(feeds::advice(&cluster.status.feeds));
    advice
}

fn journals_in_memory(cluster: &Cluster<'_>) -> Option<Problem> {
    let threads = cluster.answers.iter().filter(|(_, own)| own.has_journal_in_memory());
    let names = cluster.servers_of(threads.map(|(name, _)| *name));
    let cause = format!("the journal is in memory on {}, so a reboot loses it", list(&names));
    let action = "to keep the objects, move it from that memory file system to a disk";
    (!names.is_empty()).then(|| Problem::new(ProblemKind::JournalInMemory, &names, cause, action))
}

/// Returns the removed store files of the chosen servers. Without a journal, that file is the only thing that outlasts a stop.
pub(super) fn lost_stores(cluster: &Cluster<'_>, is_chosen: fn(&ServerStatus) -> bool) -> Vec<Problem> {
    let lines = cluster.lines().filter(|line| line.has_lost_store && line.own.as_ref().is_some_and(is_chosen));
    let problems = lines.map(|line| {
        let cause = format!("the store file of {} has been removed", line.name);
        Problem::new(ProblemKind::StoreFile, &[&line.name], cause, "restart the servers one at a time")
    });
    problems.collect()
}

/// Returns the kind of a warning that is mere advice.
pub(super) fn kind_of(warning: &Warning) -> Option<ProblemKind> {
    match warning.kind {
        WarningKind::ShortLease => Some(ProblemKind::ShortLease),
        WarningKind::ClockSkew => Some(ProblemKind::Clock),
        _ => None,
    }
}
