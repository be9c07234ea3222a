//! What a write records in its `s3:` entry for notifications, so that each derives from one committed write.

use serde::{Deserialize, Serialize};
use star_client::Attributes;

use super::{Entry, encode, object::is_default};

/// What a request has done to an object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Cause {
    #[default]
    Put,
    Post,
    Copy,
    /// It has completed a multipart upload.
    Parts,
    /// It has changed only tags, the ACL or the lock.
    Labels,
    Delete,
    /// It has added a delete marker.
    Marker,
}

/// A version that a change has added or removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Outcome {
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) cause: Cause,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) id: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) etag: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) size: Option<u64>,
}

impl Outcome {
    /// The `s3:` entry of a head whose intent has outcomes. The write that removes the intent lists them.
    pub(crate) const PENDING: &str = "[]";

    pub(super) fn added(entry: &Entry, cause: Cause) -> Self {
        let content = entry.content.as_ref();
        Self {
            cause: if content.is_some() { cause } else { Cause::Marker },
            id: Some(entry.id.clone()),
            etag: content.map(|content| content.etag.clone()),
            size: content.map(|content| content.size),
        }
    }

    pub(super) fn removed(entry: &Entry) -> Self {
        Self { cause: Cause::Delete, id: Some(entry.id.clone()), ..Self::default() }
    }

    /// Returns the `s3:` entry that lists `outcomes`. It omits the ids and entity tags if imported ones are too long for it.
    pub(super) fn entry(outcomes: &[Self]) -> String {
        let text = encode(&outcomes);
        if Attributes::S3_ENTRY.len() + text.len() <= Attributes::BYTES_MAX - CONTENT_TYPE_BYTES {
            return text;
        }
        encode(&Vec::from_iter(outcomes.iter().map(|outcome| Self { id: None, etag: None, ..*outcome })))
    }
}

/// The space for a record's content type.
const CONTENT_TYPE_BYTES: usize = 64;
