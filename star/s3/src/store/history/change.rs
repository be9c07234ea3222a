//! Changes a key's versions and its object together.

use star_client::{Condition, Staged, Version};
use star_core::planted::is_planted;

use super::{
    History,
    index::Head,
    publish::{crash_point, store_content},
    removals::{Pending, record_removals},
};
use crate::{
    error::{Code, Result, S3Error},
    http::conditions::Preconditions,
    store::{
        Backoff, Bucket, Buckets, Cause, Changes, Cluster, Entry, Labels, Name, Object, Outcome, Quotas, Space, Usage,
        import::copied,
    },
};

/// What a request wants to change. Updated and removed entries come from the same [`History`].
#[derive(Debug, Default)]
pub(crate) struct Change {
    pub(in crate::store) added: Vec<Entry>,
    /// Entries with new labels.
    pub(in crate::store) updated: Vec<Entry>,
    pub(crate) removed: Vec<Entry>,
    /// Whether to record the unrecorded entry, although no other change needs that.
    pub(in crate::store) records_unrecorded: bool,
    /// Whether the key's object stays as it is, whatever the newest entry says.
    pub(in crate::store) keeps_object: bool,
    /// Whether it takes back a write into a deleted bucket, which must leave no record.
    pub(in crate::store) is_undo: bool,
    /// The kind of request that adds a version.
    pub(in crate::store) cause: Cause,
    pub(in crate::store) space: Space,
}

impl Change {
    /// Returns an empty change that a full cluster accepts.
    pub(crate) fn freeing_space() -> Self {
        Self { space: Space::Reserve, ..Self::default() }
    }

    fn is_empty(&self) -> bool {
        self.added.is_empty() && self.updated.is_empty() && self.removed.is_empty() && !self.records_unrecorded
    }
}

/// A change in terms of the recorded entries.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) added: Vec<Entry>,
    pub(super) updated: Vec<Entry>,
    pub(super) removed: Vec<Entry>,
    /// The unrecorded entry, if the change removes it.
    pub(super) discarded: Option<Entry>,
    /// The newest recorded entry afterwards.
    pub(super) newest: Option<Entry>,
    /// The version of the key's object, or 0, if the change must replace it.
    pub(super) expected: Option<Version>,
    /// Whether the inline entries get records of their own.
    pub(super) moves_inline: bool,
    /// What notifications report.
    pub(super) outcomes: Vec<Outcome>,
}

impl Plan {
    pub(super) fn creates_object(&self) -> bool {
        self.expected == Some(Version(0))
    }

    /// Returns the entries whose ids no longer exist afterwards.
    pub(super) fn deleted(&self) -> impl Iterator<Item = &Entry> {
        self.removed.iter().chain(&self.discarded).filter(|old| self.added.iter().all(|new| new.id != old.id))
    }
}

/// The result of [`Versions::put_version`].
pub(in crate::store) enum Added {
    /// The id of the new version.
    Version(String),
    /// Nothing, because an earlier attempt of the same call has written this object.
    Earlier(Box<Object>),
}

/// Changes the versions of keys.
pub(crate) struct Versions<'a> {
    pub(in crate::store) cluster: &'a Cluster,
    pub(in crate::store) buckets: Buckets<'a>,
    pub(in crate::store) quotas: Quotas<'a>,
}

