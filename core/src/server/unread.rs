//! What clients ask for and do not read: bounded for all of them together, so that clients that are slow, or have stopped
//! reading, neither take the server's memory nor keep others out.
//!
//! - From half of `[limits] unread_bytes_max` on, a connection is read from only while nothing waits for it. So whoever
//!   reads its answers is served on, and the others cannot ask for more.
//! - An answer that would go over the limit is refused as `OVERLOADED`. A refusal costs the client another attempt, while
//!   a closed connection would cost it everything that is under way there.
//! - Only a client that has taken nothing for [`STALLED_S`] seconds is closed, the one that holds most first, until half of
//!   the limit is free again. Else clients that never read would keep all others out.
//!
//! Links to other servers do not count, and nothing here holds them up.

use super::{Limits, connection::Connection};
use crate::{
    error::ErrorCode,
    memory::{Consumer, Gauge},
    message::ResponseBody,
};

/// A client that has taken nothing for so many seconds has stopped reading. One on a thin line takes something more often.
pub(super) const STALLED_S: u32 = 10;

/// Answers up to this length are never refused: a connection has at most one of them more than the limit allows.
const SMALL_ANSWER_BYTES: usize = 16 << 10;

/// The memory of the responses that clients have not read.
#[derive(Debug)]
pub(super) struct Unread {
    /// The sum of [`Connection::unread_bytes`].
    bytes: usize,
    bytes_max: usize,
    outbox_bytes_max: usize,
    gauge: Gauge,
}

impl Unread {
    pub(super) fn new(limits: &Limits) -> Self {
        let gauge = Gauge::new(Consumer::Responses);
        Self { bytes: 0, bytes_max: limits.unread_bytes_max, outbox_bytes_max: limits.outbox_bytes_max, gauge }
    }

    /// Updates a connection's part.
    #[inline]
    pub(super) fn count(&mut self, connection: &mut Connection) {
        let bytes =
            if connection.link.is_some() { 0 } else { connection.outbox.held_bytes() + connection.unsent_bytes() };
        self.bytes = self.bytes + bytes - std::mem::replace(&mut connection.unread_bytes, bytes);
    }

    /// Subtracts the part of a connection that is gone.
    pub(super) fn remove(&mut self, connection: &Connection) {
        self.bytes -= connection.unread_bytes;
    }

    /// Updates what the status says of the responses.
    pub(super) fn update_gauge(&mut self) {
        self.gauge.set(self.bytes as u64);
    }

    /// Returns whether so little waits that no connection can be over its limit.
    #[inline]
    pub(super) fn is_little(&self) -> bool {
        self.bytes <= self.outbox_bytes_max.min(self.bytes_max / 2)
    }

    #[inline]
    pub(super) fn is_crowded(&self) -> bool {
        self.bytes > self.bytes_max / 2
    }

    /// How many bytes may wait for one connection before it is not read from.
    #[inline]
    pub(super) fn outbox_bytes_max(&self) -> usize {
        if self.is_crowded() { 0 } else { self.outbox_bytes_max }
    }

    /// What a client is told instead of an answer for which there is no room. Outcomes of writes are short, so that they are
    /// always told.
    #[inline]
    pub(super) fn refuse_answer(&self, body: &ResponseBody, value_bytes: usize) -> Option<ResponseBody> {
        let bytes = match body {
            ResponseBody::Keys { keys, .. } => keys.iter().map(|key| key.len()).sum(),
            ResponseBody::Status(text) => text.len(),
            _ => value_bytes,
        };
        let (waiting, bytes_max) = (self.bytes, self.bytes_max);
        (bytes > SMALL_ANSWER_BYTES && waiting > 0 && waiting + bytes > bytes_max).then(|| self.too_much_unread())
    }

    #[cold]
    fn too_much_unread(&self) -> ResponseBody {
        let text = format!(
            "the server has {} bytes of responses that clients have not read; the limit is {} ([limits] unread_bytes_max). \
             Retry later",
            self.bytes, self.bytes_max
        );
        ResponseBody::error(ErrorCode::Overloaded, text)
    }
}
