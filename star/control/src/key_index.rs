//! The control plane's record of requests to compact the servers' key indexes.
//!
//! Losing it loses no objects.

use crate::{ControlPlane, PlaneError, plane};

const COMPACTION_KEY: &str = "key-index-compaction";

/// Returns the number of the last request to compact the indexes; 0 if there was none.
pub async fn read_compaction_request(plane: &impl ControlPlane) -> Result<u64, PlaneError> {
    Ok(plane::read_json(plane, COMPACTION_KEY).await?.1)
}

/// Asks all running servers to compact their indexes, and returns the request's number. That is above all earlier ones, and at least
/// `number_min`. Pass the time, so that no number repeats after the control plane was created again.
pub async fn request_compaction(plane: &impl ControlPlane, number_min: u64) -> Result<u64, PlaneError> {
    loop {
        let (revision, last) = plane::read_json::<u64>(plane, COMPACTION_KEY).await?;
        let number = last.saturating_add(1).max(number_min);
        if plane::write_json(plane, COMPACTION_KEY, revision, &number).await? {
            return Ok(number);
        }
    }
}
