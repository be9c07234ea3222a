//! The Python class `starstore.Watch`: an iterator over change events. It fetches them in batches, also for asyncio.

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use pyo3::{exceptions::PyValueError, prelude::*};
use star_client::{ClientError, Cursor, Subscription};
use star_core::{Clock, ErrorCode, message::WatchRequest};
use tokio::time::timeout;

use crate::{
    connection::Connection,
    errors::{Raised, raise},
    event::Event,
    object::lock,
    options::duration,
    wait::{ClosedFlag, wait},
};

/// How often the cursor of a waiting watch advances past the changes of other keys.
const CURSOR_INTERVAL: Duration = Duration::from_secs(1);

/// Converts the text of a cursor.
pub(crate) fn parse_cursor(text: &str) -> PyResult<Cursor> {
    text.parse().map_err(|error| PyValueError::new_err(format!("{error}")))
}

/// Returns the exception of a call about watches or feeds. A refused argument, such as a foreign cursor, is a `ValueError`.
pub(crate) fn refused(error: &ClientError) -> Raised {
    Raised(if error.has_code(ErrorCode::BadRequest) { PyValueError::new_err(error.to_string()) } else { raise(error) })
}

/// A blocking iterator over the changes of the keys with a prefix. It ends when it or its client is closed.
#[pyclass(frozen, subclass, module = "starstore")]
pub(crate) struct Watch {
    connection: Arc<Connection>,
    source: Arc<Source>,
}

/// A subscription, and the events that were fetched from it but not yet returned.
pub(crate) struct Source {
    subscription: tokio::sync::Mutex<Subscription>,
    queue: Mutex<Queue>,
    closed: ClosedFlag,
}

struct Queue {
    /// The position before the first of `events`.
    cursor: Cursor,
    /// Each event with the position after it.
    events: VecDeque<(Event, Cursor)>,
}

impl Source {
    /// Waits until the queue has events. It is cancel safe.
    pub(crate) async fn fetch(&self) -> Result<(), Raised> {
        self.closed.interrupt(self.fill_queue()).await?.map_err(|error| refused(&error))
    }

    async fn fill_queue(&self) -> Result<(), ClientError> {
        let mut subscription = self.subscription.lock().await;
        // Another caller may have filled it meanwhile.
        while lock(&self.queue).events.is_empty() {
            lock(&self.queue).cursor = subscription.cursor();
            let Ok(first) = timeout(CURSOR_INTERVAL, subscription.next()).await else { continue };
            let mut events = VecDeque::from([(first?.into(), subscription.cursor())]);
            while events.len() < WatchRequest::LIMIT_MAX as usize
                && let Some(event) = subscription.try_next()
            {
                events.push_back((event.into(), subscription.cursor()));
            }
            lock(&self.queue).events = events;
            break;
        }
        Ok(())
    }

    fn take(&self) -> Option<Event> {
        if self.closed.is_set() {
            return None;
        }
        let mut queue = lock(&self.queue);
        let (event, cursor) = queue.events.pop_front()?;
        queue.cursor = cursor;
        Some(event)
    }

    /// Returns the position after the last returned event.
    pub(crate) fn cursor(&self) -> Cursor {
        lock(&self.queue).cursor.clone()
    }
}

impl Watch {
    pub(crate) fn new(connection: Arc<Connection>, subscription: Subscription, client_closed: &ClosedFlag) -> Self {
        let queue = Mutex::new(Queue { cursor: subscription.cursor(), events: VecDeque::new() });
        let source = Source { subscription: subscription.into(), queue, closed: client_closed.child("watch") };
        Self { connection, source: Arc::new(source) }
    }

    /// Returns the source, unless this process may not use it.
    pub(crate) fn source(&self) -> PyResult<&Arc<Source>> {
        self.connection.check("this watch").map(|()| &self.source)
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.connection
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if !self.connection.is_usable() {
            // Cancelling the requests in flight would use the descriptors.
            mem::forget(Arc::clone(&self.source));
        }
    }
}

#[pymethods]
impl Watch {
    /// Returns the next event, or `None` if none arrives within `timeout` seconds.
    #[pyo3(signature = (timeout=None))]
    fn next(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<Option<Event>> {
        let source = self.source()?;
        let limit = timeout.map_or(Ok(Duration::MAX), |seconds| duration("timeout", seconds))?;
        if let Some(event) = source.take() {
            return Ok(Some(event));
        }
        let began = Clock.now();
        loop {
            let left = limit.saturating_sub(Clock.now().since(began));
            let fetch = async |_| tokio::time::timeout(left, source.fetch()).await.ok().transpose();
            let has_timed_out = wait(py, &self.connection, fetch)?.is_none();
            // Only now is an event taken, so that a signal loses none. Another thread may have been faster.
            let event = source.take();
            if event.is_some() || has_timed_out {
                return Ok(event);
            }
        }
    }

    /// Returns the next event if it was fetched already.
    fn _take(&self) -> PyResult<Option<Event>> {
        Ok(self.source()?.take())
    }

    /// The position after the last returned event. Pass it to `watch` as `after` to continue there.
    #[getter]
    fn cursor(&self) -> PyResult<String> {
        Ok(self.source()?.cursor().to_string())
    }

    /// Ends the iteration, also in other threads. `cursor` stays readable.
    fn close(&self) {
        self.source.closed.set();
    }

    fn __iter__(slf: Py<Self>) -> Py<Self> {
        slf
    }

    fn __next__(&self, py: Python<'_>) -> PyResult<Option<Event>> {
        match self.next(py, None) {
            Err(error) if self.source.closed.is_set() && error.is_instance_of::<PyValueError>(py) => Ok(None),
            found => found,
        }
    }
}
