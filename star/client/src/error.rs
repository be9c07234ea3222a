//! The errors of client operations.

use std::fmt::Debug;

use star_core::{
    ErrorCode, Failure,
    compat::Marker,
    network::{DialError, NetworkError},
};

/// The error of a client operation.
///
/// The client has already retried transient failures, and the error describes only the last attempt. After a transient failure, an
/// earlier attempt of a write may have been applied: read the key to find out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// A server, or the client itself, rejected the operation. [`Failure::code`] gives the reason.
    #[error("{0}")]
    Refused(Failure),
    /// The request failed in transit. [`NetworkError::may_have_been_done`] tells whether the last attempt may have been applied.
    #[error("{0}")]
    Network(#[from] NetworkError),
    /// Connecting failed: no server responded at any of the given addresses.
    #[error("no server answers at {tried}: {last}. {}", connect_hint(.tried, .last))]
    NoCluster {
        /// The addresses that were tried, separated by commas.
        tried: String,
        /// The error of the last attempt.
        last: String,
    },
    /// [`Transport::Shm`](crate::Transport::Shm) was requested, but no mapped store of the cluster can be opened on this machine.
    #[error("cannot open a mapped store (shared memory) on this machine: {0}; use the transport auto or tcp")]
    NoMappedStore(String),
    /// A response did not match its request. The server may run an incompatible release.
    #[error("unexpected response from a server: {0}; check that it runs a compatible version of Star")]
    Unexpected(String),
}

fn connect_hint(tried: &str, last: &str) -> String {
    if DialError::is_about_keys(last) {
        return "Check that the key file or key folder is the cluster's current one".to_owned();
    }
    star_core::cluster::connect_hint(tried).to_string()
}

impl ClientError {
    pub(crate) fn unexpected(what: impl Debug) -> Self {
        Self::Unexpected(format!("{what:?}"))
    }

    pub(crate) fn refused(code: ErrorCode, message: impl Into<String>) -> Self {
        Self::Refused(Failure::new(code, message))
    }

    /// Returns whether the operation was rejected with this code.
    pub fn has_code(&self, code: ErrorCode) -> bool {
        matches!(self, Self::Refused(failure) if failure.code == code)
    }

    /// Returns whether the only copy of a key index is damaged at the key. Unlike with a damaged value, writing the key fails too.
    pub fn is_index_damage(&self) -> bool {
        matches!(self, Self::Refused(failure) if failure.code == ErrorCode::Damaged && Marker::IndexDamaged.is_in(&failure.message))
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
