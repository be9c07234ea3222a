//! Connects `star apply` to a cluster, which may still be starting, and reads its state.

use std::time::Duration;

use star::{ClientError, StarClient};
use star_core::{
    Clock,
    config::Config,
    security::{KeyRecord, Keyring},
};
use star_import::site::{Plan, Site, State};
use star_s3::embedded::Service;

use super::{NOTHING_CHANGED, SiteFile, key_files};
use crate::{
    args::{ConnectArgs, GlobalArgs, TransportArg},
    commands::{
        keys::admin::Admin,
        s3::{check_admin, connect_service},
    },
    connection,
    error::CliError,
    output, settings,
};

const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The connections to a cluster that serves.
pub(super) struct Cluster<'a> {
    pub(super) global: &'a GlobalArgs,
    pub(super) config: Config,
    pub(super) client: StarClient,
    /// `None` without the key folder.
    pub(super) admin: Option<Admin<'a>>,
    timeout: Duration,
}

/// What a cluster has at one time.
pub(super) struct Snapshot {
    pub(super) state: State,
    /// Empty without the key folder.
    pub(super) keyring: Keyring,
}

impl<'a> Cluster<'a> {
    /// Tries until the cluster's state is readable, and starts no attempt after `timeout`.
    pub(super) async fn wait_for(
        global: &'a GlobalArgs,
        timeout: Duration,
        needs_keys: bool,
    ) -> Result<(Self, Snapshot), CliError> {
        let config = settings::load(global)?;
        let folder = config.key_folder();
        if folder.is_readable() {
            // Waiting does not repair a damaged folder.
            folder.read()?;
        } else if needs_keys {
            let path = folder.path().display();
            return Err(CliError::usage(format!("the file has keys, but there is no readable key folder at {path}"))
                .hint(format!(
                    "{NOTHING_CHANGED}. Copy the folder from a server, or create it with `star keys init`"
                )));
        }
        let deadline = Clock.now() + timeout;
        let connect = ConnectArgs { timeout, transport: TransportArg::Tcp };
        let mut has_reported = false;
        loop {
            let attempt = match Box::pin(connection::transfer_client(global, &connect)).await {
                Ok(client) => {
                    if !config.client.key_file.as_os_str().is_empty() {
                        let hint = "use the cluster's key folder, or an admin key";
                        check_admin(&client).await.map_err(|error| error.hint(hint))?;
                    }
                    Box::pin(Self::open(global, config.clone(), client, timeout)).await
                }
                Err(error) => Err(error),
            };
            let Err(error) = attempt else { return attempt };
            let is_final = matches!(error.client_error(), Some(ClientError::Refused(failure)) if !failure.code.retry());
            if is_final || Clock.now() + RETRY_AFTER >= deadline {
                return Err(error);
            }
            if !std::mem::replace(&mut has_reported, true) {
                output::note(format!("waiting for the cluster: {}", error.message()));
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    async fn open(
        global: &'a GlobalArgs,
        config: Config,
        client: StarClient,
        timeout: Duration,
    ) -> Result<(Self, Snapshot), CliError> {
        let has_folder = config.key_folder().is_readable();
        let admin = if has_folder { Some(Box::pin(Admin::connect(global, config.clone())).await?) } else { None };
        let cluster = Self { global, config, client, admin, timeout };
        let snapshot = Box::pin(cluster.read()).await?;
        Ok((cluster, snapshot))
    }

    pub(super) async fn read(&self) -> Result<Snapshot, CliError> {
        let keyring = match &self.admin {
            Some(admin) => Some(admin.read().await?.1),
            None => None,
        };
        let state = Box::pin(State::read(&self.client, keyring.as_ref())).await;
        let state = state.map_err(|error| CliError::new(error.message()).context("cannot read the buckets"))?;
        Ok(Snapshot { state, keyring: keyring.unwrap_or_default() })
    }

    /// Compares the file with a snapshot.
    pub(super) async fn plan(
        &self,
        file: &SiteFile,
        site: &Site,
        snapshot: &mut Snapshot,
        prunes: bool,
    ) -> Result<Plan, CliError> {
        if prunes {
            let service = self.service(&[]).await?;
            Box::pin(snapshot.state.find_empty(&service, site)).await.map_err(CliError::new)?;
        }
        let mut plan = Plan::new(site, &snapshot.state, prunes).map_err(|error| file.invalid(&error))?;
        plan.add_pending_key_files(site, |path| key_files::is_pending(&file.resolve(path)));
        Ok(plan)
    }

    /// Returns the gateway's operations, for policies that name these keys.
    pub(super) async fn service(&self, keys: &[KeyRecord]) -> Result<Service, CliError> {
        Box::pin(connect_service(self.global, &self.config, self.timeout, keys)).await
    }

    /// Warns if the cluster has keys that this command cannot see.
    pub(super) fn warn_of_hidden_keys(&self) {
        let has_keys = self.config.key_folder().exists() || !self.config.client.key_file.as_os_str().is_empty();
        if has_keys && self.admin.is_none() {
            output::note("warning: the cluster's keys are left out, because they need the key folder");
        }
    }
}
