//! Logs when a peer is removed from its views because its lease has expired, and when it is back.

use std::collections::BTreeSet;

use star_core::ids::ServerId;
use tracing::{info, warn};

use crate::view::{ClusterState, Standing, View};

/// What the agent has seen of its peers.
#[derive(Debug, Default)]
pub(super) struct ExpiredPeers {
    /// The servers that were in a view at the last update, and were not about to leave it.
    in_views: BTreeSet<ServerId>,
    /// The servers that were logged as expired, and have had no lease since.
    expired: BTreeSet<ServerId>,
}

impl ExpiredPeers {
    /// Logs what has changed since the last update. `alive` are the servers that hold a lease.
    pub(super) fn update(&mut self, me: ServerId, state: &ClusterState, alive: &BTreeSet<ServerId>) {
        for server in state.servers.iter().filter(|server| server.id != me) {
            let id = server.id;
            let peer = &server.name;
            let addr = &server.addr;
            let is_in = |view: &View| view.is_member(id) || view.learners.contains(&id);
            // A server that stops in order releases its lease, which is no failure.
            let is_expected = matches!(server.standing, Standing::Active | Standing::Draining);
            let stays = is_expected && state.stars.iter().any(|view| is_in(view) && !view.leaving.contains(&id));
            if alive.contains(&id) && self.expired.remove(&id) {
                info!(%peer, %addr, "a peer is back, and holds a lease again");
            }
            if stays {
                self.in_views.insert(id);
            } else if self.in_views.remove(&id) && is_expected && !alive.contains(&id) && self.expired.insert(id) {
                warn!(%peer, %addr, "a peer's lease has expired, so it was removed from its views. Check that it runs, and \
                     that it can reach the control plane");
            }
        }
    }
}
