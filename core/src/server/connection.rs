//! One connection: how it is established, is read, moves to other threads, and ends.

mod accept;
mod authorization;
mod frames;

use std::{
    io::{self, ErrorKind},
    net::{SocketAddr, TcpStream},
    rc::Rc,
    time::Duration,
};

use bytes::BytesMut;

pub(super) use self::accept::{AUTHENTICATE_WITHIN, HANDSHAKES_PER_TURN, accepted, close_a_silent_one};
use super::{
    ConnectionId, Limits, Shared, State,
    inbox::{Inbox, Received},
    log_end,
    offload::{OffloadState, OffloadedConnection, ReadStreak},
    supervisor::assert_invariants,
    turn::end_turn,
};
use crate::{
    error::ErrorCode,
    message::frame::{self, Decoder, NextRead},
    network::Stream,
    protocol::{Input, Protocol},
    security::{Access, Refusal, Session},
    time::Time,
};

/// How many frames are decoded before the first of them is a step, so that the protocol can prefetch for them together.
const INPUTS_AT_A_TIME: usize = 32;

/// How long a closed connection may take to read its last bytes.
const FAREWELL: Duration = Duration::from_millis(500);

/// How a connection continues after a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Read,
    /// The connection ends once what is queued for it was written.
    End,
}

/// The state of an established connection's input.
pub(super) struct Reader<P: Protocol> {
    from: Option<SocketAddr>,
    /// The longest compact frame and the longest JSON text. Another server may send any value that the cluster has accepted.
    frame_limits: [u64; 2],
    decoder: Decoder,
    inbox: Inbox,
    /// Decoded inputs that the protocol has not processed. They stay beyond a turn only while the client must read its responses.
    inputs: Vec<Input<P::Message, P::Control>>,
    streak: ReadStreak,
}

impl<P: Protocol> Reader<P> {
    /// `input` was read before the connection came here.
    fn new(limits: &Limits, from: Option<SocketAddr>, is_peer: bool, input: &[u8]) -> Box<Self> {
        let compact_bytes_max = if is_peer { limits.frame_bytes_max } else { limits.request_bytes_max };
        Box::new(Self {
            from,
            frame_limits: [compact_bytes_max, limits.json_bytes_max],
            decoder: Decoder::new(compact_bytes_max),
            inbox: Inbox::with_frames(input),
            inputs: Vec::new(),
            streak: ReadStreak::default(),
        })
    }

    fn has_input(&self) -> bool {
        self.inbox.has_frames() || !self.inputs.is_empty()
    }

    fn held_bytes(&self) -> usize {
        let value_bytes = |input: &_| if let Input::Request { request, .. } = input { request.value.len() } else { 0 };
        self.inbox.held_bytes() + self.inputs.iter().map(value_bytes).sum::<usize>()
    }
}

/// Hands a connection's socket to the task of the turns.
fn establish<P: Protocol>(
    shared: &Shared<P>,
    id: ConnectionId,
    socket: io::Result<TcpStream>,
    tls: Option<Box<Session>>,
    reader: Box<Reader<P>>,
) {
    let state = &mut *shared.state.borrow_mut();
    if let Err(error) = socket.and_then(|socket| state.io.establish(id, socket, tls)) {
        log_end(shown(reader.from), &error);
        state.io.close(id);
    } else if reader.has_input() {
        state.io.wake(id);
    }
    if state.readers.len() <= id.slot() {
        state.readers.resize_with(id.slot() + 1, || None);
    }
    state.readers[id.slot()] = Some(reader);
    if state.io.has_work() {
        shared.turn_due(state);
    }
}

/// Adds a connection that this server has dialed. The other server may send its messages there too.
pub(super) fn dialed<P: Protocol>(shared: &Shared<P>, stream: Stream) -> ConnectionId {
    let (stream, tls) = stream.into_parts();
    let from = stream.peer_addr().ok();
    let mut access = Access::new(&shared.security, from.map(|from| from.ip()));
    // The dial has checked a server without TLS.
    access.set_stranger(None);
    tls.iter().for_each(|session| access.set_tls(session));
    let id = shared.state.borrow_mut().io.add(access);
    establish(shared, id, stream.into_std(), tls, Reader::new(&shared.limits, from, true, &[]));
    id
}

/// Takes a connection back from a reader thread.
pub(super) fn came_back<P: Protocol>(shared: &Shared<P>, moving: OffloadedConnection) {
    let OffloadedConnection { stream, mut input, output, mut pass } = moving;
    let from = stream.peer_addr().ok();
    // The reader thread may have met an invalid TLS record.
    if let Some(Err(error)) = pass.tls.as_mut().map(|tls| tls.decrypt(&[], &mut input)) {
        return on_read_error(&pass.access, from, &error);
    }
    let mut reader = Reader::new(&shared.limits, from, false, &input);
    reader.streak = pass.streak_on_return();
    let id = shared.state.borrow_mut().io.add(pass.access);
    establish(shared, id, Ok(stream), pass.tls, reader);
    shared.with_io(|io| io.resume(id, &output));
}

