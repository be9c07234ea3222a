//! The runtime of a [`BlockingClient`](super::BlockingClient), which runs only during calls.

use std::{io, time::Duration};

use star_core::Clock;
use tokio::task::yield_now;

use crate::throttle::Throttle;

/// Processing pending events costs system calls, so a quick series of calls does it only this often.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Runtime {
    inner: tokio::runtime::Runtime,
    next_poll: Throttle,
}

impl Runtime {
    pub(super) fn new() -> io::Result<Self> {
        let inner = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { inner, next_poll: Throttle::default() })
    }

    /// Processes the events that arrived between calls, and then runs `work` to completion.
    ///
    /// A write would otherwise use a connection that its server has closed meanwhile, and its outcome would count as unknown.
    pub(super) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        if self.next_poll.claim(Clock.now(), POLL_INTERVAL) {
            self.inner.block_on(async {
                // The first yield polls the sockets. The second runs the tasks that this has woken.
                yield_now().await;
                yield_now().await;
            });
        }
        self.inner.block_on(work)
    }
}
