//! Reads what a running cluster reports about itself, and connects to its control plane.

use std::{collections::BTreeMap, time::Duration};

use star::StarClient;
use star_admin::health::newest_state;
use star_control::{ClusterState, Plane};
use star_core::{Clock, config::Config, security::SecurityStatus, status::ServerStatus};

use super::STARS;
use crate::{
    args::GlobalArgs,
    commands::{
        keys::admin::Admin,
        server::{self, discovery},
    },
    error::CliError,
};

/// How long the cluster may be unavailable, as during an election or a restart.
pub(super) const STALL_MAX: Duration = Duration::from_secs(15);
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// The combined statuses of the servers that respond. Any client key may read them.
pub(super) struct Survey {
    pub(super) state: ClusterState,
    /// By their keys in the configuration.
    pub(super) settings: BTreeMap<String, u64>,
    /// Whether a server admits anyone without a key.
    pub(super) is_open: bool,
    /// One for each server that has a key folder.
    securities: Vec<SecurityStatus>,
}

impl Survey {
    pub(super) async fn read(client: &StarClient) -> Result<Self, CliError> {
        let deadline = Clock.now() + STALL_MAX;
        loop {
            let texts: Vec<_> = client.status().await.into_iter().filter_map(|(_, text)| text.ok()).collect();
            if let Some(survey) = Self::of(&texts) {
                return Ok(survey);
            }
            if Clock.now() >= deadline {
                return Err(CliError::new("no server reports the cluster's state").hint("`star status` shows why"));
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    fn of(texts: &[String]) -> Option<Self> {
        let statuses: Vec<ServerStatus> = texts.iter().filter_map(|text| serde_json::from_str(text).ok()).collect();
        let state = newest_state(statuses.iter())?.clone();
        let reported = statuses.iter().filter_map(|status| status.placement.settings.as_ref());
        let mut settings =
            reported.max_by_key(|status| status.generation).map_or_default(|status| status.values.clone());
        settings.insert(STARS.to_owned(), state.stars.len() as u64);
        let value_bytes_max = statuses.iter().map(|status| status.value_bytes_max).filter(|bytes| *bytes > 0).max();
        settings.extend(value_bytes_max.map(|bytes| ("limits.value_bytes_max".to_owned(), bytes)));
        let is_open = statuses.iter().any(|status| status.is_open);
        Some(Self {
            state,
            settings,
            is_open,
            securities: statuses.into_iter().filter_map(|status| status.security).collect(),
        })
    }

    pub(super) fn has_key_folder(&self) -> bool {
        !self.securities.is_empty()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.securities.iter().any(|status| status.is_required)
    }

    /// Connects with this machine's key folder. Fails unless that is the servers' folder.
    pub(super) async fn admin<'a>(&self, global: &'a GlobalArgs, config: &Config) -> Result<Admin<'a>, CliError> {
        let folder = config.key_folder();
        let path = folder.path().display().to_string();
        if !folder.is_readable() {
            return Err(CliError::new(format!("this user can read no key folder at {path}")));
        }
        let admin = Box::pin(Admin::connect(global, config.clone())).await?;
        if !self.securities.iter().any(|status| status.folder == admin.certificates.folder) {
            return Err(CliError::new(format!("{path} is not the key folder of these servers")));
        }
        Ok(admin)
    }

    /// Connects to the control plane, and adds the settings that `star server add` would take from the cluster.
    pub(super) async fn plane(&mut self, global: &GlobalArgs, config: &Config) -> Result<Plane, CliError> {
        let config = Box::pin(discovery::configuration(global, config.clone())).await?;
        let plane = star::control_plane(&config)?;
        // With Redis, the configuration alone selects the control plane, whatever --connect names.
        if server::state(&plane).await?.1.cluster != self.state.cluster {
            return Err(CliError::new("the configuration names the control plane of another cluster"));
        }
        let addrs: Vec<_> = config.cluster.servers.iter().map(|server| server.addr.clone()).collect();
        if let Ok(Some(description)) = discovery::describe_any(&addrs, &config).await {
            for (key, value) in description.settings {
                self.settings.entry(key).or_insert(value);
            }
        }
        Ok(plane)
    }
}

/// Repeats a call while the control plane is unreachable, for at most `timeout`.
pub(super) async fn retry<T>(
    timeout: Duration,
    mut call: impl AsyncFnMut() -> Result<T, CliError>,
) -> Result<T, CliError> {
    let deadline = Clock.now() + timeout;
    loop {
        match call().await {
            Err(error) if error.is_plane_unreachable() && Clock.now() < deadline => {
                tokio::time::sleep(RETRY_AFTER).await;
            }
            result => return result,
        }
    }
}