impl<'a> Versions<'a> {
    /// Applies the change that `decide` returns atomically, and returns its second result. It may run several times.
    ///
    /// After an error that [is a refusal](S3Error::is_refusal), nothing has changed.
    pub(crate) async fn change<T>(
        &self,
        bucket: &Bucket,
        name: &Name,
        decide: impl AsyncFn(&History<'_>) -> Result<(Change, T)>,
    ) -> Result<T> {
        let mut backoff = Backoff::default();
        let mut recorded = Pending::default();
        loop {
            backoff.wait().await?;
            let before = History::read(self.cluster, name).await?;
            let (change, result) = match decide(&before).await {
                Ok((change, result)) if !change.is_empty() => (change, result),
                unchanged if before.is_current().await? => return unchanged.map(|(_, result)| result),
                _ => continue,
            };
            let changes =
                Changes { added: Usage::of_entries(&change.added), removed: Usage::of_entries(&change.removed) };
            // The move needs space, so a change that only frees space does not try it.
            let grows = !change.added.is_empty() || change.space == Space::Ordinary;
            let moves_inline = grows && !before.head.inline.is_empty();
            let pending = Pending::of(&before, &change);
            if !pending.is_covered_by(&recorded) {
                Box::pin(record_removals(self.cluster, name, &pending)).await?;
                recorded = pending;
            }
            for entry in &change.removed {
                Box::pin(copied::record_entry(&self.cluster.client, name, entry)).await?;
            }
            if let Some((revision, head)) = Box::pin(before.commit(change)).await? {
                let finished = self.finish(name, revision, head).await;
                self.quotas.count(bucket, changes).await;
                finished?;
                if moves_inline && let Err(error) = Box::pin(self.move_inline(name)).await {
                    tracing::debug!(key = name.as_str(), %error, "the versions stay in the key's head");
                }
                return Ok(result);
            }
        }
    }

    /// Gives a key's inline entries records of their own, unless another change comes first. No version changes.
    async fn move_inline(&self, name: &Name) -> Result<()> {
        let before = History::read(self.cluster, name).await?;
        if before.head.inline.is_empty() {
            return Ok(());
        }
        let head = Head::after(&before, &Plan { moves_inline: true, ..before.plan(Change::default()).await? }).await?;
        match self.cluster.write_record(&name.history(), &head, before.revision, Space::Ordinary).await {
            Ok(Some(revision)) => head.complete(self.cluster, name, revision).await.map(drop),
            unwritten => {
                // On a full cluster, the fence takes a part of the reserve.
                if let Some(intent) = &head.intent {
                    intent.end_fence(self.cluster, name).await?;
                }
                unwritten.map(drop)
            }
        }
    }

    async fn finish(&self, name: &Name, revision: Version, head: Box<Head>) -> Result<()> {
        crash_point("decided");
        let complete = async {
            if !head.complete(self.cluster, name, revision).await? {
                History::read(self.cluster, name).await?;
            }
            Ok(())
        };
        Box::pin(complete).await.map_err(S3Error::into_server_error)
    }

    /// Like [`History::read`], but first records a native delete, so that its marker keeps its time.
    pub(crate) async fn dated_history(&self, bucket: &Bucket, name: &'a Name) -> Result<History<'a>> {
        let history = History::read(self.cluster, name).await?;
        if !history.has_native_delete() || is_planted("native-change-stays-young") {
            return Ok(history);
        }
        let record = async |history: &History<'_>| {
            let change = Change { records_unrecorded: history.has_native_delete(), ..Change::freeing_space() };
            Ok((change, ()))
        };
        // A listing must work on a cluster that accepts no write.
        if let Err(error) = Box::pin(self.change(bucket, name, record)).await {
            tracing::debug!(key = name.as_str(), %error, "cannot record a native delete");
        }
        History::read(self.cluster, name).await
    }

    /// Adds a version, unless the key's object has the receipt of `object`.
    pub(in crate::store) async fn put_version(
        &self,
        bucket: &Bucket,
        name: &Name,
        (id, staged, object): (Option<&str>, &Staged, &Object),
        conditions: Preconditions<'_>,
    ) -> Result<Added> {
        let content_id = store_content(self.cluster, name, staged, object.clone(), Space::Ordinary).await?;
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
            let change = Change { space: Space::Reserve, cause: object.meta.cause, ..history.push(entry).await? };
            // While versioning is suspended, it replaces a null version below a delete marker.
            conditions.check_may_replace(change.removed.iter().any(|entry| entry.content.is_some()))?;
            Ok((change, Added::Version(id)))
        };
        let added = self.change(bucket, name, add).await;
        // After any other error, the history may name the content.
        if added.as_ref().map_or_else(crate::S3Error::is_refusal, |added| matches!(added, Added::Earlier(_))) {
            self.cluster.client.delete(&name.content(&content_id), Condition::Always).await?;
        }
        let added = added?;
        match &added {
            Added::Version(id) => self.confirm_version(bucket, name, id).await?,
            Added::Earlier(_) => self.buckets.confirm(bucket).await?,
        }
        Ok(added)
    }

    /// Removes a new version again if its bucket was deleted meanwhile.
    pub(in crate::store) async fn confirm_version(&self, bucket: &Bucket, name: &Name, id: &str) -> Result<()> {
        let confirmed = self.buckets.confirm(bucket).await;
        if confirmed.as_ref().is_err_and(|error| error.code == Code::NoSuchBucket) {
            let remove = async |history: &History<'_>| {
                let removed = Vec::from_iter(history.find(id).await?);
                Ok((Change { removed, is_undo: true, ..Change::freeing_space() }, ()))
            };
            Box::pin(self.change(bucket, name, remove)).await?;
        }
        confirmed
    }

    /// Adds a version that shares the bytes of a content. Without a retention in `labels`, it gets the bucket's default.
    pub(in crate::store) async fn add_copy(
        &self,
        name: &Name,
        content_id: &str,
        mut labels: Labels,
        conditions: Preconditions<'_>,
    ) -> Result<()> {
        let missing = || Code::NoSuchVersion.because("the content of the version to make current is missing");
        let bucket = self.buckets.get(name.bucket()).await?;
        let key = name.content(content_id);
        let mut object = self.cluster.stat(&key).await?.ok_or_else(missing)?;
        let staged = self.cluster.stage_copy(name, &key, &object).await?.ok_or_else(missing)?;
        let now_ms = self.cluster.time().await?.now_ms;
        labels.retention = labels.retention.or(bucket.default_retention.map(|default| default.starting_at(now_ms)));
        object.info.modified_ms = Some(now_ms);
        object.meta.labels = labels;
        object.meta.version_id = None;
        object.meta.content_id = None;
        object.meta.receipt = None;
        object.meta.cause = Cause::Copy;
        Box::pin(self.put_version(&bucket, name, (None, &staged, &object), conditions)).await.map(drop)
    }

    pub(in crate::store) async fn add_unique_marker(&self, name: &Name) -> Result<()> {
        let mark = async |history: &History<'_>| {
            let added = Vec::from_iter(history.object.is_some().then(|| history.next_entry(None)));
            Ok((Change { added, ..Change::default() }, ()))
        };
        let bucket = self.buckets.get(name.bucket()).await?;
        Box::pin(self.change(&bucket, name, mark)).await
    }

    /// Records the key's object, so that a native write does not destroy it.
    pub(crate) async fn record_object(&self, bucket: &Bucket, name: &Name) -> Result<()> {
        let record = async |history: &History<'_>| {
            Ok((Change { records_unrecorded: history.unrecorded.is_some(), ..Change::default() }, ()))
        };
        self.change(bucket, name, record).await
    }
}
