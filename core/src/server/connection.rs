//! One connection: how it comes, is read, moves to other threads, and ends.

mod accept;
mod authorization;
mod frames;

use std::{future::poll_fn, io, net::SocketAddr, rc::Rc, time::Duration};

use bytes::{BufMut, BytesMut};
use tokio::{
    io::AsyncReadExt,
    net::{TcpStream, tcp::OwnedReadHalf},
    sync::Notify,
    task::yield_now,
};

pub(super) use self::accept::{AUTHENTICATE_WITHIN, HANDSHAKES_PER_TURN};
use super::{
    ConnectionId, ControlConnection, Shared,
    files::{FOR_SERVERS, keep_alive},
    io::SHORT_FRAME_BYTES_MAX,
    log_end,
    offload::{OffloadState, OffloadedConnection, ReadStreak},
    read_size::ReadSize,
    turn::{end_turn, end_turn_at},
};
use crate::{
    error::ErrorCode,
    message::frame::{self, Decoder, NextRead},
    network::{DetachedStream, Stream},
    protocol::{Input, Protocol},
    security::{Access, Purpose, Refusal, Session, session},
    time::Time,
};

/// How many inputs are read from their frames before the first of them is a step: so many can be got ready for together.
const INPUTS_AT_A_TIME: usize = 32;

/// A buffer that has grown beyond this for a message is given back once the message is taken: there may be thousands.
const KEPT_BYTES_MAX: usize = 128 << 10;

/// The end of a frame is followed by the end of its TLS record.
const TLS_READ_BYTES_MIN: usize = 4 << 10;

/// How long a connection that is told why it ends may take to read it.
const FAREWELL: Duration = Duration::from_millis(500);

/// Whether a connection goes on.
enum Next {
    Read,
    /// The connection ends once what is queued for it was written.
    End,
}

/// A connection was accepted. Where as many are open as may be, and all have spoken, there is room for other servers only; the
/// error says why there is none.
pub(super) fn accepted<P: Protocol + 'static>(
    shared: &Rc<Shared<P>>,
    stream: TcpStream,
    from: SocketAddr,
) -> Result<(), String> {
    let max = shared.limits.connections_max;
    let is_full = |over: usize| shared.with_io(|io| io.open_connections() >= max + over && io.staying() >= max + over);
    let has_made_room = || close_a_silent_one(shared) && !is_full(0);
    let is_for_servers = is_full(0) && !has_made_room();
    if is_for_servers && is_full(FOR_SERVERS) {
        // Dropping the stream closes it.
        return Err(format!("all {max} connections are in use ([limits] connections_max)"));
    }
    if let Err(error) = stream.set_nodelay(true).and_then(|()| keep_alive(&stream)) {
        log_end(from, &error);
        return Ok(());
    }
    let (reader, writer) = stream.into_split();
    let id = shared.with_io(|io| io.add(writer, None, Access::new(&shared.security, Some(from.ip()))));
    serve(shared, id, async move |mut connection: Connection<'_, P>| {
        (connection.from, connection.is_for_servers) = (Some(from), is_for_servers);
        if let Some(reader) = connection.enter(reader).await {
            connection.run(reader).await;
        }
    });
    Ok(())
}

/// This server has connected to another one, which may send its messages here too.
pub(super) fn dialed<P: Protocol + 'static>(shared: &Rc<Shared<P>>, stream: Stream) -> ConnectionId {
    let (stream, tls) = stream.into_parts();
    let from = stream.peer_addr().ok();
    let mut access = Access::new(&shared.security, from.map(|from| from.ip()));
    // The dial has checked a server without TLS.
    access.set_stranger(None);
    tls.iter().for_each(|session| access.set_tls(session));
    let (reader, writer) = stream.into_split();
    let id = shared.with_io(|io| io.add(writer, tls, access));
    serve(shared, id, async move |mut connection: Connection<'_, P>| {
        connection.from = from;
        connection.frame_limits[0] = connection.shared.limits.frame_bytes_max;
        connection.run(reader).await;
    });
    id
}

