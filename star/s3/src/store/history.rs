//! Changes a key's versions and its object together.
//!
//! A compare-and-set of the history decides a change, and leaves an intent. Whoever finds the intent *publishes* the change, by writing the
//! key's object, and then removes the intent. So a gateway may stop at any step, and nobody waits for it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use star_client::{Condition, Staged, Version};
use star_core::object::RunId;

use super::{
    Backoff, Entry, Name, Object, Store, encode,
    versions::{current, is_published, unrecorded},
};
use crate::{
    error::{Result, ensure, is_replaced},
    http::text::random_id,
};

/// Each change rewrites the whole list.
const VERSIONS_MAX: usize = 10_000;
const RECORD_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Record {
    /// The oldest first.
    versions: Vec<Entry>,
    pub(super) intent: Option<Intent>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Intent {
    /// The version of the key's object before the change; 0 if it had none.
    expected: Version,
    /// Guards the write of an absent key, which may be absent again when a delayed write arrives.
    pub(super) fence: Option<RunId>,
    /// The contents that have left the list.
    garbage: Vec<String>,
}

/// A key's state at one moment at which no change was in progress.
#[derive(Debug)]
pub(crate) struct History {
    /// The version of the record; 0 if there is none.
    pub(super) revision: Version,
    /// The oldest first. The last may be unrecorded.
    pub(crate) versions: Vec<Entry>,
    pub(super) object: Option<Object>,
}

impl Store {
    pub(crate) async fn history(&self, name: &Name) -> Result<History> {
        let key = name.history();
        let mut backoff = Backoff::default();
        loop {
            backoff.wait().await?;
            let (revision, record): (_, Record) = self.read_record(&key).await?.unwrap_or_default();
            if record.intent.is_some() {
                self.complete_change(name, revision, record).await?;
                continue;
            }
            let mut versions = record.versions;
            let object = self.stat(name.as_str()).await?;
            if self.has_revision(name, revision).await? {
                versions.extend(unrecorded(&versions, revision, object.as_ref()));
                return Ok(History { revision, versions, object });
            }
        }
    }

    pub(super) async fn has_revision(&self, name: &Name, revision: Version) -> Result<bool> {
        Ok(self.client.stat(&name.history()).await?.unwrap_or_default().version == revision)
    }

    /// Stores a version's content, and returns its id.
    pub(super) async fn store_content(&self, name: &Name, staged: &Staged, mut object: Object) -> Result<String> {
        let key = self.client.colocated_key(name.content(&random_id()), name.as_str())?;
        object.info.expires_ms = None;
        staged.commit(&key, object.options(), Condition::Always).await?;
        Ok(key[name.content("").len()..].to_owned())
    }

    /// Applies `change` atomically. It may run several times. After an error with a status below 500, nothing has changed.
    pub(crate) async fn change_versions<T>(
        &self,
        name: &Name,
        change: impl Fn(&mut Vec<Entry>) -> Result<T>,
    ) -> Result<T> {
        let mut backoff = Backoff::default();
        loop {
            backoff.wait().await?;
            let before = self.history(name).await?;
            let mut versions = before.versions.clone();
            let result = change(&mut versions)?;
            if versions == before.versions {
                return Ok(result);
            }
            let Some((revision, record)) = self.decide_change(name, &before, versions).await? else { continue };
            let complete = async {
                if !self.complete_change(name, revision, record).await? {
                    self.history(name).await?;
                }
                Ok(result)
            };
            return complete.await.map_err(crate::S3Error::into_server_error);
        }
    }

    /// Writes the record with an intent. Returns `None` if `before` is outdated.
    pub(super) async fn decide_change(
        &self,
        name: &Name,
        before: &History,
        mut versions: Vec<Entry>,
    ) -> Result<Option<(Version, Record)>> {
        if before.revision == Version(0) {
            // "Still absent" would not show that the record has come and gone meanwhile.
            return self.write_record(&name.history(), &Record::default(), Version(0)).await.map(|_| None);
        }
        if versions.len() >= before.versions.len() {
            let fits = versions.len() <= VERSIONS_MAX && encode(&versions).len() <= RECORD_BYTES_MAX;
            ensure!(
                fits,
                InvalidRequest,
                "a key may have {VERSIONS_MAX} versions, with 4 MiB of descriptions. Delete old versions"
            );
        }
        let mut copied = Vec::new();
        let unrecorded =
            versions.iter_mut().filter_map(|entry| entry.content.as_mut()).find(|content| content.id.is_none());
        if let Some((content, object)) = unrecorded.zip(before.object.clone()) {
            object.check_size()?;
            let Some(staged) = self.stage_copy(name, name.as_str(), &object).await? else { return Ok(None) };
            copied.push(name.content(content.id.insert(self.store_content(name, &staged, object).await?)));
        }
        let kept: BTreeSet<_> = versions.iter().filter_map(Entry::content_id).collect();
        let garbage = before
            .versions
            .iter()
            .filter_map(Entry::content_id)
            .filter(|id| !kept.contains(id))
            .map(str::to_owned)
            .collect();
        let expected = before.object.as_ref().map_or(Version(0), |object| object.info.version);
        let creates = before.object.is_none() && current(&versions).is_some();
        let fence = if creates { Some(self.client.create_fence(name.as_str()).await?) } else { None };
        let record = Record { versions, intent: Some(Intent { expected, fence, garbage }) };
        let revision = self.write_record(&name.history(), &record, before.revision).await?;
        if revision.is_none() {
            self.client.delete_many(&copied).await?;
        }
        Ok(revision.map(|revision| (revision, record)))
    }

    /// Carries out a record's intent. Returns whether it is known to be published.
    pub(super) async fn complete_change(&self, name: &Name, revision: Version, mut record: Record) -> Result<bool> {
        let Some(mut intent) = record.intent.take() else { return Ok(true) };
        let is_done = self.publish(name, &record.versions, &intent).await?;
        if let Some(fence) = intent.fence {
            self.client.end_fence(name.as_str(), fence).await?;
        }
        if is_done {
            self.client.delete_many(&intent.garbage.iter().map(|id| name.content(id)).collect::<Vec<_>>()).await?;
        } else {
            // The new fence counts only if the intent is still in the record.
            intent.fence = Some(self.client.create_fence(name.as_str()).await?);
            record.intent = Some(intent);
        }
        if record.versions.is_empty() {
            self.delete_version(&name.history(), revision).await?;
        } else {
            self.write_record(&name.history(), &record, revision).await?;
        }
        Ok(is_done)
    }

    /// Makes the key's object the current version, unless the object has changed. Returns `false` if the fence has ended.
    async fn publish(&self, name: &Name, versions: &[Entry], intent: &Intent) -> Result<bool> {
        let object = self.stat(name.as_str()).await?;
        let found = object.as_ref().map_or(Version(0), |object| object.info.version);
        if found != intent.expected || is_published(versions, object.as_ref()) {
            return Ok(true);
        }
        let key = current(versions).and_then(Entry::content_id).map(|id| name.content(id));
        let (Some(entry), Some(key)) = (current(versions), key) else {
            return self.delete_version(name.as_str(), intent.expected).await.map(|_| true);
        };
        // A later change has deleted the content, or a restore lacked it. The key's object then stays, as an unrecorded version.
        let Some(content) = self.stat(&key).await? else { return Ok(true) };
        let Some(staged) = self.stage_copy(name, &key, &content).await? else { return Ok(false) };
        let mut options = entry.describe(content).options();
        options.fence = intent.fence;
        match staged.commit(name.as_str(), options, Condition::IfVersion(intent.expected)).await {
            Err(error) if is_replaced(&error) => Ok(false),
            outcome => Ok(outcome.map(|_| true)?),
        }
    }

    /// Stages the bytes of `source`'s object for `name`. Returns `None` if it has changed.
    pub(crate) async fn stage_copy(&self, name: &Name, source: &str, object: &Object) -> Result<Option<Staged>> {
        match self.client.concatenate(name.as_str(), &[(source.to_owned(), object.info.version)]).await {
            Err(error) if is_replaced(&error) => Ok(None),
            staged => Ok(Some(staged?)),
        }
    }
}
