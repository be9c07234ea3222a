//! Finds the writes that fail or wait at servers that run: because of a limit, or for a cause that no server reports.

use std::{collections::BTreeSet, time::Duration};

use star_core::{planted::is_planted, status::list};

use super::{Problem, ProblemKind, cluster::Cluster};
use crate::format;

/// A write that has waited this long is stalled.
const STALLED_AFTER_MS: u64 = 5000;

/// Returns the problems of the servers that refuse clients because of a limit.
pub(super) fn at_limits(cluster: &Cluster<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    let names: Vec<&str> = cluster.answers.iter().filter(|(_, own)| own.is_overloaded).map(|(name, _)| *name).collect();
    if !names.is_empty() {
        let cause = format!("most writes at {} are refused as OVERLOADED", list(&names));
        let action = "send fewer writes at once, or raise the limit that the clients' errors name";
        problems.push(Problem::new(ProblemKind::Overloaded, &names, cause, action));
    }
    for (name, own) in &cluster.answers {
        let Some(max) = own.reached_connections_max else { continue };
        let cause = format!("{name} refuses new clients, because all of its {max} connections are in use");
        let action =
            "find the client that keeps them open, or raise [limits] connections_max and the limit of open files";
        problems.push(Problem::new(ProblemKind::ConnectionLimit, &[name], cause, action));
    }
    problems
}

/// Returns the problem of old writes and of failed test writes, unless one of the `known` problems explains them.
pub(super) fn stalled(cluster: &Cluster<'_>, known: &[Problem]) -> Option<Problem> {
    let affects_writes =
        |problem: &Problem| problem.rank().0 <= ProblemKind::Stalled && problem.kind != ProblemKind::Gateway;
    // Writes wait for such a member until its lease has expired, and a problem names it already.
    let has_failed_member = cluster
        .records()
        .any(|record| !cluster.is_alive(record) && cluster.views().iter().any(|view| view.is_member(record.id)));
    let is_ignored = is_planted("status-ignores-slow-servers") || is_planted("status-ignores-full-stores");
    if known.iter().any(affects_writes) || has_failed_member || is_ignored {
        return None;
    }
    // A server without a lease may not know that it was removed, and keeps its old writes.
    let leased = cluster.answers.iter().filter(|(name, _)| cluster.has_lease(name));
    let old =
        leased.map(|(name, own)| (*name, own.oldest_write_ms())).filter(|(_, age_ms)| *age_ms >= STALLED_AFTER_MS);
    let failed = &cluster.status.failed_test_writes;
    let why = match old.clone().map(|(_, age_ms)| age_ms).max() {
        Some(age_ms) => format!("the oldest has waited for {}", format::uptime(Duration::from_millis(age_ms))),
        None => format!("a test write {}", failed.values().next()?),
    };
    let names: BTreeSet<&str> = old.map(|(name, _)| name).chain(failed.keys().map(String::as_str)).collect();
    let names: Vec<&str> = names.into_iter().collect();
    let cause = format!("writes at {} fail or wait: {why}", list(&names));
    let action = "check the servers' logs and disks, and the network between them for packet loss or a wrong MTU";
    Some(Problem::new(ProblemKind::Stalled, &names, cause, action))
}
