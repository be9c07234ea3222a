//! The control plane's record of whether the cluster's servers may keep keys in an index on disk, and of requests to compact it.
//!
//! It is separate from the cluster's document, from which older releases would drop it. Losing it loses no objects.

use bytes::Bytes;

use crate::{CasOutcome, ClusterState, ControlPlane, PlaneError, Revision};

const KEY: &str = "key-index";
const COMPACTION_KEY: &str = "key-index-compaction";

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

/// Returns the number of the last request to compact the indexes; 0 if there was none.
#[doc(hidden)]
pub async fn read_compaction_request(plane: &impl ControlPlane) -> Result<u64, PlaneError> {
    let found = plane.get(COMPACTION_KEY).await?;
    Ok(found.and_then(|found| serde_json::from_slice(&found.value).ok()).unwrap_or_default())
}

/// Asks all running servers to compact their indexes, and returns the request's number. That is above all earlier ones, and at least
/// `number_min`. Pass the time, so that no number repeats after the control plane was created again.
#[doc(hidden)]
pub async fn request_compaction(plane: &impl ControlPlane, number_min: u64) -> Result<u64, PlaneError> {
    loop {
        let found = plane.get(COMPACTION_KEY).await?;
        let last = found.as_ref().and_then(|found| serde_json::from_slice::<u64>(&found.value).ok());
        let number = last.unwrap_or_default().saturating_add(1).max(number_min);
        let revision = found.map_or(Revision::ABSENT, |found| found.revision);
        if let CasOutcome::Done(_) =
            plane.compare_and_set(COMPACTION_KEY, revision, Bytes::from(number.to_string()), &[]).await?
        {
            return Ok(number);
        }
    }
}
