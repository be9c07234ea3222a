//! Merges the records of a backup into a cluster. No version is removed or changed.

use std::rc::Rc;

use star_client::Version;

use super::{
    Backoff, Bucket, Change, Entry, History, NULL_VERSION, Name, Object, Position, Records, Space, Store, Versioning,
    decode, encode,
    history::{Record, index::IndexRecord},
    position::hash,
};
use crate::{
    error::{Result, ensure},
    restore::{MergeOptions, Merged, NoncurrentVersion, Plan, VersionOutcome, VersionStatus},
};

/// The most versions that one change adds.
const ADDITIONS_MAX: usize = 100;

/// Returns the entries of a backup's history or index record, the newest first.
pub(crate) fn entries_of(kind: Records, key: &str, value: &[u8]) -> Result<Vec<Entry>> {
    if kind == Records::Index {
        return Ok(vec![decode::<IndexRecord>(key, value)?.entry]);
    }
    let mut entries = match Record::decode(key, value)? {
        Record::List(list) => list.versions,
        // A backup reads the index after the head. It lacks only what a change in progress has not written yet.
        Record::Head(head) => head.intent.map(|intent| intent.written).unwrap_or_default(),
    };
    entries.sort_by_key(|entry| std::cmp::Reverse(entry.position));
    Ok(entries)
}

/// Returns a bucket's settings after a restore. Versioning and object lock are turned on, but never off.
fn merged_settings(live: &Bucket, saved: &Bucket, overwrites: bool) -> Bucket {
    let mut merged = if overwrites { saved.clone() } else { live.clone() };
    merged.format = live.format;
    merged.has_object_lock = live.has_object_lock || saved.has_object_lock;
    merged.default_retention = merged.default_retention.or(live.default_retention);
    merged.versioning = match live.versioning {
        _ if merged.has_object_lock => Versioning::Enabled,
        Versioning::Never => saved.versioning,
        kept => kept,
    };
    merged
}

impl Store {
    /// Returns the outcome, and the bucket afterwards.
    pub(crate) async fn merge_bucket(
        &self,
        name: &str,
        value: &[u8],
        options: MergeOptions,
    ) -> Result<(Merged, Bucket)> {
        let key = Records::Bucket.key(name, "");
        let saved = decode::<Bucket>(&key, value)?.reopened(name);
        let mut backoff = Backoff::default();
        loop {
            backoff.wait().await?;
            let live = self.find_bucket(name).await?;
            let (outcome, merged) = match &live {
                Some(live) => {
                    let merged = merged_settings(live, &saved, options.overwrite);
                    let wanted = merged_settings(live, &saved, true).created_at(merged.created_ms);
                    let is_unchanged = encode(&merged) == encode(&**live);
                    let outcome = match () {
                        () if encode(&merged.clone().reopened(name)) != encode(&wanted) => Merged::Conflict,
                        () if is_unchanged => Merged::Unchanged,
                        () => Merged::Restored,
                    };
                    if is_unchanged {
                        return Ok((outcome, merged));
                    }
                    (outcome, merged)
                }
                None => (Merged::Restored, saved.clone()),
            };
            if options.dry_run {
                return Ok((outcome, merged));
            }
            let mut merged = merged.reopened(name);
            if live.is_none() {
                merged.format = self.fix_cluster_format().await?;
            }
            let expected = live.map_or(Version(0), |live| live.version);
            if self.write_record(&key, &merged, expected, Space::Ordinary).await?.is_some() {
                return Ok((outcome, merged));
            }
        }
    }

    /// Turns on a bucket's versioning, and object lock if it `needs_lock`. Creates the bucket if it is missing.
    pub(crate) async fn versioned_bucket(
        &self,
        name: &str,
        needs_lock: bool,
        options: MergeOptions,
    ) -> Result<(Merged, Rc<Bucket>)> {
        let suffices = |bucket: &Bucket| bucket.is_versioned() && (bucket.has_object_lock || !needs_lock);
        let mut needed = match self.find_bucket(name).await? {
            Some(bucket) if suffices(&bucket) => return Ok((Merged::Unchanged, bucket)),
            Some(bucket) => Rc::unwrap_or_clone(bucket),
            None => Bucket::default().created_at(star_core::Clock.unix_ms()),
        };
        needed.versioning = Versioning::Enabled;
        needed.has_object_lock |= needs_lock;
        let options = MergeOptions { overwrite: false, ..options };
        let (outcome, bucket) = self.merge_bucket(name, encode(&needed).as_bytes(), options).await?;
        Ok((outcome, Rc::new(bucket)))
    }

