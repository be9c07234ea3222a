//! Where the control plane keeps a cluster's [`ClusterState`](crate::view::ClusterState), and the revisions of its documents.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::number;

/// The key of the cluster's document.
pub const CLUSTER_KEY: &str = "cluster";

number! {
    /// Counts the changes of one document: 1, 2, 3 … It never goes backwards. 0 stands for "no such document".
    Revision(u64)
}

impl Revision {
    /// There is no document yet.
    pub const ABSENT: Self = Self(0);
}
