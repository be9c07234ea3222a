//! Finds running gateways of release 0.2.0, which send no heartbeat.
//!
//! Such a gateway reads a probe in the keys' document as a deny rule that no bucket has, and removes it. Later gateways keep it.

use std::time::Duration;

use star_core::{Clock, security::Keyring};

use super::admin::Admin;
use crate::error::CliError;

/// Covers several of a gateway's polls, which are 250 ms apart.
const WAIT_MIN: Duration = Duration::from_millis(1500);
const WAIT_MAX: Duration = Duration::from_mins(2);
/// How many times slower than this process a gateway may be.
const SLOWDOWN_MAX: u32 = 3;
const POLL_EVERY: Duration = Duration::from_millis(200);
const READ_WITHIN: Duration = Duration::from_secs(10);
/// An older probe is that of an interrupted command.
const ABANDONED_AFTER_MS: u64 = 10 * 60_000;

/// This command's entry in [`Keyring::probes`], once it has one.
#[derive(Default)]
pub(super) struct Probe(Option<u64>);

impl Probe {
    /// Writes the probe, and fails if it disappears in the time that a gateway needs. Otherwise it stays in the document.
    pub(super) async fn run(&mut self, admin: &Admin<'_>) -> Result<(), CliError> {
        let began = Clock.now();
        let add = |keyring: &mut Keyring| {
            // The compare-and-set makes this value unique among concurrent commands.
            let mut started_ms = Clock.unix_ms();
            while keyring.probes.contains(&started_ms) {
                started_ms += 1;
            }
            keyring.probes.push(started_ms);
            self.0 = Some(started_ms);
            Ok(())
        };
        Box::pin(admin.update(add)).await?;
        let written = Clock.now();

        // The gateway connects, reads all buckets twice, and writes. The same work here shows how long that takes under this load.
        let client = admin.client(READ_WITHIN).await?;
        Box::pin(star_s3::buckets::deny_rules(&client, &[])).await.map_err(|error| CliError::new(error.message()))?;
        let work = written.since(began) + Clock.now().since(written) * 2;
        let deadline = written + (WAIT_MIN + work * SLOWDOWN_MAX).min(WAIT_MAX);
        while Clock.now() < deadline {
            self.check(&admin.read().await?.1)?;
            tokio::time::sleep(POLL_EVERY).await;
        }
        Ok(())
    }

    /// Fails if the probe was written, and is gone.
    pub(super) fn check(&self, keyring: &Keyring) -> Result<(), CliError> {
        if self.0.is_some_and(|own| !keyring.probes.contains(&own)) {
            return Err(CliError::new("an S3 gateway of release 0.2.0 is running").hint(
                "nothing was changed. Upgrade or stop all such gateways. `star status` lists only the newer ones",
            ));
        }
        Ok(())
    }

    /// Removes the probe, and those of interrupted commands.
    pub(super) fn remove_from(&self, keyring: &mut Keyring) {
        let Some(own) = self.0 else { return };
        keyring.probes.retain(|started_ms| *started_ms != own && started_ms.abs_diff(own) < ABANDONED_AFTER_MS);
    }

    /// Removes the probe from the document after a failure.
    pub(super) async fn clean_up(&self, admin: &Admin<'_>) {
        let remove = |keyring: &mut Keyring| {
            self.remove_from(keyring);
            Ok(())
        };
        if self.0.is_some() {
            // A probe that remains has no effect, and the caller has the more useful error.
            admin.update(remove).await.ok();
        }
    }
}
