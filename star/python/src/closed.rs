//! The flag that `Client.close` sets. It ends the waits of the client, of its watches and of its event loops.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use pyo3::{exceptions::PyValueError, prelude::*};

use crate::{errors::Raised, wait::SIGNAL_CHECK_INTERVAL};

/// Whether a client is closed. Clones share the state.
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
        let mut work = std::pin::pin!(work);
        while !self.is_set() {
            match tokio::time::timeout(SIGNAL_CHECK_INTERVAL, work.as_mut()).await {
                Ok(result) if !self.is_set() => return Ok(result),
                _ => {}
            }
        }
        Err(closed_error().into())
    }
}
