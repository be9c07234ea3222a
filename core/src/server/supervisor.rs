//! Makes a server fail-stop: once one of its tasks panics, none of them runs again.
//!
//! The tasks share the protocol's state, and a panic may leave it half updated. Tokio alone would end only the task that panicked, and
//! the others would still send and store that state. A violated invariant takes the same path.

use std::{
    cell::{OnceCell, RefCell},
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
    task::Poll,
};

use tokio::{
    sync::Notify,
    task::{AbortHandle, JoinHandle, spawn_local, yield_now},
};

use crate::protocol::Protocol;

/// The reason why a server stopped at once: a violated invariant, or another panic on its thread.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("internal error: {cause}")]
pub struct FatalError {
    /// The message of the panic.
    pub cause: String,
}

/// The tasks of one server, and their first failure.
#[derive(Debug, Default)]
pub(super) struct Supervisor {
    tasks: RefCell<Vec<AbortHandle>>,
    failure: OnceCell<FatalError>,
    has_failed: Notify,
}

impl Supervisor {
    /// Spawns a task of the server.
    pub(super) fn spawn(self: &Rc<Self>, work: impl Future<Output = ()> + 'static) -> JoinHandle<()> {
        let supervisor = Rc::clone(self);
        let work = Box::pin(work);
        let task = spawn_local(async move { supervisor.guard(work).await });
        let mut tasks = self.tasks.borrow_mut();
        if tasks.len() == tasks.capacity() {
            tasks.retain(|task| !task.is_finished());
            // The next scan comes only after as many spawns as it has tasks to visit.
            let running = tasks.len();
            tasks.reserve(running);
        }
        tasks.push(task.abort_handle());
        task
    }

    /// Runs the server's main future. After a failure, returns only once that future and all tasks are dropped.
    pub(super) async fn run(&self, main: impl Future<Output = ()>) -> Result<(), FatalError> {
        tokio::select! {
            biased;
            () = self.guard(Box::pin(main)) => {}
            () = self.has_failed.notified() => {}
        }
        let Some(failure) = self.failure.get() else { return Ok(()) };
        let tasks = self.tasks.take();
        tasks.iter().for_each(AbortHandle::abort);
        while !tasks.iter().all(AbortHandle::is_finished) {
            yield_now().await;
        }
        Err(failure.clone())
    }

    /// Polls `work` until it ends, or until it or another task has panicked.
    async fn guard(&self, mut work: impl Future<Output = ()> + Unpin) {
        poll_fn(|context| {
            if self.failure.get().is_some() {
                return Poll::Ready(());
            }
            // After a panic the shared state is only dropped.
            catch_unwind(AssertUnwindSafe(|| std::pin::Pin::new(&mut work).poll(context))).unwrap_or_else(|panic| {
                let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
                self.failure.get_or_init(|| FatalError { cause: text.unwrap_or("a task panicked").to_owned() });
                self.has_failed.notify_one();
                Poll::Ready(())
            })
        })
        .await;
    }
}

/// Panics, which stops the server, if the protocol has found an invariant violated.
#[inline]
pub(super) fn assert_invariants(protocol: &impl Protocol) {
    if let Some(violation) = protocol.violated_invariant() {
        panic!("{violation}");
    }
}