fn shown(from: Option<SocketAddr>) -> String {
    from.map_or_else(|| "a client".to_owned(), |from| from.to_string())
}

fn on_read_error(access: &Access, from: Option<SocketAddr>, error: &io::Error) {
    // An invalid TLS record.
    if error.kind() == ErrorKind::InvalidData {
        access.count(Refusal::BadProtocol);
    }
    if error.kind() != ErrorKind::UnexpectedEof {
        log_end(shown(from), error);
    }
}

/// Removes the connections that were closed in this turn. Some first get time to read their last bytes.
pub(super) fn remove_closed<P: Protocol + 'static>(shared: &Rc<Shared<P>>, state: &mut State<P>) {
    while let Some(id) = state.io.next_closed() {
        if let Some(reader) = state.readers.get_mut(id.slot()) {
            *reader = None;
        }
        if state.io.begin_farewell(id) {
            let server = Rc::downgrade(shared);
            shared.supervisor.spawn(async move {
                tokio::time::sleep(FAREWELL).await;
                if let Some(shared) = server.upgrade() {
                    shared.state.borrow_mut().io.remove(id);
                }
            });
        } else {
            state.io.remove(id);
        }
    }
}

/// Closes all connections, and waits up to a second for their end. Only the task of the turns may still run.
pub(super) async fn close_all<P: Protocol + 'static>(shared: &Rc<Shared<P>>) {
    for _ in 0..100 {
        shared.with_io(|io| {
            io.schedule_deferred();
            io.ids().into_iter().for_each(|id| io.close(id));
        });
        end_turn(shared, shared.clock.now());
        // The other reference is that task's.
        if shared.state.borrow().io.open == 0 && Rc::strong_count(shared) <= 2 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Gives a ready connection its part of a turn: at most one read. Returns the time at which it read the clock, if it did.
pub(super) fn serve<P: Protocol>(shared: &Shared<P>, state: &mut State<P>, id: ConnectionId) -> Option<Time> {
    let connection = state.io.get(id)?;
    connection.is_ready = false;
    if connection.is_closing {
        state.io.discard_input(id, &mut state.buffer);
        return None;
    }
    let mut reader = state.readers.get_mut(id.slot())?.take()?;
    let mut handler = Handler { shared, state, reader: &mut reader, id, is_restricted: true, now: Time::ZERO };
    let received = handler.receive();
    let now = shared.clock.now();
    handler.now = now;
    if let Some(received) = received {
        handler.handle(&received);
        state.buffer.recycle(received);
    }
    if state.io.get(id).is_some_and(|connection| !connection.is_closing) {
        state.readers[id.slot()] = Some(reader);
    }
    Some(now)
}

/// Handles one connection's input during a turn.
struct Handler<'a, P: Protocol> {
    shared: &'a Shared<P>,
    state: &'a mut State<P>,
    reader: &'a mut Reader<P>,
    id: ConnectionId,
    /// Whether the frames need a check of their rights.
    is_restricted: bool,
    /// A time after the frames had arrived.
    now: Time,
}

