//! The control plane's record of whether the cluster's servers may keep keys in an index on disk, and of requests to compact it.
//!
//! Losing it loses no objects.

use crate::{ClusterState, ControlPlane, PlaneError, json_document};

const KEY: &str = "key-index";
const COMPACTION_KEY: &str = "key-index-compaction";

/// Returns what an operator has set, if any has.
pub async fn read_choice(plane: &impl ControlPlane) -> Result<Option<bool>, PlaneError> {
    Ok(json_document::read(plane, KEY).await?.1)
}

/// Returns whether the index is on in a cluster.
pub fn is_enabled(choice: Option<bool>, cluster: &ClusterState) -> bool {
    choice.unwrap_or(cluster.key_index_by_default)
}

/// Turns the index on or off.
pub async fn write_choice(plane: &impl ControlPlane, is_enabled: bool) -> Result<(), PlaneError> {
    loop {
        let (revision, _) = json_document::read::<bool>(plane, KEY).await?;
        if json_document::write(plane, KEY, revision, &is_enabled).await? {
            return Ok(());
        }
    }
}

/// Returns the number of the last request to compact the indexes; 0 if there was none.
pub async fn read_compaction_request(plane: &impl ControlPlane) -> Result<u64, PlaneError> {
    Ok(json_document::read(plane, COMPACTION_KEY).await?.1)
}

/// Asks all running servers to compact their indexes, and returns the request's number. That is above all earlier ones, and at least
/// `number_min`. Pass the time, so that no number repeats after the control plane was created again.
pub async fn request_compaction(plane: &impl ControlPlane, number_min: u64) -> Result<u64, PlaneError> {
    loop {
        let (revision, last) = json_document::read::<u64>(plane, COMPACTION_KEY).await?;
        let number = last.saturating_add(1).max(number_min);
        if json_document::write(plane, COMPACTION_KEY, revision, &number).await? {
            return Ok(number);
        }
    }
}
