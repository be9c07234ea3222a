//! The control plane's record of whether the cluster's servers may keep keys in an index on disk.
//!
//! It is separate from the cluster's document, from which older releases would drop it. Losing it loses no objects.

use bytes::Bytes;

use crate::{CasOutcome, ClusterState, ControlPlane, PlaneError, Revision};

const KEY: &str = "key-index";

/// Returns what an operator has set, if any has.
pub async fn read_choice(plane: &impl ControlPlane) -> Result<Option<bool>, PlaneError> {
    Ok(plane.get(KEY).await?.and_then(|found| serde_json::from_slice(&found.value).ok()))
}

/// Returns whether the index is on in a cluster.
pub fn is_enabled(choice: Option<bool>, cluster: &ClusterState) -> bool {
    choice.unwrap_or_else(|| cluster.has_key_index_by_default())
}

/// Turns the index on or off.
pub async fn write_choice(plane: &impl ControlPlane, is_enabled: bool) -> Result<(), PlaneError> {
    loop {
        let revision = plane.get(KEY).await?.map_or(Revision::ABSENT, |found| found.revision);
        if let CasOutcome::Done(_) =
            plane.compare_and_set(KEY, revision, Bytes::from(is_enabled.to_string()), &[]).await?
        {
            return Ok(());
        }
    }
}
