//! Where each server's memory is, for `star status`.

use std::collections::BTreeMap;

use serde::Serialize;
use star_core::memory::MemoryUsage;

use super::ClusterStatus;
use crate::format;

/// The memory of each server's process, by the server's name.
#[derive(Debug, Serialize)]
pub struct Memory(BTreeMap<String, MemoryUsage>);

impl Memory {
    /// Collects it from the servers' statuses.
    pub fn of(cluster: &ClusterStatus) -> Self {
        // Further write threads, such as `a.1`, are in the process of their server.
        let servers = cluster.statuses().filter(|own| !own.name.contains('.'));
        Self(servers.map(|own| (own.name.clone(), own.memory.clone())).collect())
    }

    /// Returns one line for each server. It names the parts of the heap that take 1 MiB or more.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(name, usage)| {
            let store_bytes = usage.shares.get("store").map_or(0, |share| share.used_bytes);
            let large = usage.shares.iter().filter(|(name, share)| *name != "store" && share.used_bytes >= 1 << 20);
            let parts: Vec<_> = large
                .map(|(name, share)| format!("{} {}", name.replace('_', " "), format::bytes(share.used_bytes)))
                .collect();
            let parts = if parts.is_empty() { String::new() } else { format!(" ({})", parts.join(", ")) };
            let [store, heap, budget] = [store_bytes, usage.heap_bytes, usage.budget_bytes].map(format::bytes);
            format!("memory of {name}: store {store}, heap {heap}{parts}; the budget is {budget}")
        })
    }
}
