//! Buckets, objects, versions and uploads as objects of Star. `DESIGN/s3.md` describes the layout, and why it is consistent.

mod access;
mod buckets;
mod clock;
mod current;
mod delete;
mod format;
mod history;
pub(crate) mod import;
mod listing;
mod merge;
mod merge_bucket;
mod migrate;
mod names;
mod object;
mod position;
mod quota;
mod read;
mod receipt;
mod restrictions;
mod retention;
mod rollback;
mod statements;
#[cfg(test)]
mod tests;
mod uploads;
mod versions;
mod write;

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Serialize, de::DeserializeOwned};
use star_client::{CasOutcome, Condition, StarClient, Version, WriteOptions};
use star_core::{session::random_number, time::ClusterTime};

pub(crate) use self::{
    access::{Access, Acl, Ownership, PublicAccessBlock},
    buckets::{Bucket, Versioning},
    current::SavedVersion,
    delete::{Delete, Deleted, REMOVALS_MAX},
    history::{Change, History, removals::REMOVALS_KEPT_DAYS},
    listing::{Listed, Query, READ_ALL, VersionRow},
    merge::{Newest, SavedObject, entries_of, is_changed_since},
    migrate::is_obsolete,
    names::{Name, Records},
    object::{EqualParts, Labels, Object, STORED_HEADERS, Tags},
    position::{Position, hash},
    quota::{Changes, Ledger},
    read::Found,
    receipt::ReceiptHasher,
    restrictions::Restriction,
    retention::{DefaultRetention, Mode, Retention},
    rollback::{OldVersion, Step},
    uploads::{Completed, Part, Upload, UploadState, is_upload_of},
    versions::{Entry, NULL_VERSION},
};
use self::{clock::ClusterClock, format::FormatTwo};
pub use self::{
    names::check_bucket_name,
    quota::{Quota, Usage},
    receipt::remove_receipt,
};
use crate::error::{Code, Result, ensure};

/// The most writes or deletes of records that one request has in flight.
const WRITES_IN_FLIGHT: usize = 64;

/// Which space a write may use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Space {
    #[default]
    Ordinary,
    /// Also the servers' reserve: for writes that free space, or that complete a decided change.
    Reserve,
}

impl Space {
    pub(crate) fn apply(self, mut options: WriteOptions) -> WriteOptions {
        options.uses_reserve = self == Self::Reserve;
        options
    }

    fn record_options(self) -> WriteOptions {
        self.apply(WriteOptions::default().content_type("application/json"))
    }
}

/// One thread's access to the cluster.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) client: StarClient,
    /// Decoded records. Each use checks the version.
    buckets: RefCell<BTreeMap<String, Rc<Bucket>>>,
    /// Without it, writes neither obey quotas nor count.
    ledger: Option<Arc<Ledger>>,
    clock: ClusterClock,
}

impl Store {
    pub(crate) fn new(client: StarClient) -> Self {
        Self {
            client: client.following_bucket_rules(),
            buckets: RefCell::default(),
            ledger: None,
            clock: ClusterClock::default(),
        }
    }

    /// Returns a store that enforces quotas. It must be used inside a `LocalSet`.
    pub(crate) fn with_quotas(self, ledger: Arc<Ledger>) -> Self {
        Self { ledger: Some(ledger), ..self }
    }

    /// Returns the cluster's time. This machine's clock may be wrong.
    pub(crate) async fn time(&self) -> Result<ClusterTime> {
        self.clock.read(&self.client).await
    }

    async fn read_record<T: DeserializeOwned>(&self, key: &str) -> Result<Option<(Version, T)>> {
        self.client.get(key).await?.map(|found| Ok((found.version, decode(key, &found.value)?))).transpose()
    }

    /// Returns the new version, or `None` if the record does not have the `expected` one.
    async fn write_record(
        &self,
        key: &str,
        record: &impl Serialize,
        expected: Version,
        space: Space,
    ) -> Result<Option<Version>> {
        Ok(written(self.client.put(key, encode(record), space.record_options(), Condition::IfVersion(expected)).await?))
    }

    /// Returns an existing key with its version.
    async fn key_with_version(&self, key: String) -> Result<Option<(String, Version)>> {
        Ok(self.client.stat(&key).await?.map(|info| (key, info.version)))
    }

    /// Deletes the keys that still have these versions.
    async fn delete_versions(&self, keys: &[(String, Version)]) -> Result<()> {
        let deletes = stream::iter(keys).map(|(key, version)| self.delete_version(key, *version));
        deletes.buffer_unordered(WRITES_IN_FLIGHT).map_ok(drop).try_collect().await
    }

    /// Returns whether the key had this version, and is deleted now.
    async fn delete_version(&self, key: &str, version: Version) -> Result<bool> {
        Ok(self.client.delete(key, Condition::IfVersion(version)).await?.and_then(written).is_some())
    }
}

fn encode(record: &impl Serialize) -> String {
    serde_json::to_string(record).expect("records are valid JSON")
}

fn decode<T: DeserializeOwned>(key: &str, bytes: &[u8]) -> Result<T> {
    serde_json::from_slice(bytes).map_err(|error| {
        Code::InternalError.because(format!("the record {key:?} has an unknown format, or is damaged: {error}"))
    })
}

fn written(outcome: CasOutcome) -> Option<Version> {
    if let CasOutcome::Written(version) = outcome { Some(version) } else { None }
}

/// The attempts of an operation that conflicts with others.
#[derive(Default)]
pub(crate) struct Backoff(u64);

impl Backoff {
    /// Waits before an attempt, for a random time that grows. Fails after about 20 s of waiting.
    pub(crate) async fn wait(&mut self) -> Result<()> {
        self.0 += 1;
        ensure!(self.0 <= 200, SlowDown, "too many requests change the same key at once");
        if self.0 > 2 {
            tokio::time::sleep(Duration::from_millis(random_number() % (2 * self.0))).await;
        }
        Ok(())
    }
}