impl<P: Protocol> Handler<'_, P> {
    /// Returns the bytes that have waited, or else reads the socket. `None`: there is nothing to parse here.
    fn receive(&mut self) -> Option<Received> {
        if self.reader.has_input() {
            return Some(self.reader.inbox.take_frames());
        }
        let State { io, buffer, .. } = &mut *self.state;
        if io.requests_allowed(self.id) == 0 {
            io.get(self.id)?.is_paused = true;
            return None;
        }
        let is_memory_short = io.is_memory_short_for(self.id);
        if is_memory_short && io.must_wait_for_memory(self.id, self.reader.inbox.frame_bytes()) {
            return None;
        }
        let connection = io.get(self.id)?;
        let socket = connection.socket.as_ref()?;
        let (fill, received) =
            match self.reader.inbox.read(socket, connection.tls.as_deref_mut(), buffer, is_memory_short) {
                Ok(read) => read,
                Err(error) => {
                    on_read_error(&connection.access, self.reader.from, &error);
                    // A client that has ended its requests still gets this turn's responses.
                    io.close(self.id);
                    return None;
                }
            };
        connection.record_read(fill);
        match received {
            None => self.finish(0),
            Some(received) if self.may_offload(received.bytes()) => {
                self.offload(received.bytes());
                self.state.buffer.recycle(received);
            }
            received => return received,
        }
        None
    }

    /// Handles as many frames as the connection's limits allow, and keeps the rest.
    fn handle(&mut self, received: &Received) {
        let mut rest = received.bytes();
        let mut frames = 0;
        if self.shared.must_wait_for_lease_in(self.state, self.now) {
            self.reader.inbox.keep_frames(received, rest);
        } else if self.take_frames(received, &mut rest, &mut frames) == Next::End {
            return self.state.io.close_after_farewell(self.id);
        }
        self.finish(frames);
    }

    /// Parses `rest`, which is the end of `received`, and counts its `frames`.
    fn take_frames<'b>(&mut self, received: &'b Received, rest: &mut &'b [u8], frames: &mut u64) -> Next {
        self.review_access();
        self.step_inputs();
        'frames: while self.reader.inputs.is_empty() && !rest.is_empty() {
            let allowed = self.state.io.requests_allowed(self.id);
            if allowed == 0 {
                break;
            }
            for _ in 0..allowed.min(INPUTS_AT_A_TIME) {
                let frame = match self.reader.decoder.decode_in_place(rest) {
                    Ok(Some(frame)) => frame,
                    Ok(None) => {
                        self.step_inputs();
                        if !self.reader.inputs.is_empty() {
                            break 'frames;
                        }
                        self.reader.inbox.keep_partial(rest, self.reader.decoder.wanted_bytes(rest));
                        return Next::Read;
                    }
                    Err(error) => {
                        self.step_inputs();
                        return self.on_broken_stream(error, rest);
                    }
                };
                *frames += 1;
                let decoded = self.reader.inputs.len();
                let is_compact = matches!(frame, frame::Frame::Compact { .. });
                let screened = if self.is_restricted { self.screen(&frame) } else { None };
                if screened.unwrap_or_else(|| self.on_frame(frame, received, rest)) == Next::End {
                    self.step_inputs();
                    return Next::End;
                }
                // A frame that was handled at once may have changed what is allowed.
                if self.reader.inputs.len() != decoded + 1 || !is_compact || rest.is_empty() {
                    break;
                }
            }
            self.step_inputs();
        }
        self.reader.inbox.keep_frames(received, rest);
        Next::Read
    }

    /// Steps the protocol through the decoded inputs. Leaves those of a client that has to read its responses first.
    #[inline]
    fn step_inputs(&mut self) {
        if !self.reader.inputs.is_empty() {
            self.step_some_inputs();
        }
    }

    fn step_some_inputs(&mut self) {
        let State { protocol, io, .. } = &mut *self.state;
        let inputs = &mut self.reader.inputs;
        if inputs.len() > 1 {
            protocol.expect(inputs);
        }
        let mut stepped = 0;
        for input in inputs.iter_mut() {
            if io.is_full(self.id) {
                break;
            }
            if let Input::Request { token, request } = input {
                io.record_request(*token, request, self.now);
            }
            protocol.step(self.now, std::mem::replace(input, Input::Tick), io);
            assert_invariants(protocol);
            stepped += 1;
        }
        inputs.drain(..stepped);
    }

    /// Counts the memory of the input that stays, and decides when the connection is served again.
    fn finish(&mut self, frames: u64) {
        let State { io, readers, .. } = &mut *self.state;
        match io.record_input(self.id, frames, self.reader.held_bytes()) {
            Some(largest) if largest == self.id => {
                // A JSON client would take the error for the outcome of a request in flight.
                if io.get(self.id).is_some_and(|connection| connection.speaks_json && connection.under_way > 0) {
                    return io.close(self.id);
                }
                let text =
                    "the server's buffer for incomplete messages is full ([limits] partial_bytes_max); retry later";
                self.refuse(ErrorCode::Overloaded, text);
                return self.state.io.close_after_farewell(self.id);
            }
            // The next connection of this turn needs the memory.
            Some(largest) => readers[largest.slot()] = None,
            None => {}
        }
        if self.reader.has_input() || io.get(self.id).is_some_and(|connection| connection.is_readable) {
            let is_blocked =
                if self.reader.inputs.is_empty() { io.requests_allowed(self.id) == 0 } else { io.is_full(self.id) };
            match io.get(self.id) {
                Some(connection) if is_blocked => connection.is_paused = true,
                _ => io.wake(self.id),
            }
        }
    }

    /// Returns whether the client only reads, and `input` begins with its next read.
    fn may_offload(&mut self, input: &[u8]) -> bool {
        self.shared.reader_handoff.is_some()
            && self.reader.streak.is_long_enough()
            && !self.state.io.offloaded.is_recalled()
            && !self.reader.decoder.is_in_a_frame()
            && matches!(frame::next_read(input), NextRead::Whole(_))
            && self.state.io.is_quiet(self.id)
            && self.with_access(|access| access.read_rights().is_some()) == Some(true)
    }

    /// Hands the connection to the threads that answer reads.
    fn offload(&mut self, input: &[u8]) {
        let offloaded = self.state.io.leave_open();
        if let Some(handoff) = &self.shared.reader_handoff
            && let Some((Some(stream), tls, access)) = self.state.io.release(self.id)
        {
            let pass = OffloadState { streak: self.reader.streak, offloaded, tls, access };
            handoff(OffloadedConnection { stream, input: BytesMut::from(input), output: Vec::new(), pass });
        }
    }

    /// Changes what is known of this connection, while it is there.
    fn with(&mut self, change: impl FnOnce(&mut super::io::Connection)) {
        if let Some(connection) = self.state.io.get(self.id) {
            change(connection);
        }
    }
}
