//! Chooses the one gateway that delivers notifications. It needs no clocks that agree: a lease expires when its version stays the same.

use std::time::Duration;

use star_client::{CasOutcome, Condition, StarClient, Version, WriteOptions};
use tokio::time::{Instant, sleep, timeout_at};

use super::feeds::coordination_key;
use crate::store::Space;

const RENEW_EVERY: Duration = Duration::from_secs(1);
/// How long after the start of a renewal its holder may deliver.
const VALID_FOR: Duration = Duration::from_secs(4);
const POLL_EVERY: Duration = Duration::from_millis(250);
const RELEASE_WITHIN: Duration = Duration::from_millis(500);

pub(super) struct Lease<'a> {
    client: &'a StarClient,
    key: String,
    /// The version that this gateway has written last, and when it began that write.
    own: Option<(Version, Instant)>,
}

impl<'a> Lease<'a> {
    pub(super) fn new(client: &'a StarClient) -> Self {
        Self { client, key: coordination_key("lease"), own: None }
    }

    /// Returns `false` unless the record had this version, and is this gateway's now.
    async fn write(&mut self, expected: Version) -> bool {
        let start = Instant::now();
        let options = Space::Reserve.apply(WriteOptions::default());
        let written = self.client.put(&self.key, "", options, Condition::IfVersion(expected)).await;
        let Ok(CasOutcome::Written(version)) = written else { return false };
        self.own = Some((version, start));
        true
    }

    /// Waits until this gateway holds the lease.
    pub(super) async fn acquire(&mut self) {
        let mut seen = (Version(0), Instant::now());
        loop {
            if let Ok(found) = self.client.stat(&self.key).await {
                let version = found.unwrap_or_default().version;
                if version != seen.0 {
                    seen = (version, Instant::now());
                }
                let is_own = self.own.is_some_and(|(own, _)| own == version);
                if (version == Version(0) || is_own || seen.1.elapsed() > VALID_FOR) && self.write(version).await {
                    return;
                }
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Renews the lease, and returns when it is lost.
    pub(super) async fn hold(&mut self) {
        while let Some((version, since)) = self.own {
            let renew = async {
                sleep(RENEW_EVERY).await;
                self.write(version).await
            };
            if timeout_at(since + VALID_FOR, renew).await != Ok(true) {
                return;
            }
        }
    }

    /// Lets another gateway take over at once. If that fails, the lease expires.
    pub(super) async fn release(&mut self) {
        if let Some((version, _)) = self.own.take() {
            let delete = self.client.delete(&self.key, Condition::IfVersion(version));
            timeout_at(Instant::now() + RELEASE_WITHIN, delete).await.ok();
        }
    }
}
