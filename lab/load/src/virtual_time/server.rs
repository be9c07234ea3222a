//! One machine: a thin server loop around a protocol, and the clock that its turns advance.
//!
//! Unlike the product's loop, it has no limits, access checks, metrics or reader threads.

use std::{
    io,
    net::{Ipv4Addr, TcpListener},
    os::fd::OwnedFd,
    time::Duration,
};

use bytes::Bytes;
use rustix::{
    buffer::spare_capacity,
    event::{Timespec, epoll},
};
use star_core::{
    Clock, Time,
    ids::ServerId,
    message::{
        Request, ResponseBody, Wire,
        frame::{self, Frame, FrameKind},
    },
    protocol::{Effects, Input, Load, Protocol, TICK_MS, Token},
};

use super::{cpu_time, socket::Socket, wire::End};

/// The time to wake an idle server.
const WAKE_UP: Duration = Duration::from_micros(5);
/// How long a message of [`Effects::broadcast_later`] waits for another to the same server.
const DEFERRAL: Duration = Duration::from_millis(1);
/// The number of inputs for which the protocol prefetches together.
const INPUTS_MAX: usize = 32;
/// The most sockets that one turn reads.
const EVENTS_MAX: usize = 1024;

type Inputs<P> = Vec<Input<<P as Protocol>::Message, <P as Protocol>::Control>>;

/// Runs the protocol's part of a turn, on the sockets that are ready.
type Step = dyn FnMut(Time, &[epoll::Event], &mut Sockets) -> io::Result<()>;

pub(super) struct Server {
    step: Box<Step>,
    sockets: Sockets,
    listener: TcpListener,
    epoll: OwnedFd,
    events: Vec<epoll::Event>,
    /// The end of the last turn.
    idle_from: Time,
    /// Since when there is something to read or write.
    work_since: Option<Time>,
    /// When the deferred messages are sent.
    deferred_until: Option<Time>,
    /// The length of its turns so far.
    pub(super) busy: Duration,
}

impl Server {
    /// Creates one of `servers` servers. Its first turn is at `now`, and steps through `inputs`.
    pub(super) fn new<P: Protocol + 'static>(
        mut protocol: P,
        mut inputs: Inputs<P>,
        load: Load,
        servers: u16,
        now: Time,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let peers = usize::from(servers);
        let all = (0..peers).map(|peer| Socket::open(&listener, &epoll, peer).map(Some)).collect::<io::Result<_>>()?;
        let sockets = Sockets { all, peers, head: Vec::new(), due: Vec::new(), next_tick: now };
        let step = Box::new(move |now: Time, ready: &[epoll::Event], sockets: &mut Sockets| {
            if now >= sockets.next_tick {
                sockets.next_tick = now + Duration::from_millis(TICK_MS);
                protocol.observe_load(&load);
                inputs.push(Input::Tick);
                inputs.drain(..).for_each(|input| protocol.step(now, input, sockets));
            }
            for event in ready {
                serve(&mut protocol, now, event.data.u64() as usize, sockets, &mut inputs)?;
            }
            protocol.end_turn(now, sockets);
            protocol.violated_invariant().map_or(Ok(()), |violation| Err(io::Error::other(violation.to_string())))
        });
        let events = Vec::with_capacity(EVENTS_MAX);
        let busy = Duration::ZERO;
        Ok(Self {
            step,
            sockets,
            listener,
            epoll,
            events,
            idle_from: now,
            work_since: None,
            deferred_until: None,
            busy,
        })
    }

    pub(super) fn next_turn(&self) -> Time {
        let due = [self.work_since, self.deferred_until].into_iter().flatten().fold(self.sockets.next_tick, Time::min);
        if due <= self.idle_from { self.idle_from } else { due + WAKE_UP }
    }

    /// Takes bytes that arrive at `now`. A client's first bytes open its connection.
    pub(super) fn receive(&mut self, now: Time, from: End, bytes: Bytes) -> io::Result<()> {
        let index = match from {
            End::Server(server) => server,
            End::Client(client) => self.sockets.peers + client,
        };
        let all = &mut self.sockets.all;
        all.resize_with(all.len().max(index + 1), || None);
        if all[index].is_none() {
            all[index] = Some(Socket::open(&self.listener, &self.epoll, index)?);
        }
        self.sockets.get(index).arrive(bytes);
        self.work_since.get_or_insert(now);
        Ok(())
    }

    pub(super) fn disconnect_clients(&mut self) {
        self.sockets.all.truncate(self.sockets.peers);
    }

    /// Runs a turn that begins at `now`. Returns what it has written, with the time and the receiver.
    pub(super) fn turn(&mut self, now: Time) -> io::Result<Vec<(Time, End, Bytes)>> {
        self.sockets.all.iter_mut().flatten().try_for_each(Socket::deliver)?;
        if self.deferred_until.take_if(|until| *until <= now).is_some() {
            self.sockets.due.extend(0..self.sockets.peers);
        }
        let mut writes = Vec::with_capacity(self.sockets.all.len());
        self.events.clear();

        let cpu_start = cpu_time();
        let start = Clock.now();
        epoll::wait(&self.epoll, spare_capacity(&mut self.events), Some(&Timespec::default()))?;
        (self.step)(now, &self.events, &mut self.sockets)?;
        self.sockets.flush(|index, count| writes.push((Clock.now().since(start), index, count)))?;
        let elapsed = Clock.now().since(start);
        // The CPU time includes the cost of measuring it, and the elapsed time includes the turns of other processes.
        let spent = cpu_time().saturating_sub(cpu_start).min(elapsed);

        self.busy += spent;
        self.idle_from = now + spent;
        let has_work = !self.sockets.due.is_empty() || self.sockets.all.iter().flatten().any(Socket::has_input);
        self.work_since = has_work.then_some(self.idle_from);
        let has_deferred = self.sockets.all.iter().flatten().any(Socket::has_output);
        self.deferred_until = has_deferred.then(|| self.deferred_until.unwrap_or(self.idle_from + DEFERRAL));
        let collect = |(offset, index, count): (Duration, usize, usize)| {
            let to = index.checked_sub(self.sockets.peers).map_or(End::Server(index), End::Client);
            let sent_at = now + spent.mul_f64(offset.div_duration_f64(elapsed).min(1.0));
            Ok((sent_at, to, self.sockets.get(index).collect(count)?))
        };
        writes.into_iter().map(collect).collect()
    }
}

