//! Finds what an operator should change although no request suffers. Most remedies are a rolling restart, which waits for a healthy cluster.

use super::{Problem, ProblemKind, cluster::Cluster};
use crate::{compat::Marker, status::ServerStatus};

/// A server joins its warnings with this, and sends them as one note.
const SEPARATOR: &str = "; ";

pub(super) fn find(cluster: &Cluster<'_>) -> Vec<Problem> {
    let mut advice = lost_stores(cluster, |own| own.journal.is_some());
    // Write threads share their warnings.
    for name in cluster.answers.keys().filter(|name| cluster.machine(name) == **name) {
        advice.extend(warnings(cluster, name).filter_map(|warning| {
            let kind = advice_kind(warning)?;
            let (cause, action) = warning.split_once(": ")?;
            Some(Problem::new(kind, &[name], format!("{name} reports that {cause}"), action))
        }));
    }
    advice
}

/// Returns the removed store files of the chosen servers. Without a journal, that file is the only thing that outlasts a stop.
pub(super) fn lost_stores(cluster: &Cluster<'_>, is_chosen: fn(&ServerStatus) -> bool) -> Vec<Problem> {
    let probes = cluster.probes.iter().filter(|probe| probe.has_lost_store && probe.status.is_some_and(is_chosen));
    let problems = probes.map(|probe| {
        let cause = format!("the store file of {} has been removed", probe.name);
        Problem::new(ProblemKind::StoreFile, &[probe.name], cause, "restart the servers one at a time")
    });
    problems.collect()
}

/// Returns a server's warnings that are more than advice.
pub(super) fn rest_of_note(cluster: &Cluster<'_>, name: &str) -> Option<String> {
    let rest: Vec<&str> = warnings(cluster, name).filter(|warning| advice_kind(warning).is_none()).collect();
    (!rest.is_empty()).then(|| rest.join(SEPARATOR))
}

fn warnings<'a>(cluster: &Cluster<'a>, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    cluster.note(name).into_iter().flat_map(|note| note.split(SEPARATOR))
}

fn advice_kind(warning: &str) -> Option<ProblemKind> {
    let kinds = [(Marker::ShortLease, ProblemKind::ShortLease), (Marker::ClockSkew, ProblemKind::Clock)];
    kinds.into_iter().find(|(marker, _)| marker.is_in(warning)).map(|(_, kind)| kind)
}
