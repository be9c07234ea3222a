//! Where each server's memory is, for `star status`.

use std::collections::BTreeMap;

use star_core::memory::MemoryUsage;

use super::ClusterStatus;
use crate::format;

/// Returns the memory of each server's process, by the server's name.
pub fn by_server(cluster: &ClusterStatus) -> BTreeMap<&str, &MemoryUsage> {
    // Further write threads, such as `a.1`, are in the process of their server.
    cluster.statuses().filter(|own| !own.name.contains('.')).map(|own| (own.name.as_str(), &own.memory)).collect()
}

/// Describes one server's memory. It names the parts of the heap that take 1 MiB or more.
pub fn line(name: &str, usage: &MemoryUsage) -> String {
    let store_bytes = usage.shares.get("store").map_or(0, |share| share.used_bytes);
    let large = usage.shares.iter().filter(|(name, share)| *name != "store" && share.used_bytes >= 1 << 20);
    let parts: Vec<_> =
        large.map(|(name, share)| format!("{} {}", name.replace('_', " "), format::bytes(share.used_bytes))).collect();
    let parts = if parts.is_empty() { String::new() } else { format!(" ({})", parts.join(", ")) };
    let [store, heap, budget] = [store_bytes, usage.heap_bytes, usage.budget_bytes].map(format::bytes);
    format!("memory of {name}: store {store}, heap {heap}{parts}; the budget is {budget}")
}
