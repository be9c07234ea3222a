//! Compares a key's current version with the one in a backup, and makes that current by adding a version.

use super::{Acl, Change, Entry, History, Labels, NULL_VERSION, Name, Object, Position, Store, position::hash};
use crate::{
    error::{Code, Result},
    http::conditions::Preconditions,
    restore::{CurrentStatus, MergeOptions},
};

/// The version that is current in a backup.
#[derive(Debug)]
pub(crate) struct SavedVersion {
    id: String,
    /// Names its content in the cluster, once the versions are merged.
    pub(crate) content_id: String,
    /// Whether the backup has a record of it. Otherwise it is newer than all records of its key there.
    pub(crate) is_recorded: bool,
    fingerprint: u128,
    labels: Labels,
}

/// Identifies what a client reads of a version, except for its id, its time, its lock and its ACL.
fn fingerprint(Object { info, meta }: &Object) -> u128 {
    hash(&format!("{:?}", (&meta.etag, info.size, info.encoding, &info.attributes, &meta.headers, &meta.labels.tags)))
}

impl SavedVersion {
    /// Describes a backup's object, which the cluster has or gets as the version `id`. Returns `None` if it is current already.
    pub(super) fn unless_current(saved: &Object, id: &str, content_id: &str, history: &History<'_>) -> Option<Self> {
        let version = Self {
            id: id.to_owned(),
            content_id: content_id.to_owned(),
            is_recorded: saved.meta.content_id.is_some(),
            fingerprint: fingerprint(saved),
            labels: saved.meta.labels.clone(),
        };
        (!version.is_current(history)).then_some(version)
    }

    /// Returns whether a backup's entries, the newest first, show that it was replaced or relabeled after its object was read.
    pub(crate) fn is_outdated_by(&self, entries: &[Entry]) -> bool {
        let Some((newest, older)) = entries.split_first().filter(|_| self.is_recorded) else { return false };
        if newest.id == self.id {
            return (&newest.labels.tags, newest.labels.acl) != (&self.labels.tags, self.labels.acl);
        }
        older.iter().any(|entry| entry.id == self.id)
            || Position::of_id(&self.id).is_some_and(|position| position < newest.position)
    }

    /// Returns whether it is above a backup's newest entry, because its own was removed during the run, or is lost.
    pub(crate) fn is_above(&self, newest: &Entry) -> bool {
        newest.id != self.id && Position::of_id(&self.id).is_some_and(|position| position > newest.position)
    }

    /// A version that was made private since the backup counts as equal, so that no restore makes it public again.
    fn is_current(&self, history: &History<'_>) -> bool {
        history.object.as_ref().is_some_and(|live| {
            fingerprint(live) == self.fingerprint && [Acl::Private, self.labels.acl].contains(&live.meta.labels.acl)
        })
    }

    /// Returns the labels of its copy: the backup's tags, with the lock that the version has now, and no wider ACL than it has now.
    async fn labels_of_copy(&self, history: &History<'_>) -> Result<Labels> {
        let mut labels = Labels { origin: None, ..self.labels.clone() };
        // A null version may have been displaced.
        for id in [self.id.clone(), format!("{:032x}", hash(&self.content_id)), NULL_VERSION.to_owned()] {
            if let Some(live) = history.find(&id).await?.filter(|live| live.content_id() == Some(&self.content_id)) {
                labels.retention = live.labels.retention;
                labels.legal_hold = live.labels.legal_hold;
                if live.labels.acl != labels.acl {
                    labels.acl = Acl::Private;
                }
                break;
            }
        }
        labels.retention.take_if(|retention| retention.until_ms <= history.time.reached_ms);
        Ok(labels)
    }
}

impl Store {
    /// Describes a merged entry as its backup's current version. Returns `None` for a marker, or if it is current already.
    pub(crate) async fn version_of_entry(&self, name: &Name, entry: &Entry) -> Result<Option<SavedVersion>> {
        let history = self.history(name).await?;
        let entry = self.relocate_entry(name, entry.clone()).await?;
        let live = history.find_recorded(&entry.id).await?.filter(|live| live.etag() == entry.etag());
        let Some(content_id) = live.as_ref().unwrap_or(&entry).content_id() else { return Ok(None) };
        // A dry run has not restored the content.
        let fingerprint = self.stat(&name.content(content_id)).await?.map_or(0, |mut content| {
            content.meta.labels = entry.labels.clone();
            fingerprint(&content)
        });
        let content_id = content_id.to_owned();
        let version = SavedVersion { id: entry.id, content_id, is_recorded: true, fingerprint, labels: entry.labels };
        Ok((!version.is_current(&history)).then_some(version))
    }

    /// Checks that `saved` is a key's current version, or with `None` that the key is deleted. Makes it so if the options say that.
    ///
    /// The added version never has the id `null`, which would replace another while versioning is suspended.
    pub(crate) async fn settle_current(
        &self,
        name: &Name,
        saved: Option<&SavedVersion>,
        options: MergeOptions,
    ) -> Result<Option<CurrentStatus>> {
        let history = self.history(name).await?;
        if saved.map_or(history.object.is_none(), |saved| saved.is_current(&history)) {
            return Ok(None);
        }
        if !options.make_current {
            let version_id = history.newest().map(|newest| newest.id.clone());
            let is_deleted = history.object.is_none();
            return Ok(Some(CurrentStatus::NotCurrent {
                version_id,
                is_deleted,
                is_deleted_in_backup: saved.is_none(),
            }));
        }
        match saved {
            _ if options.dry_run => {}
            Some(saved) => {
                let labels = saved.labels_of_copy(&history).await?;
                self.add_copy(name, &saved.content_id, labels, Preconditions::default()).await?;
            }
            None => self.add_unique_marker(name).await?,
        }
        Ok(Some(CurrentStatus::MadeCurrent { is_deleted: saved.is_none() }))
    }

    /// Adds a version that shares the bytes of a content. Without a retention in `labels`, it gets the bucket's default.
    pub(super) async fn add_copy(
        &self,
        name: &Name,
        content_id: &str,
        mut labels: Labels,
        conditions: Preconditions<'_>,
    ) -> Result<()> {
        let missing = || Code::NoSuchVersion.because("the content of the version to make current is missing");
        let bucket = self.bucket(name.bucket()).await?;
        let key = name.content(content_id);
        let mut object = self.stat(&key).await?.ok_or_else(missing)?;
        let staged = self.stage_copy(name, &key, &object).await?.ok_or_else(missing)?;
        let now_ms = self.time().await?.now_ms;
        labels.retention = labels.retention.or(bucket.default_retention.map(|default| default.starting_at(now_ms)));
        object.info.modified_ms = Some(now_ms);
        object.meta.labels = labels;
        object.meta.version_id = None;
        object.meta.content_id = None;
        object.meta.receipt = None;
        Box::pin(self.put_version(&bucket, name, (None, &staged, &object), conditions)).await.map(drop)
    }

    pub(super) async fn add_unique_marker(&self, name: &Name) -> Result<()> {
        let mark = async |history: &History<'_>| {
            let added = Vec::from_iter(history.object.is_some().then(|| history.next_entry(None)));
            Ok((Change { added, ..Change::default() }, ()))
        };
        let bucket = self.bucket(name.bucket()).await?;
        Box::pin(self.change_versions(&bucket, name, mark)).await
    }
}
