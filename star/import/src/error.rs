//! Why a run ends early, or cannot copy one thing.

use star_s3::import::TargetError;

use crate::{ProblemKind, SourceError};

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
