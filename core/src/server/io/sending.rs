//! The server's output path: encodes peer messages and client responses, and writes them to the sockets at the end of a turn (one pass of
//! the event loop). It also batches responses under load, and closes peer links whose outbox overflows.

use std::{io::IoSlice, rc::Rc};

use rustix::net::{Shutdown, shutdown};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::watch;
use tracing::debug;

use super::{Connection, ConnectionId, Io, JSON_REQUEST};
use crate::{
    ids::ServerId,
    memory::{LargeResponse, MemoryUsage},
    message::{
        ResponseBody, Wire,
        frame::{self, FrameKind},
        json, to_postcard,
    },
    outbox::Outbox,
    protocol::{Effects, Token},
    security::Session,
    status::with_field,
    storage::PlacementStatus,
};

/// Responses are batched only with this many other requests in flight. With fewer, one slow request would delay the responses of a client
/// that writes one at a time.
const BATCH_FROM: usize = 8;
/// A batch of this many responses is sent at once.
const BATCH_MAX: usize = 64;

/// Writes without blocking, and returns how many bytes of `slices` are done.
fn try_write(
    stream: &OwnedWriteHalf,
    tls: &mut Option<Box<Session>>,
    slices: &[IoSlice<'_>],
) -> std::io::Result<usize> {
    match tls {
        None => stream.try_write_vectored(slices),
        Some(session) => session.write(slices, |bytes| stream.try_write(bytes)),
    }
}

impl Connection {
    /// Counts a queued response, and returns whether it should wait for the next ones. A client that receives its responses in a batch
    /// sends its next writes in a batch, which keeps the batches of all servers large.
    fn batch_response(&mut self) -> bool {
        let others_min = if self.batched == 0 { BATCH_FROM } else { 1 };
        let waits = self.under_way >= others_min && self.batched + 1 < BATCH_MAX && !self.is_paused;
        self.batched += usize::from(waits);
        waits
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

    pub(super) fn mark_dirty(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get(id)
            && !connection.is_dirty
        {
            connection.is_dirty = true;
            self.dirty.push(id);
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
            self.count_unread(id);
            self.mark_dirty(id);
        }
    }

    /// Queues an error response that belongs to no request id.
    pub(crate) fn refuse(&mut self, id: ConnectionId, as_json: bool, body: &ResponseBody) {
        self.record_refusal(body);
        self.send_unasked(id, |out| {
            if as_json {
                json::response(body, &[], out);
            } else {
                frame::encode_with(FrameKind::Response, 0, 0, out, |out| to_postcard(body, out));
            }
        });
    }

    /// Queues bytes that respond to no request in flight.
    pub(crate) fn send_unasked(&mut self, id: ConnectionId, write: impl FnOnce(&mut Vec<u8>)) {
        if let Some(connection) = self.get(id) {
            write(connection.outbox.open());
            self.count_unread(id);
            self.mark_dirty(id);
        }
    }

    /// Writes queued output without blocking. Returns the connections whose socket buffer is full.
    pub(crate) fn flush(&mut self) -> Vec<(ConnectionId, Rc<OwnedWriteHalf>)> {
        let mut dirty = std::mem::take(&mut self.dirty);
        for id in dirty.drain(..) {
            self.flush_one(id);
            self.count_unread(id);
        }
        // Keeps the list's memory, which would otherwise be allocated in every turn.
        dirty.append(&mut self.dirty);
        self.dirty = dirty;
        self.record_turn();
        std::mem::take(&mut self.blocked)
    }

    /// Whether any output waits for [`Io::schedule_deferred`].
    pub(crate) fn has_deferred(&self) -> bool {
        !self.later.is_empty()
    }

    /// Includes all deferred output in the next flush.
    pub(crate) fn schedule_deferred(&mut self) {
        for id in std::mem::take(&mut self.later) {
            if let Some(connection) = self.get(id) {
                connection.is_later = false;
            }
            self.mark_dirty(id);
        }
    }

    /// Suspends writes to a connection until [`Io::unblock`].
    pub(crate) fn block(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get(id) {
            connection.is_blocked = true;
        }
    }

    /// Resumes writes to a blocked connection.
    pub(crate) fn unblock(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get(id) {
            connection.is_blocked = false;
            self.mark_dirty(id);
        }
    }

    pub(super) fn flush_one(&mut self, id: ConnectionId) {
        let Some(connection) = self.get(id) else { return };
        connection.is_dirty = false;
        connection.batched = 0;
        if connection.is_blocked {
            return;
        }
        while connection.has_output() {
            let Connection { outbox, stream, tls, .. } = connection;
            let written = match outbox.only_slice() {
                Some(bytes) if tls.is_none() => stream.try_write(bytes),
                Some(bytes) => try_write(stream, tls, &[IoSlice::new(bytes)]),
                None => {
                    let mut slices: Vec<IoSlice<'_>> = Vec::new();
                    outbox.slices(&mut slices);
                    try_write(stream, tls, &slices)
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
                    debug!(%error, "cannot write to a connection");
                    if connection.link.is_none() {
                        return self.close(id);
                    }
                    // The reading side still receives the peer's last messages, and then sees the end of the stream.
                    connection.outbox = Outbox::default();
                    let _ = shutdown(connection.socket(), Shutdown::Both);
                    break;
                }
            }
        }
        if connection.is_paused {
            connection.wake_reader.notify_one();
        }
    }

    /// Adds what the protocol does not know to a status, and removes what the client may not see. `None` if nothing changes.
    #[cold]
    fn adjust_response(&mut self, token: Token, body: &ResponseBody) -> Option<ResponseBody> {
        let extended = if let ResponseBody::Status(text) = body { self.extend_status(text) } else { None };
        let connection = self.get(ConnectionId::from_token(token))?;
        connection.access.adjust_response(token.request, extended.as_ref().unwrap_or(body)).or(extended)
    }

    fn extend_status(&self, text: &str) -> Option<ResponseBody> {
        let mut text = MemoryUsage::measure().add_to_status(text)?;
        if let Some(registry) = &self.gateways {
            text = with_field(&text, crate::gateways::STATUS_FIELD, &registry.entries())?;
        }
        let placement = self.placement.as_ref().map(watch::Receiver::borrow);
        let with_placement = placement.and_then(|placement| with_field(&text, PlacementStatus::FIELD, &*placement));
        Some(ResponseBody::Status(with_placement.unwrap_or(text)))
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
        self.queue_message(to, message, Self::mark_dirty);
    }

    fn broadcast_later(&mut self, to: &[ServerId], message: &M) {
        self.queue_message(to, message, Self::defer_flush);
    }

    fn send_out_of_band(&mut self, to: ServerId, message: &M) {
        let Some(id) = self.out_of_band_connection(to) else { return };
        let Some(connection) = self.get(id).filter(|connection| !connection.is_closing) else { return };
        frame::encode_head(FrameKind::Peer, 0, message, message.tail().len(), connection.outbox.open());
        connection.outbox.push(message.tail());
        self.mark_dirty(id);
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
        let refusal = self.refuse_answer(body, value.len());
        let (body, value) = refusal.as_ref().map_or((body, value), |refusal| (refusal, &[]));
        self.record_response(token, body, value.len());
        let may_wait = self.batches_responses && matches!(body, ResponseBody::Written { .. });
        let Some(connection) = self.get(id) else { return };
        connection.access.end_request(token.request);
        let under_way = connection.under_way.min(1);
        connection.under_way -= under_way;
        let out = connection.outbox.open();
        if token.request == JSON_REQUEST {
            json::response(body, value, out);
        } else {
            frame::encode_with(FrameKind::Response, token.request, value.len(), out, |out| to_postcard(body, out));
            let Connection { outbox, stream, tls, is_blocked, unread_age_s, .. } = connection;
            outbox.write_through(value, |slices| {
                if *is_blocked { Ok(0) } else { try_write(stream, tls, slices).inspect(|_| *unread_age_s = 0) }
            });
        }
        let waits = may_wait && connection.batch_response();
        self.under_way -= under_way;
        self.count_unread(id);
        if waits { self.defer_flush(id) } else { self.mark_dirty(id) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::{Version, message::NoMessage, server::Limits};

    const WRITTEN: ResponseBody = ResponseBody::Written { version: Version(1) };

    /// A server's connection to a client with requests in flight.
    struct Fixture {
        io: Io,
        id: ConnectionId,
        _client: TcpStream,
    }

    impl Fixture {
        async fn new(is_starved: bool, in_flight: usize) -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let client = TcpStream::connect(listener.local_addr().expect("an address")).await.expect("a connection");
            let (stream, _) = listener.accept().await.expect("a client");
            stream.writable().await.expect("a new socket");
            let mut io = Io::new(Limits::default());
            let id = io.add(stream.into_split().1, None, crate::security::Access::default());
            io.batches_responses = is_starved;
            (0..in_flight).for_each(|_| io.begin_request(id));
            Self { io, id, _client: client }
        }

        /// Ends a turn, and returns whether all responses were sent.
        fn flush(&mut self) -> bool {
            assert!(self.io.flush().is_empty(), "the socket buffer is not full");
            let is_sent = self.io.get(self.id).expect("an open connection").outbox.len() == 0;
            assert!(is_sent || self.io.has_deferred(), "no timer would send the answers");
            is_sent
        }

        fn answer(&mut self, body: &ResponseBody) -> bool {
            Effects::<NoMessage>::reply(&mut self.io, self.id.token(0), body, &[]);
            self.flush()
        }
    }

    #[tokio::test]
    async fn only_a_starved_server_batches_responses_and_only_with_many_writes_in_flight() {
        for (is_starved, in_flight, sent_after) in [
            (false, 10, (1..=10).collect()),
            (true, 8, (1..=8).collect()),
            (true, 9, vec![9]),
            (true, 150, vec![64, 128, 150]),
        ] {
            let mut fixture = Fixture::new(is_starved, in_flight).await;
            let sends: Vec<usize> = (1..=in_flight).filter(|_| fixture.answer(&WRITTEN)).collect();
            assert_eq!(sends, sent_after, "{is_starved} {in_flight}");
        }
    }

    #[tokio::test]
    async fn batched_responses_are_sent_with_any_other_response_and_by_the_timer() {
        let mut fixture = Fixture::new(true, 100).await;
        assert!(!fixture.answer(&WRITTEN) && fixture.answer(&ResponseBody::NotFound));
        for _ in 0..2 {
            assert!(!fixture.answer(&WRITTEN));
            fixture.io.schedule_deferred();
            assert!(fixture.flush());
        }
    }

    #[tokio::test]
    async fn a_client_that_is_not_read_from_gets_each_answer_at_once() {
        let mut fixture = Fixture::new(true, Limits::default().requests_under_way_max).await;
        assert!(fixture.io.must_pause(fixture.id) && fixture.answer(&WRITTEN));
    }
}
