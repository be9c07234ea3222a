//! The raw bytes of a request's body.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Either, Full};
use hyper::{
    HeaderMap,
    body::{Body, Incoming},
};
use tokio::time::timeout;

use crate::error::{Code, Result};

/// How long the rest of a refused body is discarded. Many clients read the response only after they have sent all of it.
const DISCARD_FOR: Duration = Duration::from_secs(10);
/// With more unread bytes, a client should stop sending and connect again.
const DISCARD_BYTES_MAX: u64 = 16 << 20;

/// The body of a request: that of an HTTP connection, or some bytes.
pub type RequestBody = Either<Incoming, Full<Bytes>>;

pub(crate) struct Source {
    incoming: RequestBody,
    idle_timeout: Duration,
    /// Whether the client waits for `100 Continue`. hyper sends that at the first read, and never for an empty body.
    awaits_continue: bool,
    has_ended: bool,
    has_failed: bool,
    /// The bytes read so far.
    pub(crate) received_bytes: u64,
}

impl Source {
    pub(crate) fn new(incoming: RequestBody, headers: &HeaderMap, idle_timeout: Duration) -> Self {
        let awaits_continue =
            headers.get("expect").is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
        Self {
            has_ended: incoming.is_end_stream(),
            incoming,
            idle_timeout,
            awaits_continue,
            has_failed: false,
            received_bytes: 0,
        }
    }

    /// Returns the number of unread bytes, if the client has declared a length.
    pub(crate) fn remaining(&self) -> Option<u64> {
        self.incoming.size_hint().exact()
    }

    /// Returns the next bytes, or `None` after the complete body.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        if self.has_ended {
            return Ok(None);
        }
        self.awaits_continue = false;
        self.has_failed = true;
        let frame = timeout(self.idle_timeout, self.incoming.frame()).await;
        let frame = frame.map_err(|_| {
            Code::RequestTimeout.because(format!("no byte of the body arrived for {:?}", self.idle_timeout))
        })?;
        let frame = frame.transpose().map_err(|_| Code::IncompleteBody.because("the body was cut off"))?;
        self.has_ended = frame.is_none() || self.incoming.is_end_stream();
        self.has_failed = false;
        let bytes = frame.map(|frame| frame.into_data().unwrap_or_default());
        Ok(bytes.inspect(|bytes| self.received_bytes += bytes.len() as u64))
    }

    /// Discards what is unread, in the background. Returns whether the connection can take another request.
    pub(crate) fn finish(mut self) -> bool {
        if self.awaits_continue || self.has_failed {
            return false;
        }
        let is_reusable = self.has_ended || self.remaining().is_some_and(|bytes| bytes <= DISCARD_BYTES_MAX);
        if !self.has_ended {
            tokio::task::spawn_local(timeout(DISCARD_FOR, async move { while let Ok(Some(_)) = self.next().await {} }));
        }
        is_reusable
    }
}
