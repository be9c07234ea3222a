//! What goes out: a protocol's effects become bytes, and these go to the sockets at the end of a turn.

use std::{io::IoSlice, rc::Rc};

use rustix::net::{Shutdown, shutdown};
use tokio::net::tcp::OwnedWriteHalf;
use tracing::debug;

use super::{ConnectionId, Io, JSON_REQUEST};
use crate::{
    ids::ServerId,
    message::{
        ResponseBody, Wire,
        frame::{self, FrameKind},
        json, to_postcard,
    },
    outbox::Outbox,
    protocol::{Effects, Token},
};

impl Io {
    /// Puts a message into the outboxes of servers; `note` sees to it that it is sent.
    fn queue_message<M: Wire>(&mut self, to: &[ServerId], message: &M, note: impl Fn(&mut Self, ConnectionId)) {
        let tail = message.tail();
        let mut head = std::mem::take(&mut self.scratch);
        head.clear();
        frame::encode_head(FrameKind::Peer, 0, message, tail.len(), &mut head);
        for to in to {
            let Some(id) = self.link(*to) else { continue };
            let Some(connection) = self.get(id).filter(|connection| !connection.is_closing) else { continue };
            connection.outbox.open().extend_from_slice(&head);
            connection.outbox.push(tail);
            note(self, id);
            self.check_link(*to, id);
        }
        self.scratch = head;
    }

    pub(super) fn mark_dirty(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get(id)
            && !connection.is_dirty
        {
            connection.is_dirty = true;
            self.dirty.push(id);
        }
    }

    /// Queues a frame that needs no answer of the protocol.
    pub(crate) fn send_frame(&mut self, id: ConnectionId, kind: FrameKind, frame_id: u64, header: &[u8]) {
        if let Some(connection) = self.get(id) {
            frame::encode_with(kind, frame_id, 0, connection.outbox.open(), |out| out.extend_from_slice(header));
            self.count_unread(id);
            self.mark_dirty(id);
        }
    }

    /// Queues a refusal of something that is not a request with an id.
    pub(crate) fn refuse(&mut self, id: ConnectionId, as_json: bool, body: &ResponseBody) {
        if let Some(connection) = self.get(id) {
            if as_json {
                json::response(body, &[], connection.outbox.open());
            } else {
                frame::encode_with(FrameKind::Response, 0, 0, connection.outbox.open(), |out| to_postcard(body, out));
            }
            self.count_unread(id);
            self.mark_dirty(id);
        }
    }

    /// Writes what waits, as far as the sockets take it. Returns the connections whose socket took no more.
    pub(crate) fn flush(&mut self) -> Vec<(ConnectionId, Rc<OwnedWriteHalf>)> {
        for id in std::mem::take(&mut self.dirty) {
            self.flush_one(id);
            self.count_unread(id);
        }
        std::mem::take(&mut self.blocked)
    }

    /// Whether something waits for [`Io::send_what_waits`].
    pub(crate) fn has_waiting(&self) -> bool {
        !self.later.is_empty()
    }

    /// Has what may wait a little go out with the next flush.
    pub(crate) fn send_what_waits(&mut self) {
        for id in std::mem::take(&mut self.later) {
            self.mark_dirty(id);
        }
    }

    /// Nothing is written to a connection until [`Io::unblock`].
    pub(crate) fn block(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get(id) {
            connection.is_blocked = true;
        }
    }

    /// A blocked connection is written to again.
    pub(crate) fn unblock(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get(id) {
            connection.is_blocked = false;
            self.mark_dirty(id);
        }
    }

    fn flush_one(&mut self, id: ConnectionId) {
        let Some(connection) = self.get(id) else { return };
        connection.is_dirty = false;
        if connection.is_blocked {
            return;
        }
        while connection.outbox.len() > 0 {
            let written = match connection.outbox.only_slice() {
                Some(bytes) => connection.stream.try_write(bytes),
                None => {
                    let mut slices: Vec<IoSlice<'_>> = Vec::new();
                    connection.outbox.slices(&mut slices);
                    connection.stream.try_write_vectored(&slices)
                }
            };
            match written {
                Ok(count) => {
                    connection.unread_age_s = 0;
                    connection.outbox.advance(count);
                }
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                    connection.is_blocked = true;
                    let stream = Rc::clone(&connection.stream);
                    self.blocked.push((id, stream));
                    return;
                }
                Err(error) => {
                    debug!(%error, "a connection broke while it was written to");
                    if connection.link.is_none() {
                        return self.close(id);
                    }
                    // The reading side still takes the other server's last messages, and then finds the end.
                    connection.outbox = Outbox::default();
                    let _ = shutdown(connection.socket(), Shutdown::Both);
                }
            }
        }
        if connection.is_paused {
            connection.wake_reader.notify_one();
        }
    }

    /// Drops a link that takes no more although much is waiting: what is lost is said again on a new one.
    fn check_link(&mut self, to: ServerId, id: ConnectionId) {
        let bytes_max = self.limits.outbox_bytes_max;
        if let Some(connection) = self.get(id)
            && connection.outbox.len() > bytes_max
            && !connection.is_closing
        {
            debug!(server = %to, bytes = connection.outbox.len(), "the link is too slow: starting it anew");
            self.close(id);
        }
    }
}

impl<M: Wire> Effects<M> for Io {
    fn send(&mut self, to: ServerId, message: &M) {
        self.broadcast(&[to], message);
    }

    fn broadcast(&mut self, to: &[ServerId], message: &M) {
        self.queue_message(to, message, Self::mark_dirty);
    }

    fn broadcast_later(&mut self, to: &[ServerId], message: &M) {
        self.queue_message(to, message, |io, id| {
            if !io.later.contains(&id) {
                io.later.push(id);
            }
        });
    }

    fn reply(&mut self, token: Token, body: &ResponseBody, value: &[u8]) {
        let id = ConnectionId::from_token(token);
        let refusal = self.refuse_answer(body, value.len());
        let (body, value) = refusal.as_ref().map_or((body, value), |refusal| (refusal, &[]));
        let Some(connection) = self.get(id) else { return };
        let under_way = connection.under_way.min(1);
        connection.under_way -= under_way;
        let out = connection.outbox.open();
        if token.request == JSON_REQUEST {
            json::response(body, value, out);
        } else {
            frame::encode_with(FrameKind::Response, token.request, value.len(), out, |out| to_postcard(body, out));
            out.extend_from_slice(value);
        }
        self.under_way -= under_way;
        self.count_unread(id);
        self.mark_dirty(id);
    }
}
