//! Writes and deletes objects, and changes their labels.

use star_client::{Condition, Staged};
use star_core::Clock;

use super::{
    Backoff, Bucket, Entry, Labels, NULL_VERSION, Name, Object, Store, Versioning,
    versions::{current, push, select},
    written,
};
use crate::{
    error::{Code, Result, ensure},
    http::conditions::{Preconditions, matches},
};

/// What to delete, and on which conditions.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Delete<'a> {
    pub(crate) version_id: Option<&'a str>,
    pub(crate) bypasses_governance: bool,
    pub(crate) etag: Option<&'a str>,
    pub(crate) size: Option<u64>,
    pub(crate) modified_ms: Option<u64>,
}

impl Delete<'_> {
    fn is_conditional(self) -> bool {
        self.etag.is_some() || self.size.is_some() || self.modified_ms.is_some()
    }

    /// The conditions hold if there is nothing to delete.
    fn check(self, bucket: &Bucket, entry: Option<&Entry>) -> Result<()> {
        let Some(content) = entry.and_then(|entry| entry.content.as_ref()) else { return Ok(()) };
        let holds = self.etag.is_none_or(|list| matches(list, &content.etag))
            && self.size.is_none_or(|size| size == content.size)
            && self.modified_ms.is_none_or(|ms| ms / 1000 == content.modified_ms.unwrap_or(bucket.created_ms) / 1000);
        ensure!(holds, PreconditionFailed, "the object does not meet the conditions of the delete");
        Ok(())
    }
}

/// The version that a delete has removed, or the marker that it has added.
#[derive(Debug, Default)]
pub(crate) struct Deleted {
    pub(crate) version_id: Option<String>,
    pub(crate) is_marker: bool,
}

impl Store {
    /// Makes `staged` the key's object. Sets the size, time and version id of `object`, which may propose the id.
    pub(crate) async fn put(
        &self,
        name: &Name,
        staged: &Staged,
        object: &mut Object,
        conditions: Preconditions<'_>,
    ) -> Result<()> {
        // Versioning may have been enabled during the upload.
        let bucket = self.bucket(name.bucket()).await?;
        let now_ms = Clock.unix_ms();
        object.info.size = staged.size();
        object.info.modified_ms = Some(now_ms);
        let proposed = object.meta.version_id.take();
        let labels = &mut object.meta.labels;
        labels.retention = labels.retention.or(bucket.default_retention.map(|default| default.starting_at(now_ms)));
        if bucket.is_versioned() {
            let id = proposed
                .filter(|_| bucket.versioning == Versioning::Enabled)
                .unwrap_or_else(|| bucket.new_version_id());
            object.meta.version_id = (id != NULL_VERSION).then(|| id.clone());
            return Box::pin(self.put_version(&bucket, name, (id, staged, object), conditions)).await;
        }
        let mut backoff = Backoff::default();
        let version = loop {
            backoff.wait().await?;
            let mut condition = Condition::Always;
            if !conditions.is_empty() {
                let old = self.stat(name.as_str()).await?;
                conditions.check(old.as_ref().map(|old| old.meta.etag.as_str()))?;
                condition = Condition::IfVersion(old.unwrap_or_default().info.version);
            }
            if let Some(version) = written(staged.commit(name.as_str(), object.options(), condition).await?) {
                break version;
            }
        };
        let confirmed = self.confirm_bucket(&bucket).await;
        if confirmed.as_ref().is_err_and(|error| error.code == Code::NoSuchBucket) {
            self.delete_version(name.as_str(), version).await?;
        }
        confirmed
    }

    async fn put_version(
        &self,
        bucket: &Bucket,
        name: &Name,
        (id, staged, object): (String, &Staged, &Object),
        conditions: Preconditions<'_>,
    ) -> Result<()> {
        let content_id = self.store_content(name, staged, object.clone()).await?;
        let add = |versions: &mut Vec<Entry>| {
            conditions.check(current(versions).and_then(|entry| Some(entry.content.as_ref()?.etag.as_str())))?;
            push(versions, Entry::of(id.clone(), Some(content_id.clone()), object))
        };
        if let Err(error) = self.change_versions(name, add).await {
            // After any other error, the history may name the content.
            if error.code.status().is_client_error() {
                self.client.delete(&name.content(&content_id), Condition::Always).await?;
            }
            return Err(error);
        }
        self.confirm_version(bucket, name, &id).await
    }