    /// Decides how to restore the object of a key in a versioned bucket.
    pub(crate) async fn plan_object(
        &self,
        name: &Name,
        saved: &Object,
        last_record_ms: Option<u64>,
        options: MergeOptions,
    ) -> Result<Plan> {
        let history = self.history(name).await?;
        if history.count() == 0 && history.is_new() {
            return Ok(Plan::Ordinary);
        }
        if let Some(id) = &saved.meta.content_id {
            // It is a copy of a version. A dry run has not restored the content.
            let key = name.content(id);
            let is_missing = !options.dry_run && self.client.stat(&key).await?.is_none();
            return Ok(if is_missing { Plan::Content(key) } else { Plan::Covered });
        }
        // It was unrecorded, and may have been recorded since.
        for id in [NULL_VERSION.to_owned(), saved.unrecorded_id(), noncurrent_id(saved)] {
            let recorded = history.find(&id).await?.filter(|entry| entry.content_id().is_some());
            if recorded.is_some_and(|entry| is_same_write(&entry, &Entry::null(saved))) {
                return Ok(Plan::Covered);
            }
        }
        // The object's own time may be that of a file, but it is newer than all versions in its backup.
        let saved_ms = last_record_ms.zip(saved.info.modified_ms).map(|(record_ms, own_ms)| record_ms.max(own_ms));
        match saved_ms.filter(|saved_ms| last_change_ms(&history).is_some_and(|live_ms| live_ms > *saved_ms)) {
            Some(saved_ms) => Ok(Plan::Noncurrent(Box::new(noncurrent_version(name, saved, saved_ms)?))),
            None => Ok(Plan::Ordinary),
        }
    }

    /// Adds a version below the key's newest entry.
    pub(crate) async fn add_noncurrent(&self, bucket: &Bucket, version: &NoncurrentVersion) -> Result<()> {
        let NoncurrentVersion { name, entry, .. } = version;
        let add = async |history: &History<'_>| {
            let ceiling = history.newest().map_or(Position::MAX, |newest| newest.position);
            let mut merge = Merge::new(self, name, history, ceiling, MergeOptions::default());
            let (id, status) = merge.add(entry.clone(), false).await?;
            ensure!(status != VersionStatus::ContentMissing, SlowDown, "version {id} was deleted during its restore");
            Ok((merge.change, ()))
        };
        self.change_versions(bucket, name, add).await
    }

    /// Finds the version that has a content. Unlike [`Self::history`], it neither writes nor reads the key's object, which may be damaged.
    pub(crate) async fn version_of_content(&self, name: &Name, content_key: &str) -> Result<Option<String>> {
        let index = self.scan_all(&name.index(""), "").await?.into_iter().map(|found| (Records::Index, found.key));
        for (kind, key) in std::iter::once((Records::Histories, name.history())).chain(index) {
            let Some(record) = self.client.get(&key).await? else { continue };
            let has_content = |entry: &Entry| entry.content_id().is_some_and(|id| name.content(id) == content_key);
            if let Some(entry) = entries_of(kind, &key, &record.value)?.into_iter().find(has_content) {
                return Ok(Some(entry.id));
            }
        }
        Ok(None)
    }

    /// Records the key's object, so that a native write does not destroy it.
    pub(crate) async fn record_object(&self, bucket: &Bucket, name: &Name) -> Result<()> {
        let record = async |history: &History<'_>| {
            Ok((Change { records_unrecorded: history.unrecorded.is_some(), ..Change::default() }, ()))
        };
        self.change_versions(bucket, name, record).await
    }

    /// Adds those of a key's `saved` entries that it lacks. They are in descending order.
    ///
    /// `may_be_lost` says that the backup may have lost the key's object.
    pub(crate) async fn merge_versions(
        &self,
        bucket: &Bucket,
        name: &Name,
        saved: &[Entry],
        may_be_lost: bool,
        options: MergeOptions,
    ) -> Result<Vec<VersionOutcome>> {
        let mut outcomes = Vec::new();
        let mut ceiling = Position::MAX;
        for batch in saved.chunks(ADDITIONS_MAX) {
            let add = async |history: &History<'_>| {
                let mut merge = Merge::new(self, name, history, ceiling, options);
                merge.add_all(batch).await?;
                merge.change.keeps_object &= history.object.is_some() || !may_be_lost;
                let change = if options.dry_run { Change::default() } else { merge.change };
                Ok((change, (merge.outcomes, merge.ceiling)))
            };
            let (of_batch, lowest) = self.change_versions(bucket, name, add).await?;
            outcomes.extend(of_batch);
            ceiling = lowest;
        }
        Ok(outcomes)
    }
}

