//! The list of a key's versions, and how it relates to the key's object in Star.

use serde::{Deserialize, Serialize};
use star_client::Version;
use star_core::Clock;

use super::{Labels, Object, object::is_default};
use crate::error::{Code, Result, ensure};

/// The id of a version that was written while versioning was not enabled.
pub(crate) const NULL_VERSION: &str = "null";

/// A version, or a delete marker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Entry {
    pub(crate) id: String,
    /// When it entered the list. The entry before it is noncurrent since then, or longer.
    pub(crate) added_ms: u64,
    /// `None` for a delete marker.
    pub(crate) content: Option<Content>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) labels: Labels,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Content {
    /// Names the immutable object that has the bytes. `None` while only the key's own object has them.
    pub(super) id: Option<String>,
    pub(crate) etag: String,
    pub(crate) size: u64,
    pub(crate) modified_ms: Option<u64>,
}

impl Entry {
    pub(super) fn marker(id: String) -> Self {
        Self { id, added_ms: Clock.unix_ms(), content: None, labels: Labels::default() }
    }

    pub(super) fn of(id: String, content_id: Option<String>, Object { info, meta }: &Object) -> Self {
        let content =
            Content { id: content_id, etag: meta.etag.clone(), size: info.size, modified_ms: info.modified_ms };
        Self { content: Some(content), labels: meta.labels.clone(), ..Self::marker(id) }
    }

    pub(super) fn content_id(&self) -> Option<&str> {
        self.content.as_ref()?.id.as_deref()
    }

    /// Completes the description of its content.
    pub(super) fn describe(&self, mut object: Object) -> Object {
        object.meta.version_id = Some(self.id.clone());
        object.meta.labels = self.labels.clone();
        object.meta.content_id = self.content_id().map(str::to_owned);
        object
    }

    pub(crate) fn check_unlocked(&self, bypasses_governance: bool) -> Result<()> {
        ensure!(self.labels.legal_hold != Some(true), AccessDenied, "the version is under a legal hold");
        self.labels
            .retention
            .map_or(Ok(()), |retention| retention.check_change(None, bypasses_governance, Clock.unix_ms()))
    }
}

/// Returns the newest entry, unless that is a delete marker.
pub(super) fn current(versions: &[Entry]) -> Option<&Entry> {
    versions.last().filter(|entry| entry.content.is_some())
}

/// Returns whether the key's object is what `versions` says.
pub(super) fn is_published(versions: &[Entry], object: Option<&Object>) -> bool {
    current(versions).map(|entry| (entry.content_id(), &entry.labels))
        == object.map(|object| (object.meta.content_id.as_deref(), &object.meta.labels))
}

/// Returns an entry for a write or delete that the list does not know: one of a native client, or from before versioning.
pub(super) fn unrecorded(versions: &[Entry], of_list: Version, object: Option<&Object>) -> Option<Entry> {
    if is_published(versions, object) {
        return None;
    }
    let Some(object) = object else { return Some(Entry::marker(format!("d{:031x}", of_list.0))) };
    let own = object.meta.version_id.as_deref().or(versions.is_empty().then_some(NULL_VERSION));
    let unused = own.filter(|id| versions.iter().all(|entry| entry.id != *id));
    Some(Entry::of(unused.map_or_else(|| format!("{:032x}", object.info.version.0), str::to_owned), None, object))
}

/// Returns the index of a version that has content, or of the current one.
pub(super) fn select(versions: &[Entry], id: Option<&str>) -> Result<usize> {
    let index = versions.iter().rposition(|entry| id.is_none_or(|id| entry.id == id)).ok_or_else(|| match id {
        Some(_) => Code::NoSuchVersion.because("the key has no version with this id"),
        None => Code::NoSuchKey.because("the key has no object").with_header("x-amz-delete-marker", "false"),
    })?;
    let error = match (&versions[index].content, id) {
        (Some(_), _) => return Ok(index),
        (None, Some(_)) => Code::MethodNotAllowed.because("the version is a delete marker"),
        (None, None) => Code::NoSuchKey.because("the key's newest version is a delete marker"),
    };
    Err(error.with_header("x-amz-delete-marker", "true").with_header("x-amz-version-id", &versions[index].id))
}

/// Adds the newest entry. A null version replaces the previous one.
pub(super) fn push(versions: &mut Vec<Entry>, entry: Entry) -> Result<()> {
    if let Some(index) = versions.iter().position(|old| old.id == entry.id) {
        versions.remove(index).check_unlocked(false)?;
    }
    versions.push(entry);
    Ok(())
}
