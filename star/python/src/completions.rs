//! Runs operations for an asyncio event loop. One thread drives them all, and a socket tells the loop when results are ready.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    mem,
    os::{
        fd::{AsRawFd, RawFd},
        unix::net::UnixStream,
    },
    sync::{Arc, Mutex},
    thread,
};

use pyo3::{IntoPyObjectExt, prelude::*};
use tokio::{runtime::Handle, sync::oneshot, task::AbortHandle};

use crate::{
    connection::Connection,
    errors::{Raised, raise},
    object::lock,
};

/// A result, which becomes a Python value on the event loop's thread.
type Outcome = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// The operations of one event loop, each known by a number.
#[pyclass(frozen, module = "starstore._native")]
pub(crate) struct Completions {
    shared: Arc<Shared>,
    /// The thread ends when the sender is dropped.
    driver: Option<(Handle, oneshot::Sender<()>)>,
    connection: Arc<Connection>,
}

struct Shared {
    state: Mutex<State>,
    sender: UnixStream,
    receiver: UnixStream,
}

#[derive(Default)]
struct State {
    last: u64,
    running: BTreeMap<u64, AbortHandle>,
    finished: Vec<(u64, Outcome)>,
}

impl Completions {
    pub(crate) fn new(client: Arc<Connection>) -> PyResult<Self> {
        let (sender, receiver) = UnixStream::pair()?;
        sender.set_nonblocking(true).and_then(|()| receiver.set_nonblocking(true))?;
        let runtime = client.wait(async { Handle::current() }).map_err(|error| raise(&error))?;
        let connection = Arc::clone(&client);
        let (stop, stopped) = oneshot::channel();
        thread::Builder::new().name("star-asyncio".into()).spawn(move || drop(client.wait(stopped)))?;
        let shared = Arc::new(Shared { state: Mutex::default(), sender, receiver });
        Ok(Self { shared, driver: Some((runtime, stop)), connection })
    }

    /// Starts an operation, and returns its number.
    pub(crate) fn spawn<T>(&self, work: impl Future<Output = Result<T, Raised>> + Send + 'static) -> u64
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let shared = Arc::clone(&self.shared);
        let mut state = lock(&self.shared.state);
        state.last += 1;
        let number = state.last;
        let (runtime, _) = self.driver.as_ref().expect("only `drop` clears the driver");
        let task = runtime.spawn(async move {
            let result = work.await;
            let outcome: Outcome = Box::new(|py| result.map_err(|error| error.0)?.into_py_any(py));
            let mut state = lock(&shared.state);
            state.running.remove(&number);
            state.finished.push((number, outcome));
            let is_first = state.finished.len() == 1;
            drop(state);
            if is_first {
                // A full socket wakes the loop as well.
                let _ = (&shared.sender).write(&[0]);
            }
        });
        state.running.insert(number, task.abort_handle());
        number
    }
}

impl Drop for Completions {
    fn drop(&mut self) {
        if self.connection.is_usable() {
            let running = mem::take(&mut lock(&self.shared.state).running);
            running.values().for_each(AbortHandle::abort);
        } else {
            // The tasks and the thread are the parent's, or the numbers of the sockets may be those of other files.
            mem::forget((self.driver.take(), Arc::clone(&self.shared)));
        }
    }
}

#[pymethods]
impl Completions {
    /// Returns a descriptor that is readable while results are ready.
    fn fileno(&self) -> RawFd {
        self.shared.receiver.as_raw_fd()
    }

    /// Returns the finished operations: the number, whether it succeeded, and the result or the exception.
    fn take(&self, py: Python<'_>) -> Vec<(u64, bool, Py<PyAny>)> {
        if self.connection.is_usable() {
            let _ = (&self.shared.receiver).read(&mut [0; 64]);
        }
        let finished = mem::take(&mut lock(&self.shared.state).finished);
        let convert = |(number, outcome): (u64, Outcome)| match outcome(py) {
            Ok(value) => (number, true, value),
            Err(error) => (number, false, error.into_value(py).into_any()),
        };
        finished.into_iter().map(convert).collect()
    }

    /// Stops an operation. A request that it has sent already may still take effect.
    fn cancel(&self, number: u64) {
        if self.connection.is_usable() {
            let task = lock(&self.shared.state).running.remove(&number);
            task.inspect(AbortHandle::abort);
        }
    }
}
