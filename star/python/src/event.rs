//! The Python class `starstore.Event`: what watches and feeds return.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pyo3::prelude::*;

/// A write, delete or expiry of a key. If `missed` is true, some events were lost: read the keys again.
#[pyclass(frozen, eq, module = "starstore")]
#[derive(PartialEq, Eq)]
pub(crate) struct Event {
    #[pyo3(get)]
    key: Option<String>,
    #[pyo3(get)]
    version: u64,
    #[pyo3(get)]
    size: Option<u64>,
    time_ms: Option<u64>,
}

#[pymethods]
impl Event {
    /// For `pickle`.
    #[new]
    #[pyo3(signature = (key, version, size, time_ms=None))]
    fn restore(key: Option<String>, version: u64, size: Option<u64>, time_ms: Option<u64>) -> Self {
        Self { key, version, size, time_ms }
    }

    fn __getnewargs__(&self) -> (Option<String>, u64, Option<u64>, Option<u64>) {
        (self.key.clone(), self.version, self.size, self.time_ms)
    }

    #[getter]
    fn time(&self) -> Option<SystemTime> {
        UNIX_EPOCH.checked_add(Duration::from_millis(self.time_ms?))
    }

    #[getter]
    fn missed(&self) -> bool {
        self.key.is_none()
    }

    #[getter]
    fn deleted(&self) -> bool {
        self.key.is_some() && self.size.is_none()
    }

    fn __repr__(&self) -> String {
        match (&self.key, self.size) {
            (None, _) => "<starstore.Event: changes were missed>".to_owned(),
            (Some(key), None) => format!("<starstore.Event: {key:?} was deleted at version {}>", self.version),
            (Some(key), Some(size)) => {
                format!("<starstore.Event: {key:?} has version {} of {size} bytes>", self.version)
            }
        }
    }
}

impl From<star_client::Event> for Event {
    fn from(event: star_client::Event) -> Self {
        match event {
            star_client::Event::Changed(change) => Self {
                key: Some(change.key.into()),
                version: change.version.0,
                size: change.value_bytes,
                time_ms: Some(change.time_ms),
            },
            star_client::Event::Missed => Self { key: None, version: 0, size: None, time_ms: None },
        }
    }
}
