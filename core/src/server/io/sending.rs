//! What goes out: a protocol's effects become bytes, and these go to the sockets at the end of a turn.

use std::{io::IoSlice, rc::Rc};

use rustix::net::{Shutdown, shutdown};
use tokio::net::tcp::OwnedWriteHalf;
use tracing::debug;

use super::{Connection, ConnectionId, Io, JSON_REQUEST};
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

/// With fewer other requests in flight, one slow request would hold up the answers of a client that writes one by one.
const GATHER_FROM: usize = 8;
/// So many answers are worth a send of their own.
const GATHERED_MAX: usize = 64;

impl Connection {
    /// Counts an answer that was just queued, and returns whether it should wait for the next ones. A client that gets its
    /// answers together sends its next writes together, which keeps the batches of all servers large.
    fn gather(&mut self) -> bool {
        let others_min = if self.gathered == 0 { GATHER_FROM } else { 1 };
        let waits = self.under_way >= others_min && self.gathered + 1 < GATHERED_MAX && !self.is_paused;
        self.gathered += usize::from(waits);
        waits
    }
}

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

    /// Has a connection written to with its next urgent bytes, or by [`Self::send_what_waits`].
    fn mark_later(&mut self, id: ConnectionId) {
        if self.get(id).is_some_and(|connection| !std::mem::replace(&mut connection.is_later, true)) {
            self.later.push(id);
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
            if let Some(connection) = self.get(id) {
                connection.is_later = false;
            }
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
        (connection.is_dirty, connection.gathered) = (false, 0);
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
        self.queue_message(to, message, Self::mark_later);
    }

    fn reply(&mut self, token: Token, body: &ResponseBody, value: &[u8]) {
        let id = ConnectionId::from_token(token);
        let refusal = self.refuse_answer(body, value.len());
        let (body, value) = refusal.as_ref().map_or((body, value), |refusal| (refusal, &[]));
        let may_wait = self.gathers_answers && matches!(body, ResponseBody::Written { .. });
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
        let waits = may_wait && connection.gather();
        self.under_way -= under_way;
        self.count_unread(id);
        if waits { self.mark_later(id) } else { self.mark_dirty(id) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::{Version, message::NoMessage, server::Limits};

    const WRITTEN: ResponseBody = ResponseBody::Written { version: Version(1) };

    /// A server's connection to a client with requests in flight.
    struct Scene {
        io: Io,
        id: ConnectionId,
        _client: TcpStream,
    }

    impl Scene {
        async fn new(is_crowded: bool, in_flight: usize) -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let client = TcpStream::connect(listener.local_addr().expect("an address")).await.expect("it listens");
            let (stream, _) = listener.accept().await.expect("a client");
            stream.writable().await.expect("a new socket");
            let mut io = Io::new(Limits::default());
            let id = io.add(stream.into_split().1);
            io.gathers_answers = is_crowded;
            (0..in_flight).for_each(|_| io.begin_request(id));
            Self { io, id, _client: client }
        }

        /// Ends a turn, and returns whether all answers have left.
        fn flush(&mut self) -> bool {
            assert!(self.io.flush().is_empty(), "the socket has room");
            let has_left = self.io.get(self.id).expect("it is open").outbox.len() == 0;
            assert!(has_left || self.io.has_waiting(), "no timer would send the answers");
            has_left
        }

        fn answer(&mut self, body: &ResponseBody) -> bool {
            Effects::<NoMessage>::reply(&mut self.io, self.id.token(0), body, &[]);
            self.flush()
        }
    }

    #[tokio::test]
    async fn only_a_crowded_server_gathers_answers_and_only_for_many_writes_in_flight() {
        for (is_crowded, in_flight, sent_after) in [
            (false, 10, (1..=10).collect()),
            (true, 8, (1..=8).collect()),
            (true, 9, vec![9]),
            (true, 150, vec![64, 128, 150]),
        ] {
            let mut scene = Scene::new(is_crowded, in_flight).await;
            let sends: Vec<usize> = (1..=in_flight).filter(|_| scene.answer(&WRITTEN)).collect();
            assert_eq!(sends, sent_after, "{is_crowded} {in_flight}");
        }
    }

    #[tokio::test]
    async fn gathered_answers_leave_with_any_other_answer_and_with_each_timer() {
        let mut scene = Scene::new(true, 100).await;
        assert!(!scene.answer(&WRITTEN) && scene.answer(&ResponseBody::NotFound));
        for _ in 0..2 {
            assert!(!scene.answer(&WRITTEN));
            scene.io.send_what_waits();
            assert!(scene.flush());
        }
    }

    #[tokio::test]
    async fn a_client_that_is_not_read_from_gets_each_answer_at_once() {
        let mut scene = Scene::new(true, Limits::default().requests_under_way_max).await;
        assert!(scene.io.must_pause(scene.id) && scene.answer(&WRITTEN));
    }
}
