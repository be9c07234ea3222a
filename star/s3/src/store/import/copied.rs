//! The records of what imports have copied, by which a later run tells a deletion in Star from a new version at the source.
//!
//! A version's record has only hashes of its name and entity tag. It follows the version's write, so that an interrupted run hides
//! nothing from the next. Such a run may leave none, so a gateway also writes it before it removes or replaces an imported version.
//! The delete of a bucket replaces the records of its versions by one mark.

use star_client::{Condition, ErrorCode, StarClient, WriteOptions};
use star_core::object::SYSTEM_PREFIX;

use super::{SOURCE, Version};
use crate::{
    error,
    store::{Bucket, Entry, NULL_VERSION, Name, Object, Space, position::hash},
};

/// The value of a bucket's record after the bucket's deletion. Before, it is empty.
pub(super) const DELETED: &str = "deleted";

pub(super) struct Record {
    pub(super) key: String,
    value: String,
}

impl Record {
    pub(super) fn of_bucket(bucket: &str, value: &str) -> Self {
        Self { key: format!("{SYSTEM_PREFIX}#imported/{bucket}"), value: value.to_owned() }
    }

    pub(super) fn of_version(bucket: &str, key: &str, version: &Version) -> Self {
        let mut record = Self::of_bucket(bucket, "");
        record.key = format!("{}/{:032x}", record.key, hash(&format!("{key}\0{}", version.id)));
        // This tells a version from a later one with its id. A header has the time in seconds, and that of a marker may vary.
        if version.id == NULL_VERSION && !version.is_marker {
            record.value = format!("{:016x}", hash(&format!("{} {}", version.modified_ms / 1000, version.etag)) as u64);
        }
        record
    }

    pub(super) async fn exists(&self, client: &StarClient) -> error::Result<bool> {
        Ok(client.get(&self.key).await?.is_some_and(|found| found.value == self.value.as_bytes()))
    }

    pub(super) async fn write(self, client: &StarClient, space: Space) -> error::Result<()> {
        if !self.exists(client).await? {
            client.put(&self.key, self.value, space.apply(WriteOptions::default()), Condition::Always).await?;
        }
        Ok(())
    }
}

/// Records an entry that is about to be removed, if an import has written it.
pub(in crate::store) async fn record_entry(client: &StarClient, name: &Name, entry: &Entry) -> error::Result<()> {
    if entry.labels.origin.is_none() {
        return Ok(());
    }
    Record::of_version(name.bucket(), name.key(), &Version::of(entry)).write(client, Space::Reserve).await
}

/// Records an object without versions that is about to be deleted or replaced, if an import has written it.
pub(in crate::store) async fn record_object(client: &StarClient, bucket: &Bucket, name: &Name) -> error::Result<()> {
    if !bucket.imported.contains_key(SOURCE) {
        return Ok(());
    }
    let info = match client.stat(name.as_str()).await {
        // A client must be able to delete or replace it.
        Err(error) if error.has_code(ErrorCode::Damaged) => None,
        found => found?,
    };
    let Some(info) = info else { return Ok(()) };
    Box::pin(record_entry(client, name, &Entry::null(&Object::new(name.as_str(), info)))).await
}

/// Marks an imported bucket as deleted, and removes the records of its versions.
pub(in crate::store) async fn record_deleted_bucket(client: &StarClient, bucket: &Bucket) -> error::Result<()> {
    if bucket.imported.contains_key(SOURCE) {
        let mark = Record::of_bucket(&bucket.name, DELETED);
        let versions = format!("{}/", mark.key);
        mark.write(client, Space::Reserve).await?;
        client.delete_prefix(&versions).await?;
    }
    Ok(())
}
