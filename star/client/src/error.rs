//! The errors of client operations.

use std::fmt::Debug;

use star_core::{
    ErrorCode, Failure, FailureKind,
    network::{Cause, NetworkError},
};

/// The error of a client operation.
///
/// The client has already retried transient failures. `OVERLOADED` and `NO_SPACE` mean that no attempt of a single write was applied.
/// Other errors describe only one attempt, so another may have been applied: read the key to find out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// A server, or the client itself, rejected the operation. [`Failure::code`] gives the reason.
    #[error("{0}")]
    Refused(Failure),
    /// The request failed in transit. [`NetworkError::may_have_been_done`] tells whether the last attempt may have been applied.
    #[error("{0}")]
    Network(#[from] NetworkError),
    /// Connecting failed: no server responded at any of the given addresses.
    #[error("no server answers at {tried}: {last}. {}", connect_hint(.tried, *.cause))]
    NoCluster {
        /// The addresses that were tried, separated by commas.
        tried: String,
        /// The error of the last attempt.
        last: String,
        /// The kind of that error.
        cause: Cause,
    },
    /// [`Transport::Shm`](crate::Transport::Shm) was requested, but no mapped store of the cluster can be opened on this machine.
    #[error("cannot open a mapped store (shared memory) on this machine: {0}; use the transport auto or tcp")]
    NoMappedStore(String),
    /// A response did not match its request.
    #[error("unexpected response from a server: {0}; check that the address is that of a Star server")]
    Unexpected(String),
}

fn connect_hint(tried: &str, cause: Cause) -> String {
    cause.advice().map_or_else(|| star_core::cluster::connect_hint(tried).to_string(), str::to_owned)
}

const UNKNOWN_OUTCOME: &str = "the write may or may not have been applied: ";
const EARLIER_ATTEMPT: &str = ". An earlier attempt has no result, so the write may have been applied";

/// Returns a server's message without the claim that the write was not applied.
fn reason(message: &str) -> &str {
    message.strip_prefix("the write was not applied: ").unwrap_or(message)
}

impl ClientError {
    pub(crate) fn unexpected(what: impl Debug) -> Self {
        Self::Unexpected(format!("{what:?}"))
    }

    pub(crate) fn refused(code: ErrorCode, message: impl Into<String>) -> Self {
        Self::Refused(Failure::new(code, message))
    }

    /// Returns whether a write may have been applied by the attempt that ended with this error.
    pub(crate) fn has_unknown_outcome(&self) -> bool {
        match self {
            Self::Refused(failure) => failure.code == ErrorCode::Unfinished,
            Self::Network(error) => error.may_have_been_done(),
            _ => true,
        }
    }

    /// Returns whether this error tells its receiver that a write was not applied, so that it may be sent under a new request id.
    pub(crate) fn claims_not_applied(&self) -> bool {
        self.has_code(ErrorCode::Overloaded) || self.has_code(ErrorCode::NoSpace)
    }

    /// Returns the error of a write whose last attempt ended with this one, while the outcome of another attempt is unknown.
    #[cold]
    pub(crate) fn with_unknown_outcome(mut self) -> Self {
        let claims_not_applied = self.claims_not_applied();
        match &mut self {
            Self::Refused(failure) if claims_not_applied => {
                let reason = reason(&failure.message);
                let text = format!("{UNKNOWN_OUTCOME}one attempt has no result, and another was refused: {reason}");
                return Self::refused(ErrorCode::Unfinished, text);
            }
            // These texts describe only the last attempt, which had no effect.
            Self::Network(NetworkError::Unreachable { reason: text, .. }) if !text.ends_with(EARLIER_ATTEMPT) => {
                text.push_str(EARLIER_ATTEMPT);
            }
            Self::Refused(Failure { code, message, .. })
                if code.retry() && *code != ErrorCode::Unfinished && !message.ends_with(EARLIER_ATTEMPT) =>
            {
                *message = format!("{}{EARLIER_ATTEMPT}", reason(message));
            }
            _ => {}
        }
        self
    }

    /// Returns the error of a write of several keys, of which one has failed with this error.
    #[doc(hidden)]
    #[must_use]
    pub fn for_batch(self) -> Self {
        match &self {
            Self::Refused(Failure { code, message, .. }) if self.claims_not_applied() => {
                let text = format!("some keys may have been written, but one was refused: {}", reason(message));
                Self::refused(*code, text)
            }
            Self::Refused(Failure { code, message, .. }) if let Some(rest) = message.strip_prefix(UNKNOWN_OUTCOME) => {
                Self::refused(*code, format!("some keys may have been written: {rest}"))
            }
            _ => self,
        }
    }

    /// Returns whether the operation was rejected with this code.
    pub fn has_code(&self, code: ErrorCode) -> bool {
        matches!(self, Self::Refused(failure) if failure.code == code)
    }

    /// Returns whether the only copy of a key index is damaged at the key. Unlike with a damaged value, writing the key fails too.
    pub fn is_index_damage(&self) -> bool {
        matches!(self, Self::Refused(failure) if failure.kind == FailureKind::IndexDamaged)
    }

    /// Returns whether a write was refused because its bucket has versioning, object lock, a quota or lifecycle rules.
    pub fn is_bucket_rule(&self) -> bool {
        matches!(self, Self::Refused(failure) if failure.kind == FailureKind::BucketHasRules)
    }

    /// Returns whether the failure is transient, so that the same operation may succeed later or on another server.
    ///
    /// A full store (`NO_SPACE`) does not count as transient.
    pub fn retry(&self) -> bool {
        match self {
            Self::Refused(failure) => failure.code.retry() && failure.code != ErrorCode::NoSpace,
            Self::Network(error) => error.retry(),
            Self::NoCluster { .. } | Self::NoMappedStore(_) | Self::Unexpected(_) => false,
        }
    }
}
