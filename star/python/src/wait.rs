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

/// The flag that `Client.close` sets. It ends the waits of the client, of its watches and of its event loops. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct ClosedFlag {
    own: Arc<AtomicBool>,
    parent: Option<Arc<AtomicBool>>,
}

pub(crate) fn closed_error() -> PyErr {
    PyValueError::new_err("this client is closed: connect again")
}

impl ClosedFlag {
    /// Returns a flag that is also set when this one is.
    pub(crate) fn child(&self) -> Self {
        Self { own: Arc::default(), parent: Some(Arc::clone(&self.own)) }
    }

    pub(crate) fn set(&self) {
        self.own.store(true, Relaxed);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.own.load(Relaxed) || self.parent.as_ref().is_some_and(|parent| parent.load(Relaxed))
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
        Err(closed_error().into())
    }
}