/// Returns when a key was last written or deleted, if that is known.
fn last_change_ms(history: &History<'_>) -> Option<u64> {
    let newest = history.newest()?;
    match (&newest.content, &history.unrecorded) {
        (Some(content), None) => content.modified_ms.map(|modified_ms| modified_ms.min(newest.added_ms)),
        // A copy of a version is left by an interrupted restore, or by a lost write.
        (Some(content), Some(_)) => content
            .modified_ms
            .filter(|_| history.object.as_ref().is_some_and(|object| object.meta.content_id.is_none())),
        (None, None) => Some(newest.added_ms),
        // A native delete cannot be told from a lost object.
        (None, Some(_)) => None,
    }
}

/// Returns the id of an unrecorded object as a noncurrent version. Its own may be in use in another cluster.
fn noncurrent_id(saved: &Object) -> String {
    format!("{:032x}", hash(&format!("{} {}", saved.meta.etag, saved.info.modified_ms.unwrap_or(0))))
}

/// Describes an unrecorded object as a version that follows all entries up to `saved_ms`.
fn noncurrent_version(name: &Name, saved: &Object, saved_ms: u64) -> Result<NoncurrentVersion> {
    saved.check_size()?;
    let id = noncurrent_id(saved);
    let added_ms = saved_ms + 1;
    let marker = Entry { added_ms, ..Entry::marker(id.clone(), Position::MIN.next_for(&id, added_ms)) };
    let mut info = saved.info.clone();
    info.attributes = saved.options().attributes;
    info.expires_ms = None;
    Ok(NoncurrentVersion {
        content_key: name.content(&id),
        info,
        name: name.clone(),
        entry: marker.with_content(Some(id), saved),
    })
}

/// Returns whether two entries with the id `null` describe the same write or delete.
fn is_same_write(first: &Entry, second: &Entry) -> bool {
    match (&first.content, &second.content) {
        (Some(first), Some(second)) => first.etag == second.etag && first.modified_ms == second.modified_ms,
        (None, None) => first.added_ms == second.added_ms,
        _ => false,
    }
}

/// Returns the id that a restored null version gets if the key has another one.
fn displaced_id(null: &Entry) -> String {
    let identity = null.content_id().map_or_else(|| null.added_ms.to_string(), str::to_owned);
    format!("{:032x}", hash(&identity))
}

/// One attempt to add a batch of entries.
struct Merge<'a> {
    store: &'a Store,
    name: &'a Name,
    history: &'a History<'a>,
    options: MergeOptions,
    /// The position of the previous entry. The positions in a list may differ between the backup and the cluster.
    ceiling: Position,
    change: Change,
    outcomes: Vec<VersionOutcome>,
}

impl<'a> Merge<'a> {
    fn new(
        store: &'a Store,
        name: &'a Name,
        history: &'a History<'a>,
        ceiling: Position,
        options: MergeOptions,
    ) -> Self {
        Self { store, name, history, options, ceiling, change: Change::default(), outcomes: Vec::new() }
    }