    /// Removes a new version again if its bucket was deleted meanwhile.
    async fn confirm_version(&self, bucket: &Bucket, name: &Name, id: &str) -> Result<()> {
        let confirmed = self.confirm_bucket(bucket).await;
        if confirmed.as_ref().is_err_and(|error| error.code == Code::NoSuchBucket) {
            let remove = |versions: &mut Vec<Entry>| {
                versions.retain(|entry| entry.id != id);
                Ok(())
            };
            self.change_versions(name, remove).await?;
        }
        confirmed
    }

    pub(crate) async fn delete(&self, bucket: &Bucket, name: &Name, delete: Delete<'_>) -> Result<Deleted> {
        if bucket.is_versioned() {
            return Box::pin(self.delete_versioned(bucket, name, delete)).await;
        }
        ensure!(delete.version_id.is_none_or(|id| id == NULL_VERSION), InvalidArgument, "the bucket has no versions");
        if !delete.is_conditional() {
            self.client.delete(name.as_str(), Condition::Always).await?;
            return Ok(Deleted::default());
        }
        let mut backoff = Backoff::default();
        while let Some(object) = self.stat(name.as_str()).await? {
            delete.check(bucket, Some(&Entry::of(String::new(), None, &object)))?;
            if self.delete_version(name.as_str(), object.info.version).await? {
                break;
            }
            backoff.wait().await?;
        }
        Ok(Deleted::default())
    }

    async fn delete_versioned(&self, bucket: &Bucket, name: &Name, delete: Delete<'_>) -> Result<Deleted> {
        let Some(id) = delete.version_id else {
            let id = bucket.new_version_id();
            let mark = |versions: &mut Vec<Entry>| {
                delete.check(bucket, versions.iter().rfind(|entry| entry.content.is_some()))?;
                push(versions, Entry::marker(id.clone()))
            };
            self.change_versions(name, mark).await?;
            self.confirm_version(bucket, name, &id).await?;
            return Ok(Deleted { version_id: Some(id), is_marker: true });
        };
        let remove = |versions: &mut Vec<Entry>| {
            let Some(index) = versions.iter().position(|entry| entry.id == id) else { return Ok(false) };
            let entry = versions.remove(index);
            delete.check(bucket, Some(&entry))?;
            entry.check_unlocked(delete.bypasses_governance).map(|()| entry.content.is_none())
        };
        Ok(Deleted { version_id: Some(id.to_owned()), is_marker: self.change_versions(name, remove).await? })
    }

    /// Deletes the current object like a client, unless it has changed since it was listed.
    pub(crate) async fn expire(&self, bucket: &Bucket, name: &Name, listed: &Object) -> Result<()> {
        if !bucket.is_versioned() {
            return self.delete_version(name.as_str(), listed.info.version).await.map(drop);
        }
        let expected = Entry::of(String::new(), listed.meta.content_id.clone(), listed);
        let mark = |versions: &mut Vec<Entry>| {
            let is_same = current(versions)
                .is_some_and(|entry| entry.content == expected.content && entry.labels == expected.labels);
            if is_same { push(versions, Entry::marker(bucket.new_version_id())) } else { Ok(()) }
        };
        self.change_versions(name, mark).await
    }

    /// Changes the labels of a version, and returns its id.
    pub(crate) async fn change_labels(
        &self,
        bucket: &Bucket,
        name: &Name,
        version_id: Option<&str>,
        change: impl Fn(&mut Labels) -> Result<()>,
    ) -> Result<Option<String>> {
        let mut backoff = Backoff::default();
        loop {
            backoff.wait().await?;
            let mut object = self.find(bucket, name, version_id, None).await?.object;
            change(&mut object.meta.labels)?;
            object.check_size()?;
            let is_done = if bucket.is_versioned() {
                let relabel = |versions: &mut Vec<Entry>| {
                    let index = select(versions, version_id)?;
                    let is_same = versions[index].content_id() == object.meta.content_id.as_deref();
                    if is_same { change(&mut versions[index].labels).map(|()| true) } else { Ok(false) }
                };
                self.change_versions(name, relabel).await?
            } else if let Some(staged) = self.stage_copy(name, name.as_str(), &object).await? {
                written(
                    staged.commit(name.as_str(), object.options(), Condition::IfVersion(object.info.version)).await?,
                )
                .is_some()
            } else {
                false
            };
            if is_done {
                return Ok(object.meta.version_id);
            }
        }
    }
}
