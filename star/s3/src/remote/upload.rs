//! The body of a request. It records its progress, so that a timeout ends a stalled upload but not a slow one.

use std::{
    cell::Cell,
    convert::Infallible,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep, timeout_at};

use super::RateLimit;

/// Hyper asks for the next piece only when its buffer has space.
const PIECE_BYTES: usize = 64 << 10;

/// The time at which the connection last took a piece of a body.
#[derive(Clone)]
pub(super) struct Progress(Rc<Cell<Instant>>);

impl Progress {
    /// Returns `None` if `future` is still pending after `limit` without progress.
    pub(super) async fn timeout<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        loop {
            let last = self.0.get();
            // A limit beyond the clock's range is none.
            let Some(deadline) = last.checked_add(limit) else { return Some(future.await) };
            match timeout_at(deadline, &mut future).await {
                Ok(output) => return Some(output),
                Err(_) if self.0.get() == last => return None,
                Err(_) => {}
            }
        }
    }

    pub(super) fn record(&self) {
        self.0.set(Instant::now());
    }
}

pub(super) struct Upload {
    rest: Bytes,
    limit: Option<RateLimit>,
    /// The wait before the next piece.
    pause: Option<Pin<Box<Sleep>>>,
    pub(super) progress: Progress,
}

impl Upload {
    pub(super) fn new(bytes: Bytes, limit: Option<RateLimit>) -> Self {
        Self { rest: bytes, limit, pause: None, progress: Progress(Rc::new(Cell::new(Instant::now()))) }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.progress.record();
        let length = self.rest.len().min(PIECE_BYTES);
        if let Some(limit) = self.limit.clone() {
            ready!(self.pause.get_or_insert_with(|| Box::pin(sleep(limit.reserve(length)))).as_mut().poll(context));
            self.pause = None;
        }
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_stalled_upload_times_out() {
        for (pause_s, expected) in [(59, Some(10)), (61, None)] {
            let mut upload = Upload::new(vec![0; 10 * PIECE_BYTES].into(), None);
            let progress = upload.progress.clone();
            let send = async {
                let mut pieces = 0;
                while upload.frame().await.is_some() {
                    pieces += 1;
                    sleep(Duration::from_secs(pause_s)).await;
                }
                pieces
            };
            assert_eq!(progress.timeout(Duration::from_secs(60), send).await, expected);
        }
    }
}
