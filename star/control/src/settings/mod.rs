//! The settings that have one value in a cluster, because the planners of all servers read them.
//!
//! [`SettingsDocument`] has the rules, and is pure. [`follow`] and [`update`] keep it in a control plane.
//! `DESIGN/decisions/0057-the-cluster-has-one-value-for-a-planner-setting.md` has the reasons.

mod document;
mod storage;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, time::Duration};

pub use self::{
    document::SettingsDocument,
    storage::{KnownState, follow, read, update},
};
use crate::plane::Revision;

/// A setting that has one value in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// The number of members of each star; 0 for all servers.
    Replicas,
    /// How many milliseconds a member may be absent before it is replaced.
    ReplaceAfter,
    /// How many servers must have a write before it is acknowledged; 0 for automatic.
    MinCopies,
}

impl Setting {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Replicas, Self::ReplaceAfter, Self::MinCopies];

    /// Returns its key in the configuration.
    pub fn key(self) -> &'static str {
        match self {
            Self::Replicas => "cluster.replicas",
            Self::ReplaceAfter => "replication.replace_after_ms",
            Self::MinCopies => "replication.min_copies",
        }
    }

    /// Returns the value that keeps the most copies.
    fn safest(self, values: impl Iterator<Item = u64>) -> Option<u64> {
        match self {
            Self::Replicas => values.max_by_key(|replicas| (*replicas == 0, *replicas)),
            Self::ReplaceAfter => values.min(),
            // Automatic is 1 or 2.
            Self::MinCopies => values.max_by_key(|copies| (*copies >= 2, *copies == 0, *copies)),
        }
    }
}

/// A value for each [`Setting`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Values {
    /// The number of members of each star; `None` for all servers.
    pub replicas: Option<usize>,
    /// How long a member may be absent before it is replaced.
    pub replace_after: Duration,
    /// How many servers must have a write before it is acknowledged; 0 for automatic.
    pub min_copies: usize,
}

impl Values {
    /// Combines the values, with an automatic minimum of copies.
    pub fn new(replicas: Option<usize>, replace_after: Duration) -> Self {
        Self { replicas, replace_after, min_copies: 0 }
    }

    /// Returns a value as the configuration has it.
    pub fn get(&self, setting: Setting) -> u64 {
        match setting {
            Setting::Replicas => self.replicas.unwrap_or(0) as u64,
            Setting::ReplaceAfter => self.replace_after.as_millis() as u64,
            Setting::MinCopies => self.min_copies as u64,
        }
    }
}

/// What an agent plans with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterSettings {
    /// The cluster's values, or provisional ones while it waits for some servers.
    pub values: Values,
    /// The servers whose configuration the cluster needs before it adopts any values.
    pub awaited: BTreeSet<String>,
    /// The revision of the cluster's state that was known before the settings were read.
    pub read_after: Revision,
}

impl ClusterSettings {
    /// Returns with how many members a star needs no further copy. `None` if that is all servers, or not known yet.
    pub fn sufficient_replicas(&self) -> Option<usize> {
        self.values.replicas.filter(|_| self.awaited.is_empty())
    }
}