/// A client that only read wants something else, or does not take its answers.
pub(super) fn came_back<P: Protocol + 'static>(shared: &Rc<Shared<P>>, moving: OffloadedConnection) {
    let OffloadedConnection { stream, input, output, pass } = moving;
    let from = stream.peer_addr().ok();
    let stream = match TcpStream::from_std(stream) {
        Ok(stream) => stream,
        Err(error) => return log_end(shown(from), &error),
    };
    let (reader, writer) = stream.into_split();
    let reads = pass.streak_on_return();
    let id = shared.with_io(|io| {
        let id = io.add(writer, pass.tls, pass.access);
        io.resume(id, &output);
        id
    });
    serve(shared, id, async move |mut connection: Connection<'_, P>| {
        (connection.from, connection.buffer, connection.streak) = (from, input, reads);
        // A reader thread may have met an invalid TLS record.
        let check = |tls: &mut Box<Session>| tls.decrypt(&[], &mut connection.buffer);
        if let Some(Err(error)) = connection.shared.with_io(|io| io.get(id)?.tls.as_mut().map(check)) {
            return connection.on_read_error(&error);
        }
        connection.run(reader).await;
    });
}

/// Has a task serve a connection, which is closed when that ends.
fn serve<P: Protocol + 'static>(
    shared: &Rc<Shared<P>>,
    id: ConnectionId,
    work: impl AsyncFnOnce(Connection<'_, P>) + 'static,
) {
    let supervisor = &shared.supervisor;
    let shared = Rc::clone(shared);
    supervisor.spawn(async move {
        let found = shared.with_io(|io| io.get(id).map(|one| (Rc::clone(&one.wake_reader), one.tls.is_some())));
        if let Some((wake, is_tls)) = found {
            let (buffer, inputs, read_size) = (BytesMut::new(), Vec::new(), ReadSize::new());
            let (from, is_for_servers, streak) = (None, false, ReadStreak::default());
            let (shared, is_restricted) = (&shared, true);
            work(Connection {
                shared,
                id,
                from,
                is_for_servers,
                is_tls,
                frame_limits: [shared.limits.request_bytes_max, shared.limits.json_bytes_max],
                is_restricted,
                wake,
                buffer,
                inputs,
                read_size,
                streak,
                now: Time::ZERO,
            })
            .await;
        }
        shared.with_io(|io| io.remove(id));
    });
}

fn shown(from: Option<SocketAddr>) -> String {
    from.map_or_else(|| "a client".to_owned(), |from| from.to_string())
}

/// Makes room by closing a connection that has said nothing whole yet; false if there is none.
pub(super) fn close_a_silent_one<P: Protocol>(shared: &Shared<P>) -> bool {
    shared.with_io(|io| {
        let silent = io.longest_silent();
        if let Some(id) = silent {
            io.close(id);
        }
        silent.is_some()
    })
}

/// Tells all connections to end, and waits until they have (or a second has passed).
pub(super) async fn close_all<P: Protocol + 'static>(shared: &Rc<Shared<P>>) {
    shared.with_io(|io| {
        io.batches_responses = false;
        io.schedule_deferred();
    });
    for _ in 0..100 {
        end_turn(shared);
        let open = shared.with_io(|io| {
            io.ids().into_iter().for_each(|id| io.close(id));
            io.open
        });
        if open == 0 && Rc::strong_count(shared) == 1 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

struct Connection<'a, P: Protocol> {
    shared: &'a Rc<Shared<P>>,
    id: ConnectionId,
    from: Option<SocketAddr>,
    /// Whether a client gets no answer here, because as many connections are open as may be.
    is_for_servers: bool,
    is_tls: bool,
    /// The longest compact frame and the longest JSON text. Another server may send any value that the cluster has accepted.
    frame_limits: [u64; 2],
    /// Whether the frames of this batch need a check of their rights.
    is_restricted: bool,
    wake: Rc<Notify>,
    buffer: BytesMut,
    /// What was read from frames and is no step yet; empty but while frames are taken.
    inputs: Vec<Input<P::Message, P::Control>>,
    read_size: ReadSize,
    streak: ReadStreak,
    /// When the frames that are being handled had all arrived.
    now: Time,
}

