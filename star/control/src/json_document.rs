//! Reads and writes the control plane's JSON documents, other than the cluster's.

use serde::{Serialize, de::DeserializeOwned};

use crate::{CasOutcome, ControlPlane, PlaneError, Revision};

/// Reads a document. A missing or unreadable one has its default value.
pub(crate) async fn read<T: DeserializeOwned + Default>(
    plane: &impl ControlPlane,
    key: &str,
) -> Result<(Revision, T), PlaneError> {
    let Some(found) = plane.get(key).await? else { return Ok((Revision::ABSENT, T::default())) };
    Ok((found.revision, serde_json::from_slice(&found.value).unwrap_or_default()))
}

/// Writes a document if it still has this revision, and returns whether it did.
pub(crate) async fn write(
    plane: &impl ControlPlane,
    key: &str,
    revision: Revision,
    document: &impl Serialize,
) -> Result<bool, PlaneError> {
    let value = serde_json::to_vec(document).map_err(|error| PlaneError::Refused(error.to_string()))?;
    Ok(matches!(plane.compare_and_set(key, revision, value.into(), &[]).await?, CasOutcome::Done(_)))
}
