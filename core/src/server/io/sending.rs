//! The server's output path: encodes peer messages and client responses, and writes them to the sockets at the end of a turn (one pass of
//! the event loop). It also closes peer links whose outbox overflows.

use std::{
    io::{self, IoSlice, Write},
    net::{Shutdown, TcpStream},
};

use rustix::net::{SendFlags, send};
use tracing::debug;

use super::{Connection, ConnectionId, Io, JSON_REQUEST};
use crate::{
    ids::ServerId,
    memory::{LargeResponse, MemoryUsage},
    message::{
        ResponseBody, Wire,
        frame::{self, FrameKind},
        json,
    },
    outbox::Outbox,
    protocol::{Effects, Token},
    security::Session,
    status::with_field,
};

/// Writes without blocking, and returns how many bytes of `slices` are done.
fn try_write(socket: Option<&TcpStream>, tls: &mut Option<Box<Session>>, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    let mut socket = socket.ok_or(io::ErrorKind::NotConnected)?;
    match (tls, slices) {
        (None, [only]) => Ok(send(socket, only, SendFlags::NOSIGNAL)?),
        (None, _) => socket.write_vectored(slices),
        (Some(session), _) => session.write(slices, |bytes| socket.write(bytes)),
    }
}

impl Io {
    /// Appends a message to the outbox of each server in `to`. `schedule` decides when a connection is flushed.
    fn queue_message<M: Wire>(&mut self, to: &[ServerId], message: &M, schedule: impl Fn(&mut Self, ConnectionId)) {
        let tail = message.tail();
        let mut head = std::mem::take(&mut self.scratch);
        head.clear();
        frame::encode_head(FrameKind::Peer, 0, message, tail.len(), &mut head);
        for to in to {
            let Some(id) = self.link(*to) else { continue };
            let Some(connection) = self.get(id).filter(|connection| !connection.is_closing) else { continue };
            connection.outbox.open().extend_from_slice(&head);
            connection.outbox.push(tail);
            schedule(self, id);
            self.check_link(*to, id);
        }
        self.scratch = head;
    }

    /// Counts a connection's output, and includes it in the next flush.
    #[inline]
    pub(super) fn schedule_flush(&mut self, id: ConnectionId) {
        if let Some(connection) = id.find(&mut self.connections) {
            connection.schedule_flush(&mut self.dirty, &mut self.unread_bytes);
        }
    }

    /// Defers a connection's flush until it has urgent output, or until [`Self::schedule_deferred`].
    fn defer_flush(&mut self, id: ConnectionId) {
        if self.get(id).is_some_and(|connection| !std::mem::replace(&mut connection.is_later, true)) {
            self.later.push(id);
        }
    }

    /// Queues a frame that does not come from the protocol.
    pub(crate) fn send_frame(&mut self, id: ConnectionId, kind: FrameKind, frame_id: u64, header: &[u8]) {
        if let Some(connection) = self.get(id) {
            frame::encode_with(kind, frame_id, 0, connection.outbox.open(), |out| out.extend_from_slice(header));
            self.schedule_flush(id);
        }
    }

    /// Queues an error response that belongs to no request id.
    pub(crate) fn refuse(&mut self, id: ConnectionId, as_json: bool, body: &ResponseBody) {
        self.record_refusal(body);
        self.send_unasked(id, |out| {
            if as_json {
                json::response(body, &[], out);
            } else {
                frame::encode_response(0, body, 0, out);
            }
        });
    }

    /// Queues bytes that respond to no request in flight.
    pub(crate) fn send_unasked(&mut self, id: ConnectionId, write: impl FnOnce(&mut Vec<u8>)) {
        if let Some(connection) = self.get(id) {
            write(connection.outbox.open());
            self.schedule_flush(id);
        }
    }

    /// Writes queued output without blocking.
    pub(crate) fn flush(&mut self) {
        for index in 0..self.dirty.len() {
            let id = self.dirty[index];
            self.flush_one(id);
            self.count_unread(id);
        }
        self.dirty.clear();
    }

    /// Returns whether any output still waits for [`Io::schedule_deferred`].
    #[inline]
    pub(crate) fn has_deferred(&mut self) -> bool {
        self.later.retain(|id| {
            id.find(&mut self.connections).is_some_and(|connection| {
                connection.is_later = connection.has_output();
                connection.is_later
            })
        });
        !self.later.is_empty()
    }

    /// Includes all deferred output in the next flush.
    pub(crate) fn schedule_deferred(&mut self) {
        for id in std::mem::take(&mut self.later) {
            if let Some(connection) = self.get(id) {
                connection.is_later = false;
                if connection.has_output() {
                    self.schedule_flush(id);
                }
            }
        }
    }

    /// Suspends writes to a connection until [`Io::unblock`].
    pub(crate) fn block(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get(id) {
            connection.is_held = true;
        }
    }

    /// Writes what a connection has queued, and then suspends it.
    pub(crate) fn flush_and_block(&mut self, id: ConnectionId) {
        self.flush_one(id);
        self.block(id);
    }

    /// Resumes writes to a connection.
    pub(crate) fn unblock(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get(id) {
            connection.is_held = false;
            self.schedule_flush(id);
        }
    }

