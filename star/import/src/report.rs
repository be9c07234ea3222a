//! What a run reports, and why it ends early or cannot copy one thing.

use std::fmt;

use serde::Serialize;
use star_s3::import::TargetError;

use crate::SourceError;

/// The totals of a run. In a dry run they count what would happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Summary {
    /// The buckets that were begun.
    pub buckets: u64,
    /// The versions and delete markers that the source has listed, or has served for a named key. After a complete run, it is the sum of
    /// `copied`, `unchanged`, `updated`, `vanished` and `reported`.
    pub listed: u64,
    /// Those that were copied.
    pub copied: u64,
    /// Their bytes.
    pub copied_bytes: u64,
    /// All downloaded bytes, with repeated and unfinished downloads.
    pub received_bytes: u64,
    /// Those that Star had already, or whose deletion in Star is accepted.
    pub unchanged: u64,
    /// Those whose tags, lock or ACL were updated.
    pub updated: u64,
    /// Those that the source deleted before they were read.
    pub vanished: u64,
    /// The imported versions that were removed from Star.
    pub deleted: u64,
    /// The bucket settings that were set or removed.
    pub settings: u64,
    /// The downloads that matched the MD5 hashes in their entity tags.
    pub verified_by_etag: u64,
    /// The other downloads that matched a checksum of the source.
    pub verified_by_checksum: u64,
    /// The remaining downloads, which matched a second one.
    pub verified_by_second_read: u64,
    /// The problems.
    pub problems: u64,
    /// The listed versions that a problem has kept from being copied or checked.
    pub reported: u64,
}

impl Summary {
    /// Returns how many more versions were listed than accounted for.
    pub(crate) fn unaccounted(&self) -> i64 {
        self.listed as i64 - (self.copied + self.unchanged + self.updated + self.vanished + self.reported) as i64
    }
}

/// Something that a run tells its caller.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// It begins this bucket.
    Bucket(&'a str),
    /// Star differs from the source.
    Problem(&'a Problem<'a>),
    /// Something that the operator should check. It does not fail the run.
    Warning(&'a str),
}

/// A difference between the source and Star that remains after a run.
#[derive(Clone, Debug, Serialize)]
pub struct Problem<'a> {
    /// Its class.
    pub kind: ProblemKind,
    /// The bucket.
    pub bucket: &'a str,
    /// The key, if it is about an object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<&'a str>,
    /// The version, if it is about one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version_id: Option<&'a str>,
    /// The name of the [`Setting`](crate::Setting), if it is about one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub setting: Option<&'static str>,
    /// What has happened, and what to do.
    pub message: String,
}

/// The class of a [`Problem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProblemKind {
    /// It could not be read, verified or stored.
    Failed,
    /// Star has no equivalent, or refuses it.
    Unsupported,
    /// Star has something else that must stay.
    Conflict,
    /// It changed at the source during the run.
    Changed,
    /// The source no longer has it, and Star keeps it.
    DeletedAtSource,
    /// It was deleted in Star after an import, and is not copied again.
    DeletedInStar,
}

impl fmt::Display for Problem<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            ProblemKind::Failed => "failed",
            ProblemKind::Unsupported => "unsupported",
            ProblemKind::Conflict => "conflict",
            ProblemKind::Changed => "changed",
            ProblemKind::DeletedAtSource => "deleted-at-source",
            ProblemKind::DeletedInStar => "deleted-in-star",
        };
        write!(f, "{kind}: {}", self.bucket)?;
        self.key.map_or(Ok(()), |key| write!(f, "/{key}"))?;
        self.version_id.filter(|id| *id != "null").map_or(Ok(()), |id| write!(f, " (version {id})"))?;
        self.setting.map_or(Ok(()), |name| write!(f, " ({name})"))?;
        write!(f, ": {}", self.message)
    }
}

/// Why a run has ended early. Another run continues it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The source cannot be reached, or refuses the key.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// The cluster is full, or does not serve.
    #[error("Star accepts no writes: {0}")]
    Target(TargetError),
}

/// Why one version, setting or bucket was not copied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error("Star refuses it: {0}")]
    Refused(String),
    #[error("{0}")]
    Conflict(String),
    #[error("{0}. It was not stored")]
    Mismatch(String),
    #[error("it changed at the source during the run. Import again")]
    Changed,
    #[error("the source lists it, but answers that it does not exist. Repair or delete it there")]
    Unreadable,
    #[error("the source serves another version than those that it has listed. Import again, or check the key there")]
    NoCurrent,
}

impl Failure {
    /// Returns the kind and the text of its problem, or the error that ends the run.
    pub(crate) fn into_problem(self) -> Result<(ProblemKind, String), Error> {
        let text = self.to_string();
        let kind = match self {
            Self::Source(error) if error.is_fatal() => return Err(error.into()),
            Self::Target(error @ TargetError::Unavailable(_)) => return Err(Error::Target(error)),
            Self::Target(TargetError::Conflict(_)) | Self::Conflict(_) => ProblemKind::Conflict,
            Self::Refused(_) => ProblemKind::Unsupported,
            Self::Changed | Self::NoCurrent => ProblemKind::Changed,
            _ => ProblemKind::Failed,
        };
        Ok((kind, text))
    }

    /// Returns whether the source has deleted the version since it was listed.
    pub(crate) fn is_vanished(&self) -> bool {
        matches!(self, Self::Source(error) if error.is_missing_version())
    }
}
