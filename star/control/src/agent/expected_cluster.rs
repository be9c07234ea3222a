//! Keeps a server whose disk may be missing from creating a cluster, and from serving an older one that lies under the mount point.

use star_core::ids::Incarnation;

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