    fn flush_one(&mut self, id: ConnectionId) {
        let Some(connection) = self.get(id) else { return };
        connection.is_dirty = false;
        if connection.is_blocked || connection.is_held {
            return;
        }
        while connection.has_output() {
            let Connection { outbox, socket, tls, .. } = connection;
            let written = match outbox.only_slice() {
                Some(bytes) => try_write(socket.as_ref(), tls, &[IoSlice::new(bytes)]),
                None => {
                    let mut slices: Vec<IoSlice<'_>> = Vec::new();
                    outbox.slices(&mut slices);
                    try_write(socket.as_ref(), tls, &slices)
                }
            };
            match written {
                Ok(count) => {
                    connection.unread_age_s = 0;
                    connection.outbox.advance(count);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    connection.is_blocked = true;
                    return;
                }
                Err(error) => {
                    debug!(%error, "cannot write to a connection");
                    if connection.link.is_none() {
                        return self.close(id);
                    }
                    // The reading side still receives the peer's last messages, and then sees the end of the stream.
                    connection.outbox = Outbox::default();
                    connection.shut_down(Shutdown::Both);
                    break;
                }
            }
        }
        if std::mem::take(&mut connection.is_paused) {
            self.wake(id);
        }
    }

    /// Adds what the protocol does not know to a status, and removes what the client may not see. `None` if nothing changes.
    #[cold]
    fn adjust_response(&mut self, token: Token, body: &ResponseBody) -> Option<ResponseBody> {
        let id = ConnectionId::from_token(token);
        let is_visitor = self.get(id)?.visitor.is_some();
        let extended = if let ResponseBody::Status(text) = body { self.extend_status(text, is_visitor) } else { None };
        self.get(id)?.access.adjust_response(token.request, extended.as_ref().unwrap_or(body)).or(extended)
    }

    /// The names are those of the fields of [`crate::status::ServerStatus`].
    fn extend_status(&self, text: &str, is_visitor: bool) -> Option<ResponseBody> {
        let mut text = with_field(text, "memory", &MemoryUsage::measure())?;
        if let Some(registry) = &self.gateways {
            text = with_field(&text, "gateways", &registry.entries())?;
        }
        if let Some(placement) = &self.placement {
            text = with_field(&text, "placement", &*placement.borrow())?;
        }
        if is_visitor {
            text = with_field(&text, "reached_connections_max", &self.limits.connections_max)?;
        }
        Some(ResponseBody::Status(text))
    }

    /// Closes a link whose outbox exceeds its limit. Lost messages are retransmitted on the next connection.
    fn check_link(&mut self, to: ServerId, id: ConnectionId) {
        let bytes_max = self.limits.outbox_bytes_max;
        if let Some(connection) = self.get(id)
            && connection.outbox.len() > bytes_max
            && !connection.is_closing
        {
            debug!(server = %to, bytes = connection.outbox.len(), "the link's outbox is full; reconnecting");
            self.close(id);
        }
    }
}

impl<M: Wire> Effects<M> for Io {
    fn send(&mut self, to: ServerId, message: &M) {
        self.broadcast(&[to], message);
    }

    fn broadcast(&mut self, to: &[ServerId], message: &M) {
        self.queue_message(to, message, Self::schedule_flush);
    }

    fn broadcast_later(&mut self, to: &[ServerId], message: &M) {
        self.queue_message(to, message, Self::defer_flush);
    }

    fn send_out_of_band(&mut self, to: ServerId, message: &M) {
        let Some(id) = self.out_of_band_connection(to) else { return };
        let Some(connection) = self.get(id).filter(|connection| !connection.is_closing) else { return };
        frame::encode_head(FrameKind::Peer, 0, message, message.tail().len(), connection.outbox.open());
        connection.outbox.push(message.tail());
        self.schedule_flush(id);
        self.check_link(to, id);
    }

    fn reply(&mut self, token: Token, body: &ResponseBody, value: &[u8]) {
        if matches!(body, ResponseBody::Status(_) | ResponseBody::Notices { .. } | ResponseBody::Conflict { .. })
            && let Some(adjusted) = self.adjust_response(token, body)
        {
            return self.respond(token, &adjusted, &[]);
        }
        self.respond(token, body, value);
    }

    fn reply_owned(&mut self, token: Token, body: &ResponseBody, values: Vec<Vec<u8>>, permit: Option<LargeResponse>) {
        self.respond_owned(token, body, values, permit);
    }

    fn permit_large_response(&mut self) -> Option<LargeResponse> {
        LargeResponse::try_acquire()
    }
}

impl Io {
    /// Queues the response to a request.
    #[inline]
    pub(in crate::server) fn respond(&mut self, token: Token, body: &ResponseBody, value: &[u8]) {
        let id = ConnectionId::from_token(token);
        if let Some(refusal) = self.refuse_answer(body, value.len()) {
            return self.respond(token, &refusal, &[]);
        }
        let Some(connection) = id.find(&mut self.connections) else { return };
        self.recorder.record_response(&mut connection.starts, token.request, body, value.len());
        connection.access.end_request(token.request);
        let under_way = connection.under_way.min(1);
        connection.under_way -= under_way;
        let out = connection.outbox.open();
        if connection.ordered.next_id().is_some() {
            connection.ordered.add(token.request, body, out);
        } else if token.request == JSON_REQUEST {
            json::response(body, value, out);
        } else {
            frame::encode_response(token.request, body, value.len(), out);
            let Connection { outbox, socket, tls, is_blocked, is_held, unread_age_s, .. } = connection;
            outbox.write_through(value, |slices| {
                if *is_blocked || *is_held {
                    Ok(0)
                } else {
                    try_write(socket.as_ref(), tls, slices).inspect(|_| *unread_age_s = 0)
                }
            });
        }
        self.under_way -= under_way;
        connection.schedule_flush(&mut self.dirty, &mut self.unread_bytes);
    }
}
