//! Builds the summary sentence, and the phrases that problems share.

use star_core::{StarId, status::list, view::Standing};

use super::{Level, Problem, ProblemKind, cluster::Cluster, quorum::Quorum, tolerance::Tolerance};
use crate::status::storage::LISTED_STARS_MAX;

/// The advice for servers that are loading their journals.
pub(super) const WAIT_FOR_JOURNAL: &str = "wait until the journal is loaded, which can take minutes";

/// The advice for servers whose status requests time out.
pub(super) const MAY_HANG: &str =
    "a process may hang, or a machine may be cut off, perhaps only for large packets (MTU)";

/// Returns the sentence for a cluster with this worst problem.
pub(super) fn summary(
    cluster: &Cluster<'_>,
    quorum: Option<&Quorum<'_>>,
    tolerance: &Tolerance,
    worst: Option<&Problem>,
) -> String {
    let Some(problem) = worst else {
        return format!("All is well: {}{}.", healthy(cluster, tolerance), idle_servers(cluster, quorum));
    };
    if problem.kind.level() == Level::Unavailable {
        return format!("Unavailable: {problem}.");
    }
    // These are no failures of servers, so it does not matter how many more may fail.
    if (ProblemKind::ConnectionLimit..=ProblemKind::Stalled).contains(&problem.kind)
        || matches!(problem.kind, ProblemKind::StoreFull | ProblemKind::FewReplicas | ProblemKind::ReplicasDiffer)
    {
        return format!("Degraded: {problem}.");
    }
    let margin = match tolerance.servers {
        0 if tolerance.lacks_intact_copy => "reads of damaged objects can fail".to_owned(),
        0 => "one more failure can cause an outage".to_owned(),
        count => format!("{count} more {} may fail", plural(count, "server", "servers")),
    };
    format!("Degraded: {}, and {margin}; {}.", problem.cause, problem.action)
}

fn healthy(cluster: &Cluster<'_>, tolerance: &Tolerance) -> String {
    let up = cluster.servers_of(cluster.answers.keys().copied()).len();
    if up == 1 {
        return "1 server is up, but it must not fail, as it is the only one".to_owned();
    }
    if let Some(limit) = &tolerance.server_limit {
        return format!("{up} servers are up, but a single failure can cause an outage, as {limit}");
    }
    let zones = match &tolerance.zone_limit {
        _ if cluster.zones().len() < 2 => String::new(),
        None => ", or any one zone".to_owned(),
        Some(limit) => format!(", but {limit}"),
    };
    format!("{up} servers are up, and any {} of them may fail{zones}", tolerance.servers)
}

/// Returns clauses on witnesses and drains, so that nobody takes the number of servers for the number of copies.
fn idle_servers(cluster: &Cluster<'_>, quorum: Option<&Quorum<'_>>) -> String {
    let asked = cluster.records().filter(|record| record.machine.is_empty() && record.standing == Standing::Draining);
    let (drained, draining): (Vec<&str>, Vec<&str>) = asked.map(|record| record.name.as_str()).partition(|name| {
        let mut threads = cluster.records().filter(|record| record.machine_name() == *name);
        threads.all(|record| cluster.is_drained(record)) && !quorum.is_some_and(|quorum| quorum.voters.contains(name))
    });
    let clause = |names: &[&str], one, many| {
        if names.is_empty() { String::new() } else { format!("; {}", subject(names, one, many)) }
    };
    clause(&cluster.witnesses(), "is a witness, and holds no copy", "are witnesses, and hold no copy")
        + &clause(&draining, "is draining", "are draining")
        + &clause(&drained, "is drained", "are drained")
}

pub(super) fn plural<T>(count: usize, one: T, many: T) -> T {
    if count == 1 { one } else { many }
}

/// Formats names with the words that agree with their number: `a is down`, `a and b are down`.
pub(super) fn subject(names: &[&str], one: &str, many: &str) -> String {
    format!("{} {}", list(names), plural(names.len(), one, many))
}

/// Returns the advice for servers that are down, and whose data is needed.
pub(super) fn start_or_give_up(names: &[&str]) -> String {
    let (them, they_are, name) = if let [name] = names { ("it", "it is", *name) } else { ("them", "they are", "NAME") };
    format!("start {them}; if {they_are} lost for good, see `star server remove {name} --lose-objects`")
}

/// Formats some of `total` stars as a subject with its verb: `star 3 is`, `stars 1 and 3 are`, `all stars are`.
pub(super) fn stars_are(stars: &[StarId], total: usize) -> String {
    match stars {
        [star] => format!("star {star} is"),
        _ if stars.len() == total => "all stars are".to_owned(),
        _ if stars.len() > LISTED_STARS_MAX => format!("{} of {total} stars are", stars.len()),
        _ => format!("stars {} are", list(stars)),
    }
}
