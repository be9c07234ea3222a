//! Applies `star index` and the server's own setting to a store: whether its key index is on, and requests to compact it.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, Release},
        },
    },
    time::Duration,
};

use star_control::{ClusterState, Plane, clock::PollTimer, key_index};
use star_core::config::KeyIndexMode;
use star_journal::{
    INDEXED_KEY_BYTES_MAX,
    pause::{PausePoints, Point},
};
use tokio::sync::watch;
use tracing::warn;

use super::Node;

/// How soon a server notices `star index`.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// The parts of a store that follow its cluster.
pub(super) struct IndexSwitch {
    /// `None` if the server's own setting decides.
    flags: Option<ChoiceFlags>,
    compaction_request: Arc<AtomicU64>,
    pause_points: PausePoints,
}

/// How a store gets the cluster's choice. The server may serve before it has read that.
struct ChoiceFlags {
    is_enabled: Arc<AtomicBool>,
    is_applied: Arc<AtomicBool>,
}

impl IndexSwitch {
    /// Applies a server's setting. Returns the switch if the server has a journal, which may have an index whatever the setting is.
    pub(super) fn configure(node: &Node, mode: KeyIndexMode, journal: Option<&Path>) -> Option<Self> {
        let flags = Self::configure_flags(node, mode);
        if flags.is_none() && !node.store().key_index_switch().load(Relaxed) {
            node.store().mark_key_index_off_by_setting();
        }
        node.config().is_durable.then(|| Self {
            flags,
            compaction_request: node.store().key_index_compaction_request(),
            pause_points: journal.map_or_default(PausePoints::of),
        })
    }

    /// Returns the flags if the cluster decides.
    fn configure_flags(node: &Node, mode: KeyIndexMode) -> Option<ChoiceFlags> {
        let is_enabled = node.store().key_index_switch();
        if !node.config().is_durable || mode == KeyIndexMode::Off {
            return None;
        }
        if node.config().key_bytes_max > INDEXED_KEY_BYTES_MAX {
            warn!(
                "all keys stay in memory, because [limits] key_bytes_max is above {INDEXED_KEY_BYTES_MAX}, the key index's limit"
            );
            return None;
        }
        is_enabled.store(mode == KeyIndexMode::On, Relaxed);
        (mode == KeyIndexMode::Auto)
            .then(|| ChoiceFlags { is_enabled, is_applied: node.store().mark_key_index_undecided() })
    }

    /// Keeps the store current, until the task is dropped.
    pub(super) async fn follow(self, plane: Plane, mut cluster: watch::Receiver<Option<Arc<ClusterState>>>) {
        let Ok(Some(cluster)) = cluster.wait_for(Option::is_some).await.map(|known| known.clone()) else { return };
        let mut last_request = None;
        let mut timer = PollTimer::new(POLL_INTERVAL);
        loop {
            // The agent reports a control plane that fails. The request comes first, so that one is noticed once the index is on.
            if let Ok(request) = key_index::read_compaction_request(&plane).await {
                // A request from before the start is not carried out again. A command that still waits makes a new one.
                if last_request.replace(request).is_some_and(|last| last != request) {
                    self.compaction_request.store(request, Relaxed);
                }
            }
            if let Some(flags) = &self.flags
                && !self.pause_points.is_paused(Point::IndexChoice)
                && let Ok(choice) = key_index::read_choice(&plane).await
            {
                flags.is_enabled.store(key_index::is_enabled(choice, &cluster), Relaxed);
                flags.is_applied.store(true, Release);
            }
            timer.wait().await;
        }
    }
}
