//! Copies the cluster's client keys from the control plane to the gateway, and publishes when they were last used.
//!
//! The times equal those of a server, so a revoked key stops working at both within the same bound.

use std::time::Duration;

use bytes::Bytes;
use star_control::{ControlPlane, Plane, key_use};
use star_core::{
    Clock, Time,
    config::Config,
    security::{ClusterSecret, DenyRule, FolderContents, KEYS_DOCUMENT, Keyring},
};
use star_s3::{AccessKey, Keys};
use tokio::{sync::watch, time::sleep};
use tracing::{info, warn};

use crate::error::CliError;

const POLL_EVERY: Duration = Duration::from_millis(250);
const RELOAD_EVERY: Duration = Duration::from_secs(1);
/// How long a poll confirms the keys, if the lease is shorter.
const VALID_FOR_MIN: Duration = Duration::from_secs(1);

/// Where the contents of the keys' document go.
#[derive(Clone)]
pub(super) struct Followers {
    pub(super) keys: Keys,
    pub(super) deny_rules: watch::Sender<Vec<DenyRule>>,
}

impl Followers {
    pub(super) fn new(keys: Keys) -> Self {
        Self { keys, deny_rules: watch::Sender::default() }
    }
}

/// Loads the keys, and spawns the tasks that keep them current and publish their uses.
///
/// The fixed key `provisional` ends when the cluster requires keys.
pub(super) async fn follow(config: Config, followers: Followers, provisional: Option<String>) -> Result<(), CliError> {
    let Followers { keys, deny_rules } = followers;
    let folder = config.key_folder().read()?;
    let plane = star::control_plane(&config)?;
    let reload_at = Clock.now() + RELOAD_EVERY;
    let (for_uses, connection) = watch::channel((star::control_plane(&config)?, folder.secret.clone()));
    let uses = keys.uses();
    let mut poller =
        Poller { config, keys, deny_rules, provisional, folder, plane, for_uses, document: None, reload_at };
    while let Err(error) = poller.poll().await {
        if !error.is_plane_unreachable() {
            return Err(error);
        }
        info!(error = error.message(), "waiting for the client keys");
        sleep(RELOAD_EVERY).await;
    }
    tokio::spawn(poller.run());
    tokio::spawn(async move { Box::pin(key_use::publish(&uses, || Some(connection.borrow().clone()))).await });
    Ok(())
}

struct Poller {
    config: Config,
    keys: Keys,
    deny_rules: watch::Sender<Vec<DenyRule>>,
    provisional: Option<String>,
    folder: FolderContents,
    plane: Plane,
    /// The connection and the secret with which the uses are published. A slow write on `plane` could delay a poll.
    for_uses: watch::Sender<(Plane, ClusterSecret)>,
    /// The document in use, which is empty if the control plane has none.
    document: Option<Bytes>,
    reload_at: Time,
}

impl Poller {
    async fn run(mut self) {
        let mut was_failing = false;
        loop {
            let next = Clock.now() + POLL_EVERY;
            self.reload_folder();
            let result = self.poll().await;
            match &result {
                Err(error) if !was_failing => {
                    warn!(error = error.message(), "cannot confirm the client keys: requests with them will get 503");
                }
                Ok(()) if was_failing => info!("the client keys are confirmed again"),
                _ => {}
            }
            was_failing = result.is_err();
            sleep(next.since(Clock.now())).await;
        }
    }

    /// Reconnects if the folder has changed, because the open connection may rely on a CA that is no longer trusted.
    fn reload_folder(&mut self) {
        if Clock.now() < self.reload_at {
            return;
        }
        self.reload_at = Clock.now() + RELOAD_EVERY;
        // A folder that is being replaced may be unreadable for a moment.
        if let Ok(folder) = self.config.key_folder().read()
            && folder != self.folder
            && let Ok(plane) = star::control_plane(&self.config)
            && let Ok(for_uses) = star::control_plane(&self.config)
        {
            info!("reloaded the key folder");
            self.for_uses.send_replace((for_uses, folder.secret.clone()));
            self.folder = folder;
            self.plane = plane;
        }
    }

    async fn poll(&mut self) -> Result<(), CliError> {
        let began = Clock.now();
        let document = self.plane.get(KEYS_DOCUMENT).await?.map_or_default(|found| found.value);
        if self.document.as_ref() != Some(&document) {
            let keyring = if document.is_empty() {
                Keyring::default()
            } else {
                Keyring::decrypt(&document, &self.folder.secret)?
            };
            if let Some(id) = self.provisional.take_if(|_| keyring.is_required == Some(true)) {
                warn!(id, "the cluster now requires keys, so the key from this gateway's start is no longer accepted");
                self.keys.remove_fixed(&id);
            }
            for id in self.keys.remove_revoked(&keyring.revoked) {
                warn!(id, "the cluster has revoked the secret of this gateway's admin key. Start it with another one");
            }
            self.deny_rules.send_replace(keyring.deny_rules);
            let records = keyring.keys;
            info!(count = records.len(), "loaded the client keys");
            self.keys.replace(records.iter().map(AccessKey::from_record).collect());
            self.document = Some(document);
        }
        let lease = Duration::from_millis(self.config.control.lease_ttl_ms);
        self.keys.confirm(began + (lease + POLL_EVERY).max(VALID_FOR_MIN));
        Ok(())
    }
}
