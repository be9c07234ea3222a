//! Finds the servers whose stores refuse writes for lack of memory.

use std::collections::BTreeMap;

use star_core::{
    health::{Problem, ProblemKind, list},
    status::{ServerStatus, field},
    storage::StorageStatus,
};

use super::ClusterStatus;

/// A store's reserve is an eighth of it, up to this size. Writes may be refused from twice the reserve on.
const RESERVE_BYTES_MAX: u64 = 5 << 20;

/// Returns the problem of the write threads whose stores are full, once a write has been refused.
pub(super) fn find(cluster: &ClusterStatus, texts: &BTreeMap<String, String>) -> Option<Problem> {
    let statuses = || cluster.servers.iter().filter_map(|line| line.own.as_ref());
    if statuses().all(|own| own.counters.no_space == 0) {
        return None;
    }
    let is_full = |own: &&ServerStatus| {
        let storage = texts.get(&own.name).and_then(|text| field::<StorageStatus>(text, StorageStatus::FIELD));
        match own.journal {
            Some(_) => storage.is_some_and(|storage| storage.is_memory_full),
            None => has_little_free_memory(own),
        }
    };
    let full: Vec<&ServerStatus> = statuses().filter(is_full).collect();
    let names: Vec<&str> = full.iter().map(|own| own.name.as_str()).collect();
    let cause = format!("the memory of {} is full, and writes have been refused", list(&names));
    // Only a server with a journal can have a key index.
    let first_step = if full.iter().any(|own| own.journal.is_some()) { "run `star index on`, " } else { "" };
    let action = format!("{first_step}delete objects, or give the store more memory");
    (!names.is_empty()).then(|| Problem::new(ProblemKind::StoreFull, &names, cause, action))
}

fn has_little_free_memory(own: &ServerStatus) -> bool {
    let capacity_bytes = own.store.capacity_bytes;
    capacity_bytes.saturating_sub(own.store.used_bytes) < 2 * (capacity_bytes / 8).min(RESERVE_BYTES_MAX)
}
