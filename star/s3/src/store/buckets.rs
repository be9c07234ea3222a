//! Buckets. A write reads its bucket's record afterwards, and the delete of a bucket marks it first, so one of them sees the other.

use std::{cell::OnceCell, rc::Rc};

use serde::{Deserialize, Serialize};
use star_client::Version;
use star_core::{Clock, object::SYSTEM_PREFIX};

use super::{Backoff, DefaultRetention, NULL_VERSION, Name, Records, Store, Tags, check_bucket_name, decode, encode};
use crate::{
    error::{Code, Result, ensure},
    http::{text::random_id, xml::Element},
    lifecycle::rules::{self, Rule},
};

const CACHED_MAX: usize = 256;
const RECORD_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Versioning {
    /// No bucket returns to this.
    #[default]
    Never,
    Enabled,
    Suspended,
}

/// Unknown fields are refused, so that an older gateway does not drop the settings of a newer one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Bucket {
    #[serde(skip)]
    pub(crate) name: String,
    #[serde(skip)]
    pub(crate) version: Version,
    pub(crate) created_ms: u64,
    /// Whether a delete has begun. Any write of the record cancels it.
    is_closing: bool,
    pub(crate) region: Option<String>,
    pub(crate) versioning: Versioning,
    /// Implies that versioning is enabled.
    pub(crate) has_object_lock: bool,
    pub(crate) default_retention: Option<DefaultRetention>,
    pub(crate) tags: Tags,
    pub(crate) cors: Option<Element>,
    pub(crate) lifecycle: Option<Element>,
    #[serde(skip)]
    rules: OnceCell<Vec<Rule>>,
}

impl Bucket {
    /// Returns the enabled lifecycle rules; none if a newer release has written them.
    pub(crate) fn rules(&self) -> &[Rule] {
        self.rules
            .get_or_init(|| self.lifecycle.as_ref().and_then(|stored| rules::parse(stored).ok()).unwrap_or_default())
    }

    pub(crate) fn is_versioned(&self) -> bool {
        self.versioning != Versioning::Never
    }

    pub(crate) fn new_version_id(&self) -> String {
        if self.versioning == Versioning::Enabled { random_id() } else { NULL_VERSION.to_owned() }
    }
}

impl Store {
    pub(crate) async fn find_bucket(&self, name: &str) -> Result<Option<Rc<Bucket>>> {
        check_bucket_name(name)?;
        let key = Records::Bucket.key(name, "");
        let Some(record) = self.client.get_ref(&key).await? else { return Ok(None) };
        let mut cache = self.buckets.borrow_mut();
        if let Some(bucket) = cache.get(name).filter(|bucket| bucket.version == record.version()) {
            return Ok(Some(Rc::clone(bucket)));
        }
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }
        let bucket = Rc::new(Bucket { name: name.to_owned(), version: record.version(), ..decode(&key, &record)? });
        cache.insert(name.to_owned(), Rc::clone(&bucket));
        Ok(Some(bucket))
    }

    pub(crate) async fn bucket(&self, name: &str) -> Result<Rc<Bucket>> {
        self.find_bucket(name)
            .await?
            .ok_or_else(|| Code::NoSuchBucket.because(format!("the bucket {name} does not exist")))
    }

    /// Returns the names under which buckets may exist, in ascending order.
    pub(crate) async fn bucket_names(&self) -> Result<Vec<String>> {
        let folders = self.scan_all(SYSTEM_PREFIX, "/").await?;
        let names = folders.iter().filter_map(|folder| folder.key.strip_prefix(SYSTEM_PREFIX)?.strip_suffix('/'));
        let mut names: Vec<_> = names.filter(|name| check_bucket_name(name).is_ok()).map(str::to_owned).collect();
        names.sort();
        Ok(names)
    }

    /// Returns whether the bucket is new.
    pub(crate) async fn create_bucket(
        &self,
        name: &str,
        region: Option<String>,
        has_object_lock: bool,
    ) -> Result<bool> {
        check_bucket_name(name)?;
        let versioning = if has_object_lock { Versioning::Enabled } else { Versioning::Never };
        let bucket = Bucket { created_ms: Clock.unix_ms(), region, versioning, has_object_lock, ..Bucket::default() };
        Ok(self.write_record(&Records::Bucket.key(name, ""), &bucket, Version(0)).await?.is_some())
    }

    /// Changes a bucket's record, and returns its new version.
    pub(crate) async fn update_bucket(
        &self,
        name: &str,
        change: impl Fn(&mut Bucket) -> Result<()>,
    ) -> Result<Version> {
        let mut backoff = Backoff::default();
        loop {
            backoff.wait().await?;
            let mut bucket = Bucket { is_closing: false, ..Rc::unwrap_or_clone(self.bucket(name).await?) };
            change(&mut bucket)?;
            ensure!(
                encode(&bucket).len() <= RECORD_BYTES_MAX,
                InvalidRequest,
                "the bucket's settings exceed {RECORD_BYTES_MAX} bytes"
            );
            if let Some(version) = self.write_record(&Records::Bucket.key(name, ""), &bucket, bucket.version).await? {
                return Ok(version);
            }
        }
    }

    /// Makes sure, after a write, that no delete of its bucket has missed it. Fails with `NoSuchBucket` if one has.
    pub(super) async fn confirm_bucket(&self, before: &Bucket) -> Result<()> {
        let now = self.bucket(&before.name).await?;
        ensure!(
            now.created_ms == before.created_ms,
            SlowDown,
            "the bucket was deleted and created again during the write"
        );
        if now.is_closing {
            self.update_bucket(&now.name, |_| Ok(())).await?;
        }
        Ok(())
    }

    /// Deletes an empty bucket, with its unfinished uploads.
    pub(crate) async fn delete_bucket(&self, name: &str) -> Result<()> {
        let mut backoff = Backoff::default();
        loop {
            backoff.wait().await?;
            let close = |bucket: &mut Bucket| {
                bucket.is_closing = true;
                Ok(())
            };
            let version = self.update_bucket(name, close).await?;
            let objects = self.client.list(&format!("{name}/"), None, 1).await?;
            ensure!(objects.keys.is_empty(), BucketNotEmpty, "the bucket has objects. Delete them first");
            let histories = Records::Histories.key(name, "");
            let mut after = None;
            while let Some(key) = self.client.list(&histories, after.as_deref(), 1).await?.keys.pop() {
                let history = self.history(&Name::listed(name, &key[histories.len()..])).await?;
                ensure!(
                    history.versions.is_empty(),
                    BucketNotEmpty,
                    "the bucket has versions or delete markers. Delete them first"
                );
                after = Some(key);
            }
            // Listed before the delete, so that none belongs to a later bucket of this name.
            let records = self.scan_all(&Records::root(name), "").await?;
            if self.delete_version(&Records::Bucket.key(name, ""), version).await? {
                for (key, info) in records.into_iter().filter_map(|entry| Some((entry.key, entry.object?))) {
                    self.delete_version(&key, info.version).await?;
                }
                return Ok(());
            }
        }
    }
}