impl<P: Protocol + 'static> Connection<'_, P> {
    async fn run(&mut self, mut reader: OwnedReadHalf) {
        let mut decoder = Decoder::new(self.shared.limits.frame_bytes_max);
        let mut may_have_more = true;
        loop {
            if is_closing(self.shared, self.id) {
                return self.close(reader).await;
            }
            if self.must_pause() {
                self.wake.notified().await;
                continue;
            }
            self.now = self.shared.clock.now();
            if self.shared.must_wait_for_lease(self.now) {
                tokio::select! {
                    () = self.shared.lease_wait_ended.notified() => {}
                    () = self.wake.notified() => {}
                }
                continue;
            }
            let is_large = self.buffer.len() > KEPT_BYTES_MAX;
            let next = self.take_frames(&mut decoder);
            if is_large && self.buffer.len() <= KEPT_BYTES_MAX {
                // The start of the next frame would keep the whole allocation.
                self.buffer = BytesMut::from(&self.buffer[..]);
            }
            match next {
                Next::End => return self.end(reader).await,
                Next::Read if self.must_pause() || !self.inputs.is_empty() => continue,
                Next::Read => {}
            }
            // The turn ends, and others get theirs, before more is read. Where nothing more is there to read, waiting for it
            // does the same without a look at all sockets in between.
            if may_have_more {
                yield_now().await;
            }
            // Read no more than there is room for, and no more at once than leaves others their turn.
            let wanted_bytes = decoder.wanted_bytes(&self.buffer);
            if wanted_bytes + self.buffer.len() > SHORT_FRAME_BYTES_MAX
                && self.shared.with_io(|io| io.must_wait_for_memory(self.id))
            {
                self.wake.notified().await;
                continue;
            }
            let mut room = self.read_size.prepare(&mut self.buffer, wanted_bytes);
            let read = if self.is_tls {
                room = room.clamp(TLS_READ_BYTES_MIN, session::READ_BYTES_MAX);
                tokio::select! {
                    biased;
                    read = read_tls(self.shared, self.id, &mut reader, &mut self.buffer, room) => read,
                    () = self.wake.notified() => continue,
                }
            } else {
                let mut space = (&mut self.buffer).limit(room);
                tokio::select! {
                    biased;
                    read = reader.read_buf(&mut space) => read,
                    () = self.wake.notified() => continue,
                }
            };
            match read {
                Ok(0) => return,
                Ok(count) => may_have_more = self.read_size.note(count, room),
                Err(error) => return self.on_read_error(&error),
            }
            if self.may_move(&decoder) {
                return self.move_on(reader);
            }
        }
    }

    fn on_read_error(&self, error: &io::Error) {
        // An invalid TLS record.
        if error.kind() == io::ErrorKind::InvalidData {
            self.with(|connection| connection.access.count(Refusal::BadProtocol));
        }
        log_end(shown(self.from), error);
    }

    /// Finds out what a new connection is for. One to the control plane is handed on, so that neither waits for the other's work; a
    /// server that connects waits until this one knows who it is. `None`: there is nothing to read here.
    async fn enter(&mut self, reader: OwnedReadHalf) -> Option<OwnedReadHalf> {
        let (shared, id, wake) = (self.shared, self.id, Rc::clone(&self.wake));
        let purpose = tokio::select! {
            // On the heap, because the state of a handshake would stay part of every connection's task.
            purpose = Box::pin(self.accept(reader.as_ref())) => purpose?,
            () = closed(shared, id, &wake) => return None,
        };
        if purpose == Purpose::Peer {
            self.frame_limits[0] = shared.limits.frame_bytes_max;
            self.with(|connection| connection.greets = true);
            tokio::select! {
                _ = shared.joined() => {}
                () = closed(shared, id, &wake) => return None,
            }
            self.with(|connection| connection.greets = false);
        }
        if let Some(handoff) = shared.control_door.as_ref().filter(|_| purpose == Purpose::Control) {
            let (stream, access) = self.let_go(reader)?;
            handoff(ControlConnection { stream, input: self.buffer.split(), access });
            return None;
        }
        Some(reader)
    }

    /// The socket, for somebody else; `None` if there is none any more. Nothing may wait for it.
    fn let_go(&self, reader: OwnedReadHalf) -> Option<(DetachedStream, Access)> {
        let (writer, tls, access) = self.shared.with_io(|io| io.take_writer(self.id))?;
        match reader.reunite(writer).map(TcpStream::into_std) {
            Ok(Ok(socket)) => Some((DetachedStream { socket, tls }, access)),
            Ok(Err(error)) => {
                log_end(shown(self.from), &error);
                None
            }
            Err(_) => unreachable!("both are halves of one stream"),
        }
    }

    /// Whether the client only reads, and its next read is here.
    fn may_move(&self, decoder: &Decoder) -> bool {
        self.shared.reader_handoff.is_some()
            && self.streak.is_long_enough()
            && !self.shared.state.borrow().io.offloaded.is_recalled()
            && self.inputs.is_empty()
            && !decoder.is_in_a_frame()
            && matches!(frame::next_read(&self.buffer), NextRead::Whole(_))
            && self.shared.state.borrow_mut().io.is_quiet(self.id)
            && self.with_access(|access| access.read_rights().is_some()) == Some(true)
    }

