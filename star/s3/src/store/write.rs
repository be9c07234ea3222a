//! Writes objects, and changes their labels.

use star_client::{Condition, Staged};

use super::{
    Backoff, Bucket, Change, Changes, Entry, History, Labels, NULL_VERSION, Name, Object, Space, Store, Usage,
    import::copied, written,
};
use crate::{
    error::{Code, Result},
    http::conditions::Preconditions,
};

/// The result of [`Store::put_version`].
pub(super) enum Added {
    /// The id of the new version.
    Version(String),
    /// Nothing, because an earlier attempt of the same call has written this object.
    Earlier(Box<Object>),
}

impl Store {
    /// Makes `staged` the key's object. Sets the size, time and version id of `object`, which may propose the id.
    ///
    /// If the key's object has the receipt of `object` already, nothing is written, and `object` becomes its description.
    pub(crate) async fn put(
        &self,
        name: &Name,
        staged: &Staged,
        object: &mut Object,
        conditions: Preconditions<'_>,
    ) -> Result<()> {
        // Versioning may have been enabled during the upload.
        let bucket = self.bucket(name.bucket()).await?;
        let result = self.put_into(&bucket, name, staged, object, conditions).await;
        // An earlier attempt may have taken the last space.
        let lacks_space = result.as_ref().is_err_and(|error| error.code == Code::QuotaExceeded || error.is_no_space);
        if let Some(receipt) = object.meta.receipt.as_deref().filter(|_| lacks_space)
            && let Some(earlier) = Box::pin(self.find_attempt(&bucket, name, receipt)).await?
        {
            *object = earlier;
            return Ok(());
        }
        result
    }

    async fn put_into(
        &self,
        bucket: &Bucket,
        name: &Name,
        staged: &Staged,
        object: &mut Object,
        conditions: Preconditions<'_>,
    ) -> Result<()> {
        let now_ms = self.time().await?.now_ms;
        object.info.size = staged.size();
        object.info.modified_ms = Some(now_ms);
        // The bytes of an upload count since its parts were written.
        let new_bytes = if object.meta.parts.is_empty() { staged.size() } else { 0 };
        let reservation = self.reserve_object(bucket, name, new_bytes).await?;
        let proposed = object.meta.version_id.take();
        let labels = &mut object.meta.labels;
        labels.retention = labels.retention.or(bucket.default_retention.map(|default| default.starting_at(now_ms)));
        if bucket.is_versioned() {
            let id = bucket.fixed_version_id().or(proposed.as_deref());
            let added = Box::pin(self.put_version(bucket, name, (id, staged, object), conditions)).await?;
            match added {
                Added::Version(id) => object.meta.version_id = Some(id).filter(|id| id != NULL_VERSION),
                Added::Earlier(earlier) => *object = *earlier,
            }
            return Ok(());
        }
        copied::record_object(&self.client, bucket, name).await?;
        let mut backoff = Backoff::default();
        let (version, removed) = loop {
            backoff.wait().await?;
            let mut condition = Condition::Always;
            let mut removed = Usage::default();
            if !conditions.is_empty() || bucket.quota.is_some() {
                let mut old = self.stat(name.as_str()).await?;
                // This comes before the conditions, which may still hold after an earlier attempt.
                if let Some(receipt) = &object.meta.receipt
                    && let Some(earlier) = old.take_if(|old| old.has_receipt(receipt))
                {
                    *object = earlier;
                    return self.confirm_bucket(bucket).await;
                }
                removed = Usage::of(old.as_ref());
                conditions.check(old.as_ref().map(|old| old.meta.etag.as_str()))?;
                condition = Condition::IfVersion(old.unwrap_or_default().info.version);
            }
            // A native client may have staged the bytes.
            let mut options = object.options();
            options.follows_bucket_rules = true;
            if let Some(version) = written(staged.commit(name.as_str(), options, condition).await?) {
                break (version, removed);
            }
        };
        self.count(bucket, Changes { added: Usage::object(staged.size()), removed }).await;
        drop(reservation);
        let confirmed = self.confirm_bucket(bucket).await;
        if confirmed.as_ref().is_err_and(|error| error.code == Code::NoSuchBucket) {
            self.delete_version(name.as_str(), version).await?;
        }
        confirmed
    }

    /// Adds a version, unless the key's object has the receipt of `object`.
    pub(super) async fn put_version(
        &self,
        bucket: &Bucket,
        name: &Name,
        (id, staged, object): (Option<&str>, &Staged, &Object),
        conditions: Preconditions<'_>,
    ) -> Result<Added> {
        let content_id = self.store_content(name, staged, object.clone(), Space::Ordinary).await?;
        let add = async |history: &History<'_>| {
            // An attempt that seemed refused has taken effect. Two versions must not share a content.
            if let Some(own) = history.newest().filter(|newest| newest.content_id() == Some(&content_id)) {
                return Ok((Change::default(), Added::Version(own.id.clone())));
            }
            if let Some(earlier) = object.meta.receipt.as_deref().and_then(|receipt| history.find_attempt(receipt)) {
                return Ok((Change::default(), Added::Earlier(Box::new(earlier))));
            }
            conditions.check(history.newest().and_then(Entry::etag))?;
            let entry = history.next_entry(id).with_content(Some(content_id.clone()), object);
            let id = entry.id.clone();
            // A refusal now would leave the content behind.
            let change = Change { space: Space::Reserve, ..history.push(entry).await? };
            // While versioning is suspended, it replaces a null version below a delete marker.
            conditions.check_may_replace(change.removed.iter().any(|entry| entry.content.is_some()))?;
            Ok((change, Added::Version(id)))
        };
        let added = self.change_versions(bucket, name, add).await;
        // After any other error, the history may name the content.
        if added.as_ref().map_or_else(crate::S3Error::is_refusal, |added| matches!(added, Added::Earlier(_))) {
            self.client.delete(&name.content(&content_id), Condition::Always).await?;
        }
        let added = added?;
        match &added {
            Added::Version(id) => self.confirm_version(bucket, name, id).await?,
            Added::Earlier(_) => self.confirm_bucket(bucket).await?,
        }
        Ok(added)
    }

    /// Removes a new version again if its bucket was deleted meanwhile.
    pub(super) async fn confirm_version(&self, bucket: &Bucket, name: &Name, id: &str) -> Result<()> {
        let confirmed = self.confirm_bucket(bucket).await;
        if confirmed.as_ref().is_err_and(|error| error.code == Code::NoSuchBucket) {
            let remove = async |history: &History<'_>| {
                let removed = Vec::from_iter(history.find(id).await?);
                Ok((Change { removed, is_undo: true, ..Change::freeing_space() }, ()))
            };
            Box::pin(self.change_versions(bucket, name, remove)).await?;
        }
        confirmed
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
                let relabel = async |history: &History<'_>| {
                    let old = history.select(version_id).await?;
                    if old.content_id() != object.meta.content_id.as_deref() {
                        return Ok((Change::default(), false));
                    }
                    let mut new = old.clone();
                    change(&mut new.labels)?;
                    // Lifting a lock may be the first step of a delete.
                    let changes_only_lock = new.labels.tags == old.labels.tags && old.content_id().is_some();
                    let space = if changes_only_lock { Space::Reserve } else { Space::Ordinary };
                    Ok((
                        Change { updated: Vec::from_iter((new != old).then_some(new)), space, ..Change::default() },
                        true,
                    ))
                };
                Box::pin(self.change_versions(bucket, name, relabel)).await?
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