/// Reads a socket, and steps the protocol through its frames.
fn serve<P: Protocol>(
    protocol: &mut P,
    now: Time,
    index: usize,
    sockets: &mut Sockets,
    inputs: &mut Inputs<P>,
) -> io::Result<()> {
    sockets.get(index).read()?;
    loop {
        while inputs.len() < INPUTS_MAX
            && let Some(frame) = sockets.get(index).next_frame()?
        {
            inputs.push(decode::<P>(index, frame).map_err(io::Error::other)?);
        }
        match inputs.len() {
            0 => return Ok(()),
            1 => {}
            _ => protocol.expect(inputs),
        }
        inputs.drain(..).for_each(|input| protocol.step(now, input, sockets));
    }
}

fn decode<P: Protocol>(index: usize, frame: Frame) -> Result<Input<P::Message, P::Control>, String> {
    match frame {
        Frame::Compact { kind: FrameKind::Peer, header, tail, .. } => {
            Ok(Input::Message { from: ServerId(index as u16), message: P::Message::decode(&header, tail)? })
        }
        Frame::Compact { kind: FrameKind::Request, id, header, tail } => {
            let token = Token { connection: index as u64, request: id };
            Ok(Input::Request { token, request: Request::decode(&header, tail)? })
        }
        other => Err(format!("a server received an unexpected frame: {other:?}")),
    }
}

/// A server's connections: one for each server id, and then one for each client that has sent something.
struct Sockets {
    all: Vec<Option<Socket>>,
    peers: usize,
    /// The buffer in which a message's head is encoded once for all receivers.
    head: Vec<u8>,
    /// The connections that the next flush writes to. They may repeat.
    due: Vec<usize>,
    next_tick: Time,
}

impl Sockets {
    fn get(&mut self, index: usize) -> &mut Socket {
        self.all[index].as_mut().expect("a connection stays open while it has requests")
    }

    /// Writes once to each connection that is due. One that has more output stays due.
    fn flush(&mut self, mut on_written: impl FnMut(usize, usize)) -> io::Result<()> {
        let mut unfinished = Vec::new();
        for position in 0..self.due.len() {
            let index = self.due[position];
            let socket = self.get(index);
            if socket.has_output() && !unfinished.contains(&index) {
                on_written(index, socket.write()?);
                unfinished.extend(socket.has_output().then_some(index));
            }
        }
        self.due.clear();
        self.due.append(&mut unfinished);
        Ok(())
    }
}

impl<M: Wire> Effects<M> for Sockets {
    fn send(&mut self, to: ServerId, message: &M) {
        self.broadcast(&[to], message);
    }

    fn broadcast(&mut self, to: &[ServerId], message: &M) {
        self.broadcast_later(to, message);
        self.due.extend(to.iter().map(|to| usize::from(to.0)));
    }

    fn broadcast_later(&mut self, to: &[ServerId], message: &M) {
        let mut head = std::mem::take(&mut self.head);
        head.clear();
        frame::encode_head(FrameKind::Peer, 0, message, message.tail().len(), &mut head);
        for to in to {
            let socket = self.get(usize::from(to.0));
            socket.output.extend_from_slice(&head);
            socket.push_tail(message.tail());
        }
        self.head = head;
    }

    fn reply(&mut self, token: Token, body: &ResponseBody, value: &[u8]) {
        let index = token.connection as usize;
        let output = &mut self.get(index).output;
        let is_first = output.is_empty();
        frame::encode_response(token.request, body, value.len(), output);
        output.extend_from_slice(value);
        self.due.extend(is_first.then_some(index));
    }
}
