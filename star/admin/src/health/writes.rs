//! Finds the writes that fail or wait at servers that run: because of a limit, or for a cause that no server reports.

use std::{collections::BTreeSet, time::Duration};

use star_core::{
    planted::is_planted,
    status::{ServerStatus, list},
};

use super::{Problem, ProblemKind, cluster::Cluster};
use crate::{format, status::ClusterStatus};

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

// Finds the servers whose stores refuse writes, for lack of memory or of entries for keys.

/// A store's reserve is an eighth of it, up to this size. Writes may be refused from twice the reserve on.
const RESERVE_BYTES_MAX: u64 = 5 << 20;

/// Returns the problems of the members whose stores are full.
pub(super) fn full_stores(cluster: &ClusterStatus) -> Vec<Problem> {
    if is_planted("status-ignores-full-stores") {
        return Vec::new();
    }
    let statuses = || cluster.servers.iter().filter_map(|line| line.own.as_ref());
    // No write needs the store of another server.
    let members = || statuses().filter(|own| cluster.stars.iter().any(|star| star.members.contains(&own.name)));
    // Small writes still succeed in a store that is close to its reserve.
    let has_refused = statuses().any(|own| own.counters.no_space > 0);
    let stays_full = is_planted("status-keeps-full-stores");
    let lacks_memory = |own: &&ServerStatus| has_refused && (stays_full || is_memory_full(own));
    let lacks_entries = |own: &&ServerStatus| own.placement.space.as_ref().is_some_and(|space| space.free.keys == 0);
    let of_memory = problem(members().filter(lacks_memory), "give the store more memory", |names| {
        format!("the memory of {names} is full, and writes have been refused")
    });
    let of_entries = problem(members().filter(lacks_entries), "raise [store] entries_max", |names| {
        format!("the store of {names} has no entries left, so new keys are refused")
    });
    of_memory.into_iter().chain(of_entries).collect()
}

fn problem<'a>(
    full: impl Iterator<Item = &'a ServerStatus>,
    last_step: &str,
    cause: fn(String) -> String,
) -> Option<Problem> {
    let names: Vec<&str> = full.map(|own| own.name.as_str()).collect();
    let action = format!("delete objects, or {last_step}");
    (!names.is_empty()).then(|| Problem::new(ProblemKind::StoreFull, &names, cause(list(&names)), action))
}

fn is_memory_full(own: &ServerStatus) -> bool {
    if own.journal.is_some() {
        return own.storage.is_memory_full;
    }
    let capacity_bytes = own.store.capacity_bytes;
    capacity_bytes.saturating_sub(own.store.used_bytes) < 2 * (capacity_bytes / 8).min(RESERVE_BYTES_MAX)
}
