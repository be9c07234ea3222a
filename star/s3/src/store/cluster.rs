//! What the other parts of the store need from the cluster: its records, its objects and its time.

use std::{cell::Cell, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Serialize, de::DeserializeOwned};
use star_client::{Condition, ListEntry, Staged, StarClient, Version};
use star_core::{Clock, Time, planted::is_planted, time::ClusterTime};

use super::{Name, Object, Space, WRITES_IN_FLIGHT, decode, encode, listing::PAGE_ENTRIES, written};
use crate::error::{Result, is_replaced};

/// How long a server's response is used before the next request.
const VALID_FOR: Duration = Duration::from_secs(1);

/// A local clock that is this close to the cluster's is more exact than a server's response.
const TOLERANCE_MS: u64 = 2000;

/// One thread's access to the cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) client: StarClient,
    pub(super) clock: ClusterClock,
}

impl Cluster {
    pub(super) fn new(client: StarClient) -> Self {
        Self { client: client.following_bucket_rules(), clock: ClusterClock::default() }
    }

    /// Returns the cluster's time. This machine's clock may be wrong.
    pub(crate) async fn time(&self) -> Result<ClusterTime> {
        self.clock.read(&self.client).await
    }

    pub(super) async fn read_record<T: DeserializeOwned>(&self, key: &str) -> Result<Option<(Version, T)>> {
        self.client.get(key).await?.map(|found| Ok((found.version, decode(key, &found.value)?))).transpose()
    }

    /// Returns the new version, or `None` if the record does not have the `expected` one.
    pub(super) async fn write_record(
        &self,
        key: &str,
        record: &impl Serialize,
        expected: Version,
        space: Space,
    ) -> Result<Option<Version>> {
        Ok(written(self.client.put(key, encode(record), space.record_options(), Condition::IfVersion(expected)).await?))
    }

    /// Returns an existing key with its version.
    pub(super) async fn key_with_version(&self, key: String) -> Result<Option<(String, Version)>> {
        Ok(self.client.stat(&key).await?.map(|info| (key, info.version)))
    }

    /// Deletes the keys that still have these versions.
    pub(super) async fn delete_versions(&self, keys: &[(String, Version)]) -> Result<()> {
        let deletes = stream::iter(keys).map(|(key, version)| self.delete_version(key, *version));
        deletes.buffer_unordered(WRITES_IN_FLIGHT).map_ok(drop).try_collect().await
    }

    /// Returns whether the key had this version, and is deleted now.
    pub(super) async fn delete_version(&self, key: &str, version: Version) -> Result<bool> {
        Ok(self.client.delete(key, Condition::IfVersion(version)).await?.and_then(written).is_some())
    }

    pub(crate) async fn scan_all(&self, prefix: &str, delimiter: &str) -> Result<Vec<ListEntry>> {
        let mut entries: Vec<ListEntry> = Vec::new();
        loop {
            let page =
                self.client.scan(prefix, delimiter, entries.last().map(|last| last.key.as_str()), PAGE_ENTRIES).await?;
            entries.extend(page.entries);
            if !page.more {
                return Ok(entries);
            }
        }
    }

    pub(crate) async fn stat(&self, key: &str) -> Result<Option<Object>> {
        Ok(self.client.stat(key).await?.map(|info| Object::new(key, info)))
    }

    /// Stages the bytes of `source`'s object for `name`. Returns `None` if it has changed.
    pub(crate) async fn stage_copy(&self, name: &Name, source: &str, object: &Object) -> Result<Option<Staged>> {
        match self.client.concatenate(name.as_str(), &[(source.to_owned(), object.info.version)]).await {
            Err(error) if is_replaced(&error) => Ok(None),
            staged => Ok(Some(staged?)),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    time: ClusterTime,
    asked_at: Time,
    received_at: Time,
}

/// The cluster's time of day, which the gateway uses for whatever it stores, unlocks or deletes.
///
/// It is the last time that a server has returned, continued with the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct ClusterClock(Cell<Option<Sample>>);

fn elapsed_ms(since: Time) -> u64 {
    Clock.now().since(since).as_millis() as u64
}

impl ClusterClock {
    async fn read(&self, client: &StarClient) -> Result<ClusterTime> {
        let cached = self.0.get().filter(|sample| Clock.now().since(sample.received_at) < VALID_FOR);
        let Sample { time, asked_at, received_at } = match cached {
            Some(sample) => sample,
            None => Box::pin(self.refresh(client)).await?,
        };
        let own_ms = Clock.unix_ms();
        if is_planted("gateway-trusts-own-clock") {
            return Ok(ClusterTime { now_ms: own_ms, reached_ms: own_ms });
        }
        let cluster_ms = time.now_ms + elapsed_ms(received_at);
        let plausible = cluster_ms.saturating_sub(TOLERANCE_MS)..=time.now_ms + elapsed_ms(asked_at) + TOLERANCE_MS;
        let now_ms = if plausible.contains(&own_ms) { own_ms } else { cluster_ms };
        Ok(ClusterTime { now_ms, reached_ms: self.reached_ms() })
    }

    /// Returns a time that the cluster has reached, without a request. It is 0 before the first [`Self::read`].
    pub(super) fn reached_ms(&self) -> u64 {
        self.0.get().map_or(0, |sample| sample.time.reached_ms + elapsed_ms(sample.received_at))
    }

    async fn refresh(&self, client: &StarClient) -> Result<Sample> {
        let asked_at = Clock.now();
        let sample = Sample { time: client.time().await?, asked_at, received_at: Clock.now() };
        self.0.set(Some(sample));
        Ok(sample)
    }
}
