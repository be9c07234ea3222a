//! Converts client errors to the exceptions of `starstore.errors`.

use pyo3::{exceptions::PyRuntimeError, import_exception, prelude::*};
use star_client::{CasOutcome, ClientError};
use star_core::{ErrorCode, FailureKind, Version, network::NetworkError};

import_exception!(starstore.errors, AccessDeniedError);
import_exception!(starstore.errors, ConflictError);
import_exception!(starstore.errors, DamagedError);
import_exception!(starstore.errors, FormatError);
import_exception!(starstore.errors, ReplacedError);
import_exception!(starstore.errors, StarError);
import_exception!(starstore.errors, StoreFullError);
import_exception!(starstore.errors, TooLargeError);
import_exception!(starstore.errors, UnavailableError);

/// An exception to which `?` also converts client errors.
pub(crate) struct Raised(pub(crate) PyErr);

impl From<PyErr> for Raised {
    fn from(error: PyErr) -> Self {
        Self(error)
    }
}

impl From<ClientError> for Raised {
    fn from(error: ClientError) -> Self {
        Self(raise(&error))
    }
}

/// Returns the Python exception for a client error.
pub(crate) fn raise(error: &ClientError) -> PyErr {
    let text = error.to_string();
    match error {
        ClientError::Refused(failure) if failure.is_access_denied() => AccessDeniedError::new_err(text),
        ClientError::Refused(failure) if failure.kind == FailureKind::InvalidCounter => FormatError::new_err(text),
        ClientError::Refused(failure) => match failure.code {
            ErrorCode::NoSpace => StoreFullError::new_err(text),
            ErrorCode::TooLarge => TooLargeError::new_err(text),
            ErrorCode::Replaced => ReplacedError::new_err(text),
            ErrorCode::Damaged => DamagedError::new_err(text),
            code if code.retry() || code == ErrorCode::Forgotten => UnavailableError::new_err(text),
            _ => StarError::new_err(text),
        },
        ClientError::Network(NetworkError::RequestTooLarge { .. } | NetworkError::AnswerTooLarge { .. }) => {
            TooLargeError::new_err(text)
        }
        ClientError::Network(_) | ClientError::NoCluster { .. } | ClientError::NoMappedStore(_) => {
            UnavailableError::new_err(text)
        }
        ClientError::Unexpected(_) => StarError::new_err(text),
    }
}

/// Returns the `ConflictError` for a write whose condition did not hold.
pub(crate) fn conflict(key: &str, found: Version) -> PyErr {
    ConflictError::new_err((key.to_owned(), found.0))
}

/// Returns the new version, or raises `ConflictError`.
pub(crate) fn written_version(key: &str, outcome: CasOutcome) -> PyResult<u64> {
    match outcome {
        CasOutcome::Written(version) => Ok(version.0),
        CasOutcome::Conflict(version) => Err(conflict(key, version)),
    }
}

/// Returns the error for using a room, a writer or a watch in a forked child.
pub(crate) fn used_after_fork(what: &str) -> PyErr {
    PyRuntimeError::new_err(format!(
        "{what} belongs to the parent process and cannot be used after a fork; create a new one"
    ))
}
