//! Lets a journal remove the value files from before its start, once the cluster shows that no star (shard) needs a newer copy of it.

use star_control::{ClusterState, View};
use star_core::ids::Incarnation;
use star_host::HostOptions;
use star_journal::FileHold;

/// The hold on a journal's old files, and the start of the server that it belongs to.
#[derive(Debug)]
pub(super) struct Confirmation {
    name: String,
    incarnation: Incarnation,
    hold: FileHold,
}

impl Confirmation {
    pub(super) fn new(host: &HostOptions, hold: FileHold) -> Self {
        Self { name: host.name.clone(), incarnation: host.incarnation, hold }
    }

    /// Releases the hold once this server has registered, every star has a holder, and no recovery may need this server's copy.
    ///
    /// A server with an older journal loses its memberships when it registers. It then offers its copies, until it has seen other
    /// holders run.
    pub(super) fn on_cluster_change(&self, cluster: &ClusterState) {
        let Some(me) = cluster.server_named(&self.name).filter(|me| me.incarnation == self.incarnation) else { return };
        let has_resumed = |view: &View| {
            let is_offered = me.claims.iter().chain(&me.doubtful).any(|claim| claim.star == view.star);
            !view.members.is_empty() && (view.is_member(me.id) || !is_offered)
        };
        if self.hold.is_held() && me.held.is_empty() && cluster.stars.iter().all(has_resumed) {
            self.hold.release();
        }
    }
}
