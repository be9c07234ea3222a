//! Stops a surplus write thread once other servers have taken over its stars (shards), after the setting `[server] writers` was lowered.

use star_control::{ClusterState, Standing};
use star_host::HostOptions;
use tokio::sync::watch;
use tracing::info;

/// The name and stop signal of a write thread that is being retired.
#[derive(Debug)]
pub(super) struct Retirement {
    name: String,
    stop: watch::Sender<bool>,
}

impl Retirement {
    /// Returns `None` unless the host is to be retired.
    pub(super) fn for_host(host: &HostOptions) -> Option<Self> {
        let name = host.name.clone();
        let stop = host.company.stop.clone();
        host.company.retires.then_some(Self { name, stop })
    }

    /// Stops the thread if it is draining, is in no view, and other servers without damage serve every star.
    pub(super) fn on_cluster_change(&self, cluster: &ClusterState) {
        let Some(me) = cluster.server_named(&self.name).filter(|me| me.standing == Standing::Draining) else { return };
        let includes_me = |view: &star_control::View| view.is_member(me.id) || view.learners.contains(&me.id);
        // A star without an intact, serving replica may need this thread's files, which are removed when it stops.
        let others_serve_all_stars = cluster.stars.iter().all(|view| view.serving().any(|id| id != me.id))
            && cluster.shards_relying_on(me.id, |_| true).is_empty();
        if others_serve_all_stars && !cluster.stars.iter().any(includes_me) && !self.stop.send_replace(true) {
            info!("this surplus write thread has handed over its stars, and stops permanently");
        }
    }
}
