//! `starstore.Watch` and `starstore.Event`: a blocking iterator over change events.

use std::{
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use pyo3::prelude::*;
use star_client::{BlockingClient, Subscription};
use star_core::Clock;
use star_objstore::OwnerProcess;

use crate::{
    client::{SIGNAL_CHECK_INTERVAL, duration},
    errors::{raise, used_after_fork},
    object::lock,
};

/// A write or delete of a key. If `missed` is true, some events may have been lost: read the keys again.
#[pyclass(frozen, get_all, eq, module = "starstore")]
#[derive(PartialEq, Eq)]
pub(crate) struct Event {
    key: Option<String>,
    version: u64,
    size: Option<u64>,
}

#[pymethods]
impl Event {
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
            (Some(key), None) => format!("<starstore.Event: {key:?} was deleted>"),
            (Some(key), Some(size)) => {
                format!("<starstore.Event: {key:?} has version {} of {size} bytes>", self.version)
            }
        }
    }
}

impl From<star_client::Event> for Event {
    fn from(event: star_client::Event) -> Self {
        match event {
            star_client::Event::Changed(notice) => {
                Self { key: Some(notice.key.into()), version: notice.version.0, size: notice.value_bytes }
            }
            star_client::Event::Missed => Self { key: None, version: 0, size: None },
        }
    }
}

/// A blocking iterator over the changes of the keys with a prefix.
#[pyclass(frozen, module = "starstore")]
pub(crate) struct Watch {
    client: Arc<BlockingClient>,
    /// `Some` until the watch is dropped.
    subscription: Mutex<Option<Subscription>>,
    process: OwnerProcess,
}

impl Watch {
    pub(crate) fn new(client: Arc<BlockingClient>, subscription: Subscription) -> Self {
        Self { client, subscription: Mutex::new(Some(subscription)), process: OwnerProcess::current() }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if !self.process.is_current() {
            // The in-flight requests belong to the parent, so a forked child must not cancel them.
            mem::forget(lock(&self.subscription).take());
        }
    }
}

#[pymethods]
impl Watch {
    /// Returns the next event, or `None` if none arrives within `timeout` seconds.
    #[pyo3(signature = (timeout=None))]
    fn next(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<Option<Event>> {
        if !self.process.is_current() {
            return Err(used_after_fork("this watch"));
        }
        let deadline = timeout.map(duration).transpose()?.map(|timeout| Clock.now() + timeout);
        loop {
            let remaining = deadline.map_or(Duration::MAX, |deadline| deadline.since(Clock.now()));
            let next = py.detach(|| {
                let mut subscription = lock(&self.subscription);
                subscription
                    .as_mut()
                    .map_or(Ok(None), |one| self.client.next(one, remaining.min(SIGNAL_CHECK_INTERVAL)))
            });
            match next.map_err(|error| raise(&error))? {
                Some(event) => return Ok(Some(event.into())),
                None if remaining <= SIGNAL_CHECK_INTERVAL => return Ok(None),
                None => py.check_signals()?,
            }
        }
    }

    fn __iter__(slf: Py<Self>) -> Py<Self> {
        slf
    }

    fn __next__(&self, py: Python<'_>) -> PyResult<Option<Event>> {
        self.next(py, None)
    }
}
