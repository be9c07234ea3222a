//! The records of what imports have copied, by which a later run tells a deletion in Star from a new version at the source.
//!
//! They lie outside the bucket's records, so that they outlast its deletion. They hold only hashes of an object's name and entity tag.

use star_client::{Condition, WriteOptions};
use star_core::object::SYSTEM_PREFIX;

use super::{Result, Target, Version};
use crate::store::{NULL_VERSION, position::hash};

/// Returns what tells a version from a later one with its id. A header has the time in seconds, and that of a marker may vary.
fn identity(version: &Version) -> String {
    if version.id != NULL_VERSION || version.is_marker {
        return String::new();
    }
    format!("{:016x}", hash(&format!("{} {}", version.modified_ms / 1000, version.etag)) as u64)
}

impl Target {
    fn bucket_record(&self) -> String {
        format!("{SYSTEM_PREFIX}#imported/{}", self.name)
    }

    fn version_record(&self, key: &str, version: &Version) -> String {
        format!("{}/{:032x}", self.bucket_record(), hash(&format!("{key}\0{}", version.id)))
    }

    async fn has_record(&self, key: &str, value: &str) -> Result<bool> {
        Ok(self.store.client.get(key).await?.is_some_and(|found| found.value == value.as_bytes()))
    }

    async fn write_record(&self, key: &str, value: String) -> Result<()> {
        if !self.is_dry_run && !self.has_record(key, &value).await? {
            self.store.client.put(key, value, WriteOptions::default(), Condition::Always).await?;
        }
        Ok(())
    }

    /// Returns whether an import has written to a bucket of this name, which no longer exists.
    pub async fn is_deleted(&self) -> Result<bool> {
        Ok(self.store.find_bucket(&self.name).await?.is_none() && self.has_record(&self.bucket_record(), "").await?)
    }

    pub(super) async fn record_bucket(&self) -> Result<()> {
        self.write_record(&self.bucket_record(), String::new()).await
    }

    /// Returns whether Star has had this version. If it is missing now, a client or a lifecycle rule has deleted it.
    pub async fn was_copied(&self, key: &str, version: &Version) -> Result<bool> {
        self.has_record(&self.version_record(key, version), &identity(version)).await
    }

    /// Records that Star has a version. It follows the version's write, so that an interrupted run hides nothing from the next.
    pub async fn record_copied(&self, key: &str, version: &Version) -> Result<()> {
        self.write_record(&self.version_record(key, version), identity(version)).await
    }

    pub(super) async fn forget_copied(&self, key: &str, version: &Version) -> Result<()> {
        if !self.is_dry_run {
            self.store.client.delete(&self.version_record(key, version), Condition::Always).await?;
        }
        Ok(())
    }
}
