//! Deletes objects and versions.

use star_client::Condition;
use star_core::planted::is_planted;

use super::{
    Backoff, Bucket, Change, Changes, Entry, History, NULL_VERSION, Name, Object, Space, Store, Usage, import::copied,
    versions::unless_marker,
};
use crate::{
    error::{Code, Result, ensure},
    http::conditions::matches,
};

/// The most versions that one change removes.
pub(crate) const REMOVALS_MAX: usize = 100;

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

    /// Judges the named version, or else the newest. Without content, a condition on the entity tag fails, and the others hold.
    fn check(self, bucket: &Bucket, entry: Option<&Entry>) -> Result<()> {
        let Some(content) = entry.and_then(|entry| entry.content.as_ref()) else {
            if self.etag.is_none() || is_planted("delete-matches-nothing") {
                return Ok(());
            }
            return Err(match (entry, self.version_id) {
                (Some(_), _) => Code::PreconditionFailed.because("If-Match needs an object, and finds a delete marker"),
                (None, Some(_)) => Code::NoSuchVersion.because("If-Match needs the version, and it does not exist"),
                (None, None) => Code::NoSuchKey.because("If-Match needs an object, and the key has none"),
            });
        };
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
    pub(crate) async fn delete(&self, bucket: &Bucket, name: &Name, delete: Delete<'_>) -> Result<Deleted> {
        if bucket.is_versioned() && delete.version_id.is_some() {
            return Box::pin(self.remove_versions(bucket, name, &[delete])).await?.remove(0);
        }
        if bucket.is_versioned() {
            return Box::pin(self.add_marker(bucket, name, delete)).await;
        }
        ensure!(delete.version_id.is_none_or(|id| id == NULL_VERSION), InvalidArgument, "the bucket has no versions");
        copied::record_object(&self.client, bucket, name).await?;
        if !delete.is_conditional() && bucket.quota.is_none() {
            self.client.delete(name.as_str(), Condition::Always).await?;
            return Ok(Deleted::default());
        }
        let mut backoff = Backoff::default();
        loop {
            backoff.wait().await?;
            let object = self.stat(name.as_str()).await?;
            delete.check(bucket, object.as_ref().map(Entry::null).as_ref())?;
            let Some(object) = object else { return Ok(Deleted::default()) };
            if self.delete_unchanged(bucket, name, &object).await? {
                return Ok(Deleted::default());
            }
        }
    }

    /// Deletes the object of a bucket without versioning. Returns `false` if it has changed.
    async fn delete_unchanged(&self, bucket: &Bucket, name: &Name, object: &Object) -> Result<bool> {
        let is_deleted = self.delete_version(name.as_str(), object.info.version).await?;
        if is_deleted {
            self.count(bucket, Changes::removal(Usage::of(Some(object)))).await;
        }
        Ok(is_deleted)
    }

    /// Carries out several deletes of one key in their order, and returns the result of each.
    pub(crate) async fn delete_each(
        &self,
        bucket: &Bucket,
        name: &Name,
        deletes: &[Delete<'_>],
    ) -> Vec<Result<Deleted>> {
        let names_version = |delete: &Delete<'_>| bucket.is_versioned() && delete.version_id.is_some();
        let runs = deletes.chunk_by(|first, second| names_version(first) && names_version(second));
        let mut results = Vec::new();
        for batch in runs.flat_map(|run| run.chunks(REMOVALS_MAX)) {
            match batch {
                [only] => results.push(self.delete(bucket, name, *only).await),
                _ => match Box::pin(self.remove_versions(bucket, name, batch)).await {
                    Ok(each) => results.extend(each),
                    Err(error) => results.extend(batch.iter().map(|_| Err(error.clone()))),
                },
            }
        }
        results
    }

    /// Removes the versions that `deletes` name in one change.
    async fn remove_versions(
        &self,
        bucket: &Bucket,
        name: &Name,
        deletes: &[Delete<'_>],
    ) -> Result<Vec<Result<Deleted>>> {
        let remove = async |history: &History<'_>| {
            let mut change = Change::freeing_space();
            let mut results = Vec::new();
            for delete in deletes {
                let id = delete.version_id.unwrap_or_default();
                let entry = history.find(id).await?.filter(|entry| !change.removed.contains(entry));
                let check_lock = || {
                    entry
                        .iter()
                        .try_for_each(|entry| entry.check_unlocked(delete.bypasses_governance, history.time.reached_ms))
                };
                let checked = delete.check(bucket, entry.as_ref()).and_then(|()| check_lock());
                let is_marker = entry.as_ref().is_some_and(|entry| entry.content.is_none());
                change.removed.extend(entry.filter(|_| checked.is_ok()));
                results.push(checked.map(|()| Deleted { version_id: Some(id.to_owned()), is_marker }));
            }
            Ok((change, results))
        };
        self.change_versions(bucket, name, remove).await
    }

    async fn add_marker(&self, bucket: &Bucket, name: &Name, delete: Delete<'_>) -> Result<Deleted> {
        let mark = async |history: &History<'_>| {
            delete.check(bucket, history.newest())?;
            let marker = history.next_entry(bucket.fixed_version_id());
            let id = marker.id.clone();
            Ok((marking(history, marker).await?, id))
        };
        let id = self.change_versions(bucket, name, mark).await?;
        self.confirm_version(bucket, name, &id).await?;
        Ok(Deleted { version_id: Some(id), is_marker: true })
    }

    /// Deletes the current object like a client, unless it has changed since it was listed.
    pub(crate) async fn expire(&self, bucket: &Bucket, name: &Name, listed: &Object) -> Result<()> {
        if !bucket.is_versioned() {
            copied::record_object(&self.client, bucket, name).await?;
            return self.delete_unchanged(bucket, name, listed).await.map(drop);
        }
        let mark = async |history: &History<'_>| {
            if history.object.as_ref().is_none_or(|object| object.info.version != listed.info.version) {
                return Ok((Change::default(), ()));
            }
            Ok((marking(history, history.next_entry(bucket.fixed_version_id())).await?, ()))
        };
        self.change_versions(bucket, name, mark).await
    }
}

/// Returns the change that adds a delete marker. A full cluster accepts it if it deletes an object, so their number is bounded.
async fn marking(history: &History<'_>, marker: Entry) -> Result<Change> {
    let space = if unless_marker(history.newest()).is_some() { Space::Reserve } else { Space::Ordinary };
    Ok(Change { space, ..history.push(marker).await? })
}
