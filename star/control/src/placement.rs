//! The control-plane document with the servers' sizes and announced maintenance.
//!
//! Losing it loses no objects: the servers publish
//! their sizes again, and an absent server is replaced after the usual time.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};
use star_core::time::Time;

use crate::{ControlPlane, PlaneError, agent::PlacementPolicy, plane};

const KEY: &str = "placement";

/// The contents of the document.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PlacementDocument {
    /// When the maintenance of each server ends, in milliseconds since 1970. It covers the server's further write threads.
    pub maintenance: BTreeMap<String, u64>,
    /// The servers during whose maintenance even a star with only one copy left is not copied.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub no_copy: BTreeSet<String>,
    /// The size of each write thread; 0 if it has none.
    pub capacities: BTreeMap<String, u64>,
}

/// Returns the time since 1970.
#[allow(clippy::disallowed_methods, reason = "the end of a maintenance is a date, which outlasts restarts")]
pub fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

impl PlacementDocument {
    /// Reads the document, and writes it again if `change` changes it. An unreadable one counts as empty.
    pub async fn update(plane: &impl ControlPlane, change: impl Fn(&mut Self)) -> Result<Self, PlaneError> {
        loop {
            let (revision, before) = plane::read_json::<Self>(plane, KEY).await?;
            let mut after = before.clone();
            change(&mut after);
            if after == before {
                return Ok(after);
            }
            after.maintenance.retain(|_, end| Duration::from_millis(*end) > unix_time());
            after.no_copy.retain(|name| after.maintenance.contains_key(name));
            if plane::write_json(plane, KEY, revision, &after).await? {
                return Ok(after);
            }
        }
    }

    /// Puts the contents into an agent's policy. `now` is the time of the agent's clock.
    pub fn apply(self, policy: &mut PlacementPolicy, now: Time) {
        let remaining = |end: u64| Duration::from_millis(end).checked_sub(unix_time());
        policy.maintenance =
            self.maintenance.into_iter().filter_map(|(name, end)| Some((name, now + remaining(end)?))).collect();
        policy.no_copy = self.no_copy;
        policy.is_unread = false;
        policy.capacities = Some(self.capacities);
    }
}
