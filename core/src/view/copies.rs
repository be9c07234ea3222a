//! The minimum number of copies of a write. A copy is a holder of the shard, and the write threads of one machine count once.

use std::collections::BTreeSet;

use super::{ClusterState, ServerRecord, View};
use crate::ids::ServerId;

impl ClusterState {
    /// Counts the machines of these servers.
    pub fn machines(&self, servers: impl IntoIterator<Item = ServerId>) -> usize {
        let records = servers.into_iter().filter_map(|id| self.server(id));
        records.map(ServerRecord::machine_name).collect::<BTreeSet<_>>().len()
    }

    /// Returns the minimum number of copies that the cluster's settings call for, which is at least 1.
    ///
    /// `replicas` is `None` for all servers. `configured` is `replication.min_copies`, with 0 for automatic.
    pub fn wanted_min_copies(&self, replicas: Option<usize>, configured: usize) -> usize {
        let replicas = replicas.unwrap_or(usize::MAX);
        let registered = self.machines(self.data_servers().map(|server| server.id));
        let automatic = if registered.min(replicas) >= 3 { 2 } else { 1 };
        if configured == 0 { automatic } else { configured.min(replicas).max(1) }
    }

    /// Returns whether a shard with this view acknowledges no write, because it has fewer copies than [`Self::min_copies`].
    pub fn lacks_copies(&self, view: &View) -> bool {
        self.min_copies > 1 && self.machines(view.holders()) < self.min_copies
    }
}
