//! `starstore.Watch` and `starstore.Event`: a blocking iterator over change events.

use std::{mem, sync::Arc, time::Duration};

use pyo3::{exceptions::PyValueError, prelude::*};
use star_client::Subscription;
use tokio::sync::Mutex;

use crate::{
    connection::Connection,
    errors::Raised,
    options::duration,
    wait::{ClosedFlag, wait},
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
    /// For `pickle`.
    #[new]
    fn restore(key: Option<String>, version: u64, size: Option<u64>) -> Self {
        Self { key, version, size }
    }

    fn __getnewargs__(&self) -> (Option<String>, u64, Option<u64>) {
        (self.key.clone(), self.version, self.size)
    }

    #[staticmethod]
    fn _missed() -> Self {
        star_client::Event::Missed.into()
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

/// A blocking iterator over the changes of the keys with a prefix. It ends when its client is closed.
#[pyclass(frozen, module = "starstore")]
pub(crate) struct Watch {
    client: Arc<Connection>,
    subscription: Arc<Mutex<Subscription>>,
    closed: ClosedFlag,
}

impl Watch {
    pub(crate) fn new(client: Arc<Connection>, subscription: Subscription, closed: ClosedFlag) -> Self {
        Self { client, subscription: Arc::new(Mutex::new(subscription)), closed }
    }

    pub(crate) fn subscription(&self) -> PyResult<Arc<Mutex<Subscription>>> {
        self.client.check("this watch").map(|()| Arc::clone(&self.subscription))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if !self.client.is_usable() {
            // Cancelling the requests in flight would use the descriptors.
            mem::forget(Arc::clone(&self.subscription));
        }
    }
}

#[pymethods]
impl Watch {
    /// Returns the next event, or `None` if none arrives within `timeout` seconds.
    #[pyo3(signature = (timeout=None))]
    fn next(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<Option<Event>> {
        let subscription = self.subscription()?;
        let timeout = timeout.map(|seconds| duration("timeout", seconds)).transpose()?;
        wait(py, &self.client, async |_| {
            let next = async { subscription.lock().await.next().await.map(Event::from) };
            let found = self.closed.interrupt(tokio::time::timeout(timeout.unwrap_or(Duration::MAX), next)).await?;
            found.ok().transpose().map_err(Raised::from)
        })
    }

    fn __iter__(slf: Py<Self>) -> Py<Self> {
        slf
    }

    fn __next__(&self, py: Python<'_>) -> PyResult<Option<Event>> {
        match self.next(py, None) {
            Err(error) if self.closed.is_set() && error.is_instance_of::<PyValueError>(py) => Ok(None),
            found => found,
        }
    }
}
