//! Finds the servers whose stores refuse writes, for lack of memory or of entries for keys.

use star_core::{
    planted::is_planted,
    status::{ServerStatus, list},
};

use super::{Problem, ProblemKind};
use crate::status::ClusterStatus;

/// A store's reserve is an eighth of it, up to this size. Writes may be refused from twice the reserve on.
const RESERVE_BYTES_MAX: u64 = 5 << 20;

/// Returns the problems of the members whose stores are full.
pub(super) fn find(cluster: &ClusterStatus) -> Vec<Problem> {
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
