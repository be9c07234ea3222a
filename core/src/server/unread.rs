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

use std::time::Duration;

use rustix::net::sockopt;
use tracing::warn;

use super::io::{ConnectionId, Io};
use crate::{error::ErrorCode, message::ResponseBody, outbox::Outbox};

/// A client that has taken nothing for so many seconds has stopped reading. One on a thin line takes something more often.
const STALLED_S: u32 = 10;

/// Answers up to this length are never refused: a connection has at most one of them more than the limit allows.
const SMALL_ANSWER_BYTES: usize = 16 << 10;

/// The most unanswered requests of all clients together, as a multiple of what one connection may have. Beyond it each
/// connection gets an equal share.
const UNDER_WAY_CONNECTIONS: usize = 64;

impl Io {
    fn is_crowded(&self) -> bool {
        self.unread_bytes > self.limits.unread_bytes_max / 2
    }

    /// How many bytes may wait for one connection before it is not read from.
    #[inline]
    pub(super) fn outbox_bytes_max(&self) -> usize {
        if self.is_crowded() { 0 } else { self.limits.outbox_bytes_max }
    }

    /// How many unanswered requests one connection may have before it is not read from.
    #[inline]
    pub(super) fn under_way_max(&self) -> usize {
        let (one, all) =
            (self.limits.requests_under_way_max, self.limits.requests_under_way_max * UNDER_WAY_CONNECTIONS);
        if self.under_way < all { one } else { (all / self.open.max(1)).clamp(1, one) }
    }

    /// Whether so much waits for a client that its next request has to wait. Cheap while little waits for all together.
    #[inline]
    pub(crate) fn is_full(&mut self, id: ConnectionId) -> bool {
        if self.unread_bytes <= self.limits.outbox_bytes_max.min(self.limits.unread_bytes_max / 2) {
            return false;
        }
        let bytes_max = self.outbox_bytes_max();
        self.get(id).is_some_and(|connection| connection.link.is_none() && connection.outbox.len() > bytes_max)
    }

    /// Keeps count of what waits for a client.
    #[inline]
    pub(super) fn count_unread(&mut self, id: ConnectionId) {
        if let Some(connection) = id.find(&mut self.connections) {
            connection.count_unread(&mut self.unread_bytes);
        }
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
        let (waiting, bytes_max) = (self.unread_bytes, self.limits.unread_bytes_max);
        (bytes > SMALL_ANSWER_BYTES && waiting > 0 && waiting + bytes > bytes_max).then(|| self.too_much_unread())
    }

    #[cold]
    fn too_much_unread(&self) -> ResponseBody {
        let text = format!(
            "the server has {} bytes of responses that clients have not read; the limit is {} ([limits] unread_bytes_max). \
             Retry later",
            self.unread_bytes, self.limits.unread_bytes_max
        );
        ResponseBody::error(ErrorCode::Overloaded, text)
    }

    /// Once a second: gives back what idle connections keep, and closes clients that have stopped reading where others need
    /// the room.
    pub(crate) fn look_after_unread(&mut self) {
        self.update_memory_gauges();
        for connection in self.connections.iter_mut().flatten() {
            connection.outbox.trim();
            connection.tls.iter_mut().for_each(|tls| tls.trim());
            connection.unread_age_s = if connection.has_output() { connection.unread_age_s + 1 } else { 0 };
        }
        let holds_permit = |io: &mut Self, id| io.get(id).is_some_and(|one| one.outbox.has_permit());
        if !self.is_crowded() && !self.connections.iter().flatten().any(|one| one.outbox.has_permit()) {
            return;
        }
        let ids = self.ids().into_iter();
        let with_bytes = ids.filter_map(|id| self.get(id).map(|one| (one.unread_bytes, one.unread_age_s, id)));
        let mut stalled: Vec<_> = with_bytes.filter(|(bytes, age_s, _)| *bytes > 0 && *age_s > STALLED_S).collect();
        stalled.sort_unstable_by_key(|(bytes, ..)| *bytes);
        let mut closed = (0, 0);
        while let Some((bytes, _, id)) = stalled.pop() {
            // Other large responses wait for the permit.
            if !self.is_crowded() && !holds_permit(self, id) {
                continue;
            }
            self.abort(id);
            closed = (closed.0 + 1, closed.1 + bytes);
        }
        if closed.0 > 0 {
            warn!(
                connections = closed.0,
                bytes = closed.1,
                "closed clients that have read nothing for {STALLED_S} s: unread responses exceed half of [limits] \
                 unread_bytes_max, or the memory budget"
            );
        }
    }

    /// Closes a connection and drops what waits for it, here and in the system.
    fn abort(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get(id) {
            connection.outbox = Outbox::default();
            // Without it the system would go on to offer the client what it does not read.
            let _ = connection.socket.as_ref().map(|socket| sockopt::set_socket_linger(socket, Some(Duration::ZERO)));
            self.count_unread(id);
            self.close(id);
        }
    }
}
