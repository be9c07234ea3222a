//! What a client fails with, as exceptions that say what to do.

use pyo3::{exceptions::PyRuntimeError, import_exception, prelude::*};
use star_client::ClientError;
use star_core::{ErrorCode, Version, network::NetworkError};

import_exception!(starstore.errors, ConflictError);
import_exception!(starstore.errors, DamagedError);
import_exception!(starstore.errors, StarError);
import_exception!(starstore.errors, StoreFullError);
import_exception!(starstore.errors, TooLargeError);
import_exception!(starstore.errors, UnavailableError);

/// The exception for an operation that failed.
pub(crate) fn raise(error: &ClientError) -> PyErr {
    let text = error.to_string();
    match error {
        ClientError::Refused(failure) => match failure.code {
            // Some servers say what to do by themselves.
            ErrorCode::NoSpace if text.contains("delete") => StoreFullError::new_err(text),
            ErrorCode::NoSpace => {
                let hint = "delete objects, or raise [store] capacity_bytes at the servers";
                StoreFullError::new_err(format!("{text}; {hint}"))
            }
            ErrorCode::TooLarge => TooLargeError::new_err(text),
            ErrorCode::Damaged => DamagedError::new_err(text),
            code if code.retry() => UnavailableError::new_err(text),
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

/// The condition of a write did not hold.
pub(crate) fn conflict(key: &str, found: Version) -> PyErr {
    ConflictError::new_err((key.to_owned(), found.0))
}

/// Rooms and watches belong to the process that made them.
pub(crate) fn of_another_process(what: &str) -> PyErr {
    PyRuntimeError::new_err(format!(
        "{what} belongs to the process that this one was forked from; make another one here"
    ))
}
