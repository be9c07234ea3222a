//! Reads and writes the settings document in a control plane, and keeps a server's copy of it current.

use std::{sync::Arc, time::Duration};

use star_core::storage::PlacementStatus;
use tokio::sync::watch;
use tracing::{info, warn};

use super::{ClusterSettings, Setting, SettingsDocument, Values};
use crate::{ClusterState, ControlPlane, PlaneError, Revision, clock::PollTimer, json_document};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The latest state of the cluster that an agent has seen, with its revision. `None` until its server is registered.
pub type KnownState = Option<(Revision, Arc<ClusterState>)>;

/// Returns the document's key. A new cluster does not inherit the settings of an earlier one in the same Redis.
fn key(state: &ClusterState) -> String {
    format!("settings-{}", state.cluster)
}

/// Reads the settings of a cluster.
pub async fn read(plane: &impl ControlPlane, state: &ClusterState) -> Result<SettingsDocument, PlaneError> {
    Ok(json_document::read(plane, &key(state)).await?.1)
}

/// Applies `change` by compare-and-set, and returns the document with the result of `change`.
///
/// `known` is the latest document that the caller has seen. It replaces an older one, which a control plane has after a loss of data.
pub async fn update<T>(
    plane: &impl ControlPlane,
    state: &ClusterState,
    known: &SettingsDocument,
    change: impl Fn(&mut SettingsDocument) -> T,
) -> Result<(SettingsDocument, T), PlaneError> {
    loop {
        let (revision, stored) = json_document::read::<SettingsDocument>(plane, &key(state)).await?;
        let is_stored_current = stored.generation >= known.generation;
        let before = if is_stored_current { &stored } else { known };
        let mut after = before.clone();
        let result = change(&mut after);
        if after != *before {
            after.generation += 1;
        } else if is_stored_current {
            return Ok((after, result));
        }
        if json_document::write(plane, &key(state), revision, &after).await? {
            return Ok((after, result));
        }
    }
}

/// Reports the `file` of server `name`, and keeps `settings` and `status` current, until the agent that sends `cluster` ends.
pub async fn follow(
    plane: impl ControlPlane,
    name: String,
    file: Values,
    mut cluster: watch::Receiver<KnownState>,
    settings: watch::Sender<Option<ClusterSettings>>,
    status: watch::Sender<PlacementStatus>,
) {
    let mut known = SettingsDocument::default();
    let mut timer = PollTimer::new(POLL_INTERVAL);
    loop {
        let latest = cluster.borrow_and_update().clone();
        if let Some((revision, state)) = latest {
            match update(&plane, &state, &known, |document| document.reconcile(&state, &name, &file)).await {
                Ok((document, ())) => {
                    log_changes(&known, &document, &file);
                    known = document;
                    let next = known.for_agent(revision, &state);
                    settings.send_if_modified(|last| std::mem::replace(last, next) != *last);
                    status.send_modify(|status| {
                        status.replicas = known.values().unwrap_or(file).replicas.unwrap_or(0);
                        status.settings = Some(known.status(&state));
                    });
                }
                // The agent reports a control plane that is unavailable.
                Err(error) if error.retry() => {}
                Err(error) => warn!(%error, "cannot update the cluster's settings in the control plane"),
            }
        }
        tokio::select! {
            biased;
            changed = cluster.changed() => if changed.is_err() { return },
            () = timer.wait() => {}
        }
    }
}

fn log_changes(before: &SettingsDocument, after: &SettingsDocument, file: &Values) {
    for setting in Setting::ALL.into_iter().filter(|setting| before.value(*setting) != after.value(*setting)) {
        let Some(cluster) = after.value(setting) else { continue };
        let configured = file.get(setting);
        if cluster != configured {
            warn!(
                setting = setting.key(),
                cluster,
                configured,
                "this server uses the cluster's value, and not the configured one; see `star server settings`"
            );
        } else if before.value(setting).is_some() {
            info!(setting = setting.key(), cluster, "a setting of the cluster has changed");
        }
    }
}
