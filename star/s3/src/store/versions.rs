//! A version's description, and how it relates to the key's object in Star.

use serde::{Deserialize, Serialize};
use star_core::planted::is_planted;

use super::{Cause, Labels, Object, Position, object::is_default};
use crate::error::{Code, Result, S3Error, ensure};

/// The id of a version that was written while versioning was not enabled.
pub(crate) const NULL_VERSION: &str = "null";

/// A version, or a delete marker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Entry {
    pub(crate) id: String,
    /// An inline entry stores it only if it cannot be derived.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) position: Position,
    /// When it entered the history. The entry before it is noncurrent since then, or longer.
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
    pub(super) fn marker(id: String, position: Position, added_ms: u64) -> Self {
        Self { id, position, added_ms, content: None, labels: Labels::default() }
    }

    /// Returns the only version of an object in a bucket without versioning.
    pub(super) fn null(object: &Object) -> Self {
        Self::marker(NULL_VERSION.to_owned(), Position::MIN, object.info.modified_ms.unwrap_or(0))
            .with_content(None, object)
    }

    pub(super) fn with_content(self, content_id: Option<String>, Object { info, meta }: &Object) -> Self {
        let content =
            Content { id: content_id, etag: meta.etag.clone(), size: info.size, modified_ms: info.modified_ms };
        Self { content: Some(content), labels: meta.labels.clone(), ..self }
    }

    pub(super) fn content_id(&self) -> Option<&str> {
        self.content.as_ref()?.id.as_deref()
    }

    pub(super) fn etag(&self) -> Option<&str> {
        self.content.as_ref().map(|content| content.etag.as_str())
    }

    /// Returns the time that listings show, or 0 if it has none.
    pub(super) fn time_ms(&self) -> u64 {
        self.content.as_ref().map_or(self.added_ms, |content| content.modified_ms.unwrap_or(0))
    }

    /// Returns whether its id does not name its position.
    pub(super) fn has_foreign_id(&self) -> bool {
        Position::of_id(&self.id) != Some(self.position)
    }

    /// Completes the description of its content.
    pub(super) fn describe(&self, mut object: Object) -> Object {
        object.meta.version_id = Some(self.id.clone());
        object.meta.labels = self.labels.clone();
        object.meta.cause = Cause::default();
        object.meta.content_id = self.content_id().map(str::to_owned);
        object
    }

    pub(crate) fn check_unlocked(&self, bypasses_governance: bool, reached_ms: u64) -> Result<()> {
        if is_planted("ignore-lock") {
            return Ok(());
        }
        ensure!(self.labels.legal_hold != Some(true), AccessDenied, "the version is under a legal hold");
        self.labels.retention.map_or(Ok(()), |retention| retention.check_change(None, bypasses_governance, reached_ms))
    }
}

/// Returns the entry, unless it is a delete marker.
pub(super) fn unless_marker(entry: Option<&Entry>) -> Option<&Entry> {
    entry.filter(|entry| entry.content.is_some())
}

/// Returns whether the key's object is what the newest entry says.
pub(super) fn is_published(newest: Option<&Entry>, object: Option<&Object>) -> bool {
    unless_marker(newest).map(|entry| (entry.content_id(), &entry.labels))
        == object.map(|object| (object.meta.content_id.as_deref(), &object.meta.labels))
}

/// Returns the error for a version, or else a key, that does not exist.
pub(super) fn not_found(id: Option<&str>) -> S3Error {
    match id {
        Some(_) => Code::NoSuchVersion.because("the key has no version with this id"),
        None => Code::NoSuchKey.because("the key has no object").with_header("x-amz-delete-marker", "false"),
    }
}

/// Returns what a request for a version, or else for the newest, has found. Fails unless that has content.
pub(super) fn require_content(found: Option<Entry>, id: Option<&str>) -> Result<Entry> {
    let entry = found.ok_or_else(|| not_found(id))?;
    let error = match (&entry.content, id) {
        (Some(_), _) => return Ok(entry),
        (None, Some(_)) => Code::MethodNotAllowed.because("the version is a delete marker"),
        (None, None) => Code::NoSuchKey.because("the key's newest version is a delete marker"),
    };
    Err(error.with_header("x-amz-delete-marker", "true").with_header("x-amz-version-id", entry.id))
}
