//! Reads the number of stars from the control plane.

use std::time::Duration;

use star_control::{ClusterState, ControlPlane as _, Plane, document::CLUSTER_KEY};
use tracing::warn;

const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Receives the cluster's number of stars, if a server cannot register because it has assumed another.
pub type OnOtherStars = Box<dyn FnOnce(u16) + Send>;

/// Returns the cluster's number of stars. Returns `None` if there is no cluster yet, or no valid response within `timeout`.
pub async fn read_star_count(plane: &Plane, timeout: Duration) -> Option<u16> {
    let read = async {
        loop {
            match plane.get(CLUSTER_KEY).await {
                Err(error) if error.retry() => tokio::time::sleep(RETRY_AFTER).await,
                Err(error) => return Err(error.to_string()),
                Ok(found) => return found.map(|found| ClusterState::decode(&found.value)).transpose(),
            }
        }
    };
    match tokio::time::timeout(timeout, read).await.unwrap_or_else(|_| Err(format!("no response within {timeout:?}"))) {
        Ok(state) => state.map(|state| state.stars.len() as u16),
        Err(why) => {
            warn!(why, "cannot read the number of stars from the control plane");
            None
        }
    }
}
