//! Buckets, objects, versions and uploads as objects of Star. `DESIGN/s3.md` describes the layout, and why it is consistent.

mod access;
mod buckets;
mod cluster;
mod format;
mod history;
pub(crate) mod import;
mod listing;
mod merge;
mod merge_bucket;
mod migrate;
mod names;
mod object;
mod objects;
mod outcome;
mod position;
mod quota;
mod receipt;
mod retention;
mod rollback;
mod statements;
#[cfg(test)]
mod tests;
mod uploads;
mod versions;

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};

use serde::{Serialize, de::DeserializeOwned};
use star_client::{CasOutcome, StarClient, Version, WriteOptions};
use star_core::session::random_number;

pub(crate) use self::{
    access::{Access, Acl, Ownership, PublicAccessBlock},
    buckets::{Bucket, Buckets, Restriction, Versioning},
    cluster::Cluster,
    format::FormatTwo,
    history::{Change, History, removals::REMOVALS_KEPT_DAYS},
    listing::{Listed, Query, READ_ALL, VersionRow},
    merge::{Newest, SavedObject, SavedVersion, entries_of, is_changed_since},
    migrate::is_obsolete,
    names::{Name, Records},
    object::{EqualParts, Labels, Meta, Object, STORED_HEADERS, Tags},
    objects::{Delete, Deleted, Found, REMOVALS_MAX},
    outcome::{Cause, Outcome},
    position::{Position, hash},
    quota::{Changes, Ledger},
    receipt::ReceiptHasher,
    retention::{DefaultRetention, Mode, Retention},
    rollback::{OldVersion, Step},
    uploads::{Completed, Part, Upload, UploadState, is_upload_of},
    versions::{Entry, NULL_VERSION},
};
use self::{
    history::Versions, listing::Listings, merge::Merger, objects::Objects, quota::Quotas, rollback::Rollbacks,
    uploads::Uploads,
};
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

/// One thread's state, which it lends to a type for each job. Each of those gets only the parts that it needs.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) cluster: Cluster,
    /// Decoded records. Each use checks the version.
    bucket_cache: RefCell<BTreeMap<String, Rc<Bucket>>>,
    /// Without it, writes neither obey quotas nor count.
    ledger: Option<Arc<Ledger>>,
}

impl Store {
    pub(crate) fn new(client: StarClient) -> Self {
        Self { cluster: Cluster::new(client), bucket_cache: RefCell::default(), ledger: None }
    }

    /// Returns a store that enforces quotas. It must be used inside a `LocalSet`.
    pub(crate) fn with_quotas(self, ledger: Arc<Ledger>) -> Self {
        Self { ledger: Some(ledger), ..self }
    }

    pub(crate) fn buckets(&self) -> Buckets<'_> {
        Buckets { cluster: &self.cluster, cache: &self.bucket_cache }
    }

    pub(crate) fn quotas(&self) -> Quotas<'_> {
        Quotas { cluster: &self.cluster, buckets: self.buckets(), ledger: self.ledger.as_ref() }
    }

    pub(crate) fn versions(&self) -> Versions<'_> {
        Versions { cluster: &self.cluster, buckets: self.buckets(), quotas: self.quotas() }
    }

    pub(crate) fn objects(&self) -> Objects<'_> {
        Objects { cluster: &self.cluster, buckets: self.buckets(), quotas: self.quotas(), versions: self.versions() }
    }

    pub(crate) fn listings(&self) -> Listings<'_> {
        Listings { cluster: &self.cluster, versions: self.versions() }
    }

    pub(crate) fn uploads(&self) -> Uploads<'_> {
        Uploads { cluster: &self.cluster, buckets: self.buckets(), quotas: self.quotas() }
    }

    pub(crate) fn merger(&self) -> Merger<'_> {
        Merger { cluster: &self.cluster, versions: self.versions() }
    }

    pub(crate) fn rollbacks(&self) -> Rollbacks<'_> {
        Rollbacks { cluster: &self.cluster, quotas: self.quotas(), versions: self.versions() }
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
