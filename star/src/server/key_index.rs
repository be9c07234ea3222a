//! Turns a store's key index on and off, as the server's setting or its cluster says.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use star_control::{ClusterState, Plane, key_index};
use star_core::config::KeyIndexMode;
use star_objstore::journal::INDEXED_KEY_BYTES_MAX;
use tokio::sync::watch;
use tracing::warn;

use super::Node;

/// How soon a server notices `star index`.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// A store's flag that follows its cluster.
pub(super) struct IndexSwitch(Arc<AtomicBool>);

impl IndexSwitch {
    /// Applies a server's setting. Returns the switch if the cluster decides.
    pub(super) fn configure(node: &Node, mode: KeyIndexMode) -> Option<Self> {
        let flag = node.store().key_index_switch();
        if !node.config().is_durable || mode == KeyIndexMode::Off {
            return None;
        }
        if node.config().key_bytes_max > INDEXED_KEY_BYTES_MAX {
            warn!(
                "all keys stay in memory, because [limits] key_bytes_max is above {INDEXED_KEY_BYTES_MAX}, the key index's limit"
            );
            return None;
        }
        flag.store(mode == KeyIndexMode::On, Relaxed);
        (mode == KeyIndexMode::Auto).then_some(Self(flag))
    }

    /// Keeps the flag current, until the task is dropped.
    pub(super) async fn follow(self, plane: Plane, mut cluster: watch::Receiver<Option<Arc<ClusterState>>>) {
        let Ok(Some(cluster)) = cluster.wait_for(Option::is_some).await.map(|known| known.clone()) else { return };
        loop {
            // The agent reports a control plane that fails.
            if let Ok(choice) = key_index::read_choice(&plane).await {
                self.0.store(key_index::is_enabled(choice, &cluster), Relaxed);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
