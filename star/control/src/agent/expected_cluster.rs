//! Keeps a server whose disk may be missing from creating a cluster, and from serving an older one that lies under the mount point.

use star_core::ids::Incarnation;

use super::{Agent, AgentError};
use crate::view::ClusterState;

/// The last registration of a server whose journal was on another file system then.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedCluster {
    /// The cluster's id.
    pub cluster: String,
    /// The incarnation that registered.
    pub incarnation: Incarnation,
    /// The error for a control plane that does not know this registration.
    pub refusal: String,
}

impl Agent {
    /// Lets the server register only with a control plane that knows this registration.
    pub fn expect_cluster(&mut self, expected: ExpectedCluster) {
        self.registration.expected = Some(expected);
    }

    /// Fails unless `state` is the expected cluster. So a replaced disk needs no consent while its cluster lives.
    pub(super) fn check_expected_cluster(&self, state: Option<&ClusterState>) -> Result<(), AgentError> {
        let Some(expected) = self.registration.expected.as_ref().filter(|_| !self.store.lose_objects) else {
            return Ok(());
        };
        let is_known = state.filter(|state| state.cluster == expected.cluster).is_some_and(|state| {
            // A recovery may start from a document that predates the registration. Both numbers are times in milliseconds.
            state.recovery.as_ref().is_some_and(|recovery| recovery.id > expected.incarnation.0)
                || state.server_named(&self.me.name).is_some_and(|me| me.incarnation >= expected.incarnation)
        });
        if is_known { Ok(()) } else { Err(AgentError::DiskMissing(expected.refusal.clone())) }
    }
}