    async fn add_all(&mut self, batch: &[Entry]) -> Result<()> {
        // In a key without a history, the restore has put the object as it was in the backup.
        let restored = self.history.object.as_ref().filter(|_| self.history.is_new());
        let copy = restored.filter(|object| object.meta.content_id.is_some()).zip(self.history.unrecorded.as_ref());
        self.change.keeps_object = self.history.is_new() && copy.is_none();
        for saved in batch {
            let is_copied = copy.is_some_and(|(object, _)| saved.content_id() == object.meta.content_id.as_deref());
            let (version_id, status) = self.add(saved.clone(), is_copied).await?;
            self.outcomes.push(VersionOutcome { object: self.name.as_str().to_owned(), version_id, status });
        }
        let Some((object, unrecorded)) = copy else { return self.replace_outdated_copy().await };
        let is_same =
            |added: &Entry| added.id == unrecorded.id || added.content_id() == object.meta.content_id.as_deref();
        if !self.change.added.iter().any(is_same) {
            // Its record is in a later batch, or lost.
            let added_ms = object.info.modified_ms.unwrap_or(unrecorded.added_ms);
            let position = Position::MIN.next_for(&unrecorded.id, added_ms);
            let entry = Entry { position, added_ms, ..unrecorded.clone() };
            let ceiling = std::mem::replace(&mut self.ceiling, Position::MAX);
            self.add(entry.with_content(object.meta.content_id.clone(), object), true).await?;
            self.ceiling = ceiling;
        }
        self.change.removed.push(unrecorded.clone());
        Ok(())
    }

    /// Publishes the newest version if the key's object is a copy of an older one. A repair that has lost a write leaves that.
    async fn replace_outdated_copy(&mut self) -> Result<()> {
        let Some((object, unrecorded)) = self.history.object.as_ref().zip(self.history.unrecorded.as_ref()) else {
            return Ok(());
        };
        let Some((id, content_id)) = object.meta.version_id.as_ref().zip(object.meta.content_id.as_deref()) else {
            return Ok(());
        };
        let has_content = self.store.client.stat(&self.name.content(content_id)).await?.is_some();
        if has_content
            && self.history.find_recorded(id).await?.is_some_and(|entry| entry.content_id() == Some(content_id))
        {
            self.change.removed.push(unrecorded.clone());
            if let Some(newest) = self.outcomes.first_mut().filter(|newest| newest.status == VersionStatus::Unchanged) {
                newest.status = VersionStatus::Restored;
            }
        }
        Ok(())
    }

    /// Finds a saved entry in the history. A null version may have its displaced id on either side, and must not be added twice: the
    /// two would share their content.
    async fn find_same(&self, saved: &Entry) -> Result<Option<Entry>> {
        let is_null = saved.id == NULL_VERSION;
        let id = if is_null { displaced_id(saved) } else { saved.id.clone() };
        if let Some(live) = self.history.find_recorded(&id).await? {
            return Ok(Some(live));
        }
        let null = self.history.find_recorded(NULL_VERSION).await?;
        Ok(null.filter(|null| displaced_id(null) == id || is_null && is_same_write(null, saved)))
    }

    /// `is_copied` says whether the key's unrecorded object is a copy of this version.
    async fn add(&mut self, mut entry: Entry, is_copied: bool) -> Result<(String, VersionStatus)> {
        if let Some(live) = self.find_same(&entry).await? {
            self.ceiling = live.position;
            return Ok((live.id, VersionStatus::Unchanged));
        }
        if entry.id == NULL_VERSION && self.history.find_recorded(NULL_VERSION).await?.is_some() {
            entry.id = displaced_id(&entry);
        }
        let id = entry.id.clone();
        if let Some(content) = entry.content.as_mut().filter(|_| !self.options.dry_run) {
            let key = self.name.content(content.id.as_deref().unwrap_or_default());
            if self.store.client.stat(&key).await?.is_none() {
                if !is_copied {
                    return Ok((id, VersionStatus::ContentMissing));
                }
                // The change stores the object as the content.
                content.id = None;
            }
        }
        entry.position = self.history.free_position(entry.position.min(self.ceiling.just_below())).await?;
        self.ceiling = entry.position;
        self.change.added.push(entry);
        Ok((id, VersionStatus::Restored))
    }
}
