//! Finds the servers whose stores refuse writes for lack of memory.

use std::collections::BTreeMap;

use star_core::{
    health::Assessment,
    status::{ServerStatus, field},
    storage::StorageStatus,
};

use super::ClusterStatus;

/// A store's reserve is an eighth of it, up to this size. Writes may be refused from twice the reserve on.
const RESERVE_BYTES_MAX: u64 = 5 << 20;

/// The write threads whose stores are full, once a write has been refused.
#[derive(Debug, Default)]
pub(super) struct FullStores {
    names: Vec<String>,
    /// Whether one of them has a journal, and so could have a key index.
    lacks_index: bool,
}

impl FullStores {
    pub(super) fn of(cluster: &ClusterStatus, texts: &BTreeMap<String, String>) -> Self {
        let statuses = || cluster.servers.iter().filter_map(|line| line.own.as_ref());
        let mut full = Self::default();
        if statuses().all(|own| own.counters.no_space == 0) {
            return full;
        }
        for own in statuses() {
            let storage = texts.get(&own.name).and_then(|text| field::<StorageStatus>(text, StorageStatus::FIELD));
            let is_full = match own.journal {
                Some(_) => storage.is_some_and(|storage| storage.is_memory_full),
                None => has_little_free_memory(own),
            };
            if is_full {
                full.names.push(own.name.clone());
                full.lacks_index |= own.journal.is_some();
            }
        }
        full
    }

    pub(super) fn report(&self, health: &mut Assessment) {
        health.add_full_stores(&self.names.iter().map(String::as_str).collect::<Vec<_>>(), self.lacks_index);
    }
}

fn has_little_free_memory(own: &ServerStatus) -> bool {
    let capacity_bytes = own.store.capacity_bytes;
    capacity_bytes.saturating_sub(own.store.used_bytes) < 2 * (capacity_bytes / 8).min(RESERVE_BYTES_MAX)
}
