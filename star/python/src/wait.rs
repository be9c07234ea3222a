//! Blocks a Python thread until an operation ends. It releases the GIL, and lets signals such as Ctrl-C interrupt the wait.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

use pyo3::{exceptions::PyValueError, prelude::*};
use star_client::{BlockingClient, StarClient};

use crate::errors::{Raised, raise};

/// How often a blocking call checks for signals.
pub(crate) const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the handlers of pending signals. A daemon thread may get here while the interpreter shuts down.
fn check_signals() -> PyResult<()> {
    Python::try_attach(|py| py.check_signals()).unwrap_or(Ok(()))
}

/// Runs an operation to completion. An exception from a signal handler cancels it.
pub(crate) fn wait<T: Send, E: Into<Raised>, F: Future<Output = Result<T, E>>>(
    py: Python<'_>,
    client: &BlockingClient,
    work: impl FnOnce(StarClient) -> F + Send,
) -> PyResult<T> {
    let result = py.detach(|| {
        let async_client = client.client().map_err(|error| raise(&error))?.clone();
        let result = finish(client, work(async_client));
        if result.is_err() {
            // The aborted tasks of an upload hold the caller's buffer until the runtime has dropped them.
            let _ = client.wait(tokio::task::yield_now());
        }
        result
    });
    // A pending signal would otherwise interrupt the import of the exception's class.
    result.or_else(|error| py.check_signals().and(Err(error)))
}

fn finish<T, E: Into<Raised>>(client: &BlockingClient, work: impl Future<Output = Result<T, E>>) -> PyResult<T> {
    let mut work = pin!(work);
    loop {
        let step = async { tokio::time::timeout(SIGNAL_CHECK_INTERVAL, work.as_mut()).await };
        match client.wait(step).map_err(|error| raise(&error))? {
            Ok(done) => return done.map_err(|error| error.into().0),
            Err(_) => check_signals()?,
        }
    }
}

/// Connects on a thread of its own, which finishes alone if a signal ends the wait.
pub(crate) fn on_thread<T: Send + 'static>(
    py: Python<'_>,
    connect: impl FnOnce() -> PyResult<T> + Send + 'static,
) -> PyResult<T> {
    let (sender, receiver) = mpsc::channel();
    let work = move || drop(sender.send(connect()));
    thread::Builder::new().name("star-connect".into()).spawn(work)?;
    let result = py.detach(move || {
        loop {
            match receiver.recv_timeout(SIGNAL_CHECK_INTERVAL) {
                Ok(connected) => return connected,
                Err(RecvTimeoutError::Timeout) => check_signals()?,
                Err(error) => return Err(std::io::Error::other(error).into()),
            }
        }
    });
    py.check_signals().and(result)
}

/// The flag that `close` sets. It ends the waits of a client, and of its watches, mirrors and event loops. Clones share the state.
#[derive(Clone)]
pub(crate) struct ClosedFlag(Arc<Flag>);

struct Flag {
    is_set: AtomicBool,
    /// What it belongs to, such as "client".
    owner: &'static str,
    parent: Option<ClosedFlag>,
}

pub(crate) fn closed_error() -> PyErr {
    PyValueError::new_err("this client is closed: connect again")
}

impl ClosedFlag {
    pub(crate) fn of_client() -> Self {
        Self(Arc::new(Flag { is_set: false.into(), owner: "client", parent: None }))
    }

    /// Returns a flag that is also set when this one is.
    pub(crate) fn child(&self, owner: &'static str) -> Self {
        Self(Arc::new(Flag { is_set: false.into(), owner, parent: Some(self.clone()) }))
    }

    pub(crate) fn set(&self) {
        self.0.is_set.store(true, Relaxed);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.is_set.load(Relaxed) || self.0.parent.as_ref().is_some_and(Self::is_set)
    }

    /// Returns the error for a call after `close`.
    pub(crate) fn error(&self) -> PyErr {
        match self.0.owner {
            owner if owner != "client" && self.0.is_set.load(Relaxed) => {
                PyValueError::new_err(format!("this {owner} is closed: create a new one"))
            }
            _ => closed_error(),
        }
    }

    /// Runs `work`, and fails once the flag is set. It polls, because a forked child must not wake its parent's tasks.
    pub(crate) async fn interrupt<T>(&self, work: impl Future<Output = T>) -> Result<T, Raised> {
        let mut work = pin!(work);
        while !self.is_set() {
            match tokio::time::timeout(SIGNAL_CHECK_INTERVAL, work.as_mut()).await {
                Ok(result) if !self.is_set() => return Ok(result),
                _ => {}
            }
        }
        Err(self.error().into())
    }
}