    /// Hands the connection to the threads that answer reads.
    fn move_on(&mut self, reader: OwnedReadHalf) {
        let offloaded = self.shared.with_io(|io| io.leave_open());
        if let (Some((DetachedStream { socket: stream, tls }, access)), Some(door)) =
            (self.let_go(reader), &self.shared.reader_handoff)
        {
            let pass = OffloadState { streak: self.streak, offloaded, tls, access };
            let input = std::mem::take(&mut self.buffer);
            door(OffloadedConnection { stream, input, output: Vec::new(), pass });
        }
    }

    /// Changes what is known of this connection, while it is there.
    fn with(&self, change: impl FnOnce(&mut super::io::Connection)) {
        if let Some(connection) = self.shared.state.borrow_mut().io.get(self.id) {
            change(connection);
        }
    }

    fn must_pause(&self) -> bool {
        self.shared.state.borrow_mut().io.must_pause(self.id)
    }

    /// Handles the frames that are whole.
    fn take_frames(&mut self, decoder: &mut Decoder) -> Next {
        let mut whole = 0;
        self.review_access(decoder);
        let next = loop {
            match decoder.decode(&mut self.buffer) {
                Ok(Some(frame)) => {
                    whole += 1;
                    let screened = if self.is_restricted { self.screen(&frame, decoder) } else { None };
                    if let Next::End = screened.unwrap_or_else(|| self.on_frame(frame)) {
                        break Next::End;
                    }
                }
                Ok(None) => break Next::Read,
                Err(error) => {
                    self.step_inputs();
                    break self.on_broken_stream(error);
                }
            }
            if self.inputs.len() >= INPUTS_AT_A_TIME {
                self.step_inputs();
            }
            if self.must_pause() {
                break Next::Read;
            }
        };
        self.step_inputs();
        self.note_partial(whole).unwrap_or(next)
    }

    fn step_inputs(&mut self) {
        if !self.inputs.is_empty() {
            self.shared.step_all(self.now, self.id, &mut self.inputs);
        }
    }

    /// Keeps count of what is not whole yet; an answer if that is too much.
    fn note_partial(&self, whole: u64) -> Option<Next> {
        let partial_bytes = self.buffer.len();
        let too_much = self.shared.state.borrow_mut().io.note_partial(self.id, whole, partial_bytes);
        too_much.then(|| {
            let text = "the server's buffer for incomplete messages is full ([limits] partial_bytes_max); retry later";
            self.refuse(ErrorCode::Overloaded, text);
            Next::End
        })
    }

    /// Ends the connection so that the client can still read why: a socket closed with unread bytes is reset at once.
    async fn end(&mut self, reader: OwnedReadHalf) {
        // The limit on incomplete messages no longer counts this connection.
        self.buffer = BytesMut::new();
        yield_now().await;
        let now = self.shared.wait_for_lease().await;
        end_turn_at(self.shared, now);
        // Nobody else need make it end.
        self.shared.with_io(|io| io.close(self.id));
        drain(reader).await;
    }

    /// Ends a connection that was closed here. Where two servers share it, a reset would drop this one's last messages.
    async fn close(&self, reader: OwnedReadHalf) {
        if self.shared.with_io(|io| io.get(self.id).is_some_and(|one| one.link.is_some() && one.peer.is_some())) {
            self.shared.with_io(|io| io.remove(self.id));
            drain(reader).await;
        }
    }
}

/// Waits until a connection is to end.
async fn closed<P: Protocol>(shared: &Shared<P>, id: ConnectionId, wake: &Notify) {
    while !is_closing(shared, id) {
        wake.notified().await;
    }
}

fn is_closing<P: Protocol>(shared: &Shared<P>, id: ConnectionId) -> bool {
    shared.state.borrow_mut().io.get(id).is_none_or(|connection| connection.is_closing)
}

/// Reads up to `limit` bytes of a connection with TLS, and decrypts them into `buffer`.
async fn read_tls<P: Protocol>(
    shared: &Shared<P>,
    id: ConnectionId,
    reader: &mut OwnedReadHalf,
    buffer: &mut BytesMut,
    limit: usize,
) -> io::Result<usize> {
    poll_fn(|context| match shared.state.borrow_mut().io.get(id).and_then(|connection| connection.tls.as_mut()) {
        Some(session) => session.poll_read(context, reader, buffer, limit),
        None => Ok(0).into(),
    })
    .await
}

/// Drops what comes until the other end closes, which it does once it has read everything. One that does not is cut off.
async fn drain(mut reader: OwnedReadHalf) {
    let mut sink = vec![0_u8; 4096];
    let all = async { while matches!(reader.read(&mut sink).await, Ok(count) if count > 0) {} };
    let _ = tokio::time::timeout(FAREWELL, all).await;
}
