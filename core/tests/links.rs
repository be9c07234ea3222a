//! Tests of the TCP links between servers, with real and fake peers: both directions come to share one connection, and no message is lost
//! or reordered when they switch, reconnect or stop.

use std::{
    collections::BTreeMap,
    io::{ErrorKind, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    ops::Range,
    sync::mpsc::{Receiver, Sender, channel},
    thread::JoinHandle,
    time::Duration,
};

use bytes::Bytes;
use star_core::{
    Clock, ErrorCode, Time,
    ids::{Incarnation, ServerId},
    message::{
        Request, RequestBody, ResponseBody, Wire,
        frame::{self, FrameKind},
        from_postcard, to_postcard,
    },
    protocol::{Effects, Input, Protocol},
    server::{Handle, Hello, Limits, Peer, Server, bind},
};
use star_test_support::{time_limit, wait_until};
use tokio::{runtime, sync::watch, task::LocalSet};

const LOW: ServerId = ServerId(0);
const HIGH: ServerId = ServerId(1);
const MIB: usize = 1 << 20;
/// Messages from this number on are sent out of band.
const OUT_OF_BAND: u64 = 1 << 32;
/// The number of a message that may wait for another.
const DEFERRED: u64 = 1 << 31;
/// The id of the hello that accepts a link.
const ACCEPTED: u64 = u64::MAX - 1;

#[derive(Clone, Debug)]
struct Numbered(u64, Bytes);

impl Wire for Numbered {
    fn encode_header(&self, out: &mut Vec<u8>) {
        to_postcard(&self.0, out);
    }

    fn tail(&self) -> &Bytes {
        &self.1
    }

    fn decode(header: &[u8], tail: Bytes) -> Result<Self, String> {
        Ok(Self(from_postcard(header)?, tail))
    }
}

#[derive(Debug, PartialEq)]
enum Event {
    Up,
    Down,
    Message(u64),
}

/// A protocol that sends its control inputs to the peer and reports link events. Its response to a client overfills the socket.
struct Relay {
    other: ServerId,
    events: Sender<Event>,
}

impl Protocol for Relay {
    type Message = Numbered;
    type Control = Numbered;

    fn step<E: Effects<Numbered>>(&mut self, _: Time, input: Input<Numbered, Numbered>, effects: &mut E) {
        let event = match input {
            Input::Control(message) if message.0 >= OUT_OF_BAND => {
                return effects.send_out_of_band(self.other, &message);
            }
            Input::Control(message) if message.0 == DEFERRED => {
                return effects.broadcast_later(&[self.other], &message);
            }
            Input::Control(message) => return effects.send(self.other, &message),
            Input::Request { token, .. } => return effects.reply(token, &ResponseBody::Done, &vec![0; 64 * MIB]),
            Input::Tick => return,
            Input::Message { message, .. } => Event::Message(message.0),
            Input::LinkUp(_) => Event::Up,
            Input::LinkDown(_) => Event::Down,
        };
        self.events.send(event).unwrap();
    }

    fn end_turn<E: Effects<Numbered>>(&mut self, _: Time, _: &mut E) {}
}

fn hello(server: ServerId) -> Hello {
    Hello { cluster: "links".to_owned(), to: ServerId(1 - server.0), server, incarnation: Incarnation(1) }
}

struct Running {
    id: ServerId,
    port: u16,
    handle: Handle<Relay>,
    events: Receiver<Event>,
    unreachable: watch::Receiver<BTreeMap<ServerId, Time>>,
    thread: Option<JoinHandle<()>>,
}

impl Running {
    fn start(id: ServerId) -> Self {
        let listener = bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let (started, is_started) = channel();
        let (report, events) = channel();
        let (report_cut, unreachable) = watch::channel(BTreeMap::new());
        let thread = std::thread::spawn(move || {
            let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
            LocalSet::new().block_on(&runtime, async {
                let mut server = Server::new(listener, Limits { unread_bytes_max: MIB, ..Limits::default() }).unwrap();
                server.report_cut(report_cut);
                server.handle().join(hello(id));
                started.send(server.handle()).unwrap();
                server.run(Relay { other: hello(id).to, events: report }).await;
            });
        });
        Self { id, port, handle: is_started.recv().unwrap(), events, unreachable, thread: Some(thread) }
    }

    fn link_to(&self, port: u16) {
        let id = hello(self.id).to;
        let name = "other".to_owned();
        let addr = format!("127.0.0.1:{port}");
        self.handle.set_peers(vec![Peer { id, name, addr }]);
        self.expect_events([Event::Up]);
    }

    fn send(&self, numbers: Range<u64>, bytes: usize) {
        let tail = Bytes::from(vec![0; bytes]);
        numbers.for_each(|number| self.handle.input(Input::Control(Numbered(number, tail.clone()))));
    }

    #[track_caller]
    fn expect_events(&self, all: impl IntoIterator<Item = Event>) {
        for one in all {
            assert_eq!(self.events.recv_timeout(time_limit()), Ok(one));
        }
    }

    fn connect(&self) -> FakePeer {
        FakePeer::new(TcpStream::connect(("127.0.0.1", self.port)).unwrap())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.handle.stop();
        self.thread.take().unwrap().join().unwrap();
    }
}

/// The test's end of a connection, which acts as a peer or a client.
struct FakePeer(TcpStream);

impl FakePeer {
    fn new(stream: TcpStream) -> Self {
        stream.set_read_timeout(Some(time_limit())).unwrap();
        Self(stream)
    }

    fn write(&mut self, kind: FrameKind, id: u64, header: impl FnOnce(&mut Vec<u8>)) {
        let mut out = Vec::new();
        frame::encode_with(kind, id, 0, &mut out, header);
        self.0.write_all(&out).unwrap();
    }

    fn send_hello(&mut self, ticket: u64) {
        self.write(FrameKind::Hello, ticket, |out| to_postcard(&hello(LOW), out));
    }

    /// Sends the first hello of a connection, which the server must accept.
    fn open_link(&mut self, ticket: u64) {
        self.send_hello(ticket);
        assert_eq!(self.next(FrameKind::Hello).unwrap().0, ACCEPTED);
    }

    fn send(&mut self, number: u64) {
        self.write(FrameKind::Peer, 0, |out| to_postcard(&number, out));
    }

    /// Returns the id and header of the next frame of this kind; `None` at the end of the connection.
    fn next(&mut self, kind: FrameKind) -> Option<(u64, Vec<u8>)> {
        let began = Clock.now();
        while self.0.peek(&mut [0]).unwrap() > 0 {
            assert!(Clock.now().since(began) < time_limit(), "only frames of other kinds arrive");
            let mut fixed = [0; frame::FIXED_BYTES];
            self.0.read_exact(&mut fixed).unwrap();
            let length = |at: usize| u32::from_le_bytes(fixed[at..at + 4].try_into().unwrap()) as usize;
            let mut rest = vec![0; length(4) + length(8)];
            self.0.read_exact(&mut rest).unwrap();
            if fixed[1] == kind as u8 {
                return Some((u64::from_le_bytes(fixed[12..].try_into().unwrap()), rest[..length(4)].to_vec()));
            }
        }
        None
    }

    fn message(&mut self) -> Option<u64> {
        self.next(FrameKind::Peer).map(|(_, header)| from_postcard(&header).unwrap())
    }

    fn is_silent(&self) -> bool {
        self.0.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let peeked = self.0.peek(&mut [0]);
        self.0.set_read_timeout(Some(time_limit())).unwrap();
        peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }
}

/// Starts a server that has dialed the test. Also returns the test's listener, the connection, and the ticket.
fn dialed() -> (Running, TcpListener, FakePeer, u64) {
    let server = Running::start(HIGH);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    server.link_to(listener.local_addr().unwrap().port());
    let mut link = FakePeer::new(listener.accept().unwrap().0);
    let (ticket, _) = link.next(FrameKind::Hello).unwrap();
    link.send_hello(ACCEPTED);
    (server, listener, link, ticket)
}

/// Starts a server whose link is switching connections. Also returns the listener, both connections, and the second ticket.
fn switching() -> (Running, TcpListener, [FakePeer; 2], u64) {
    let (server, listener, mut old, first) = dialed();
    let mut new = server.connect();
    new.open_link(first);
    let (second, _) = std::iter::from_fn(|| old.next(FrameKind::Hello)).take(20).find(|(id, _)| *id != first).unwrap();
    (server, listener, [old, new], second)
}

/// Starts a server that shares a connection with the test.
fn sharing() -> (Running, FakePeer) {
    let (server, _, [mut old, mut shared], ticket) = switching();
    shared.send_hello(ticket);
    assert_eq!(old.message(), None);
    (server, shared)
}

/// Counts the open connections to a server.
fn connections_to(server: &Running) -> usize {
    let established = format!(":{:04X} 01 ", server.port);
    std::fs::read_to_string("/proc/net/tcp").unwrap().matches(&established).count()
}

#[test]
fn two_servers_come_to_share_a_connection_without_loss_and_again_after_a_break() {
    let low = Running::start(LOW);
    let high = Running::start(HIGH);
    high.link_to(low.port);
    low.link_to(high.port);
    for breaks in [&low, &high, &low] {
        let began = Clock.now();
        let mut is_shared = false;
        while !is_shared {
            assert!(Clock.now().since(began) < time_limit(), "each keeps its own connection");
            is_shared = (connections_to(&low), connections_to(&high)) == (0, 1);
            low.send(0..500, 10_000);
            high.send(0..500, 10_000);
            low.expect_events((0..500).map(Event::Message));
            high.expect_events((0..500).map(Event::Message));
        }
        breaks.handle.fail_link(hello(breaks.id).to);
        breaks.handle.fix_link(hello(breaks.id).to);
        low.expect_events([Event::Down, Event::Up]);
        high.expect_events([Event::Down, Event::Up]);
    }
}

#[test]
fn messages_wait_until_the_old_connection_was_read_to_its_end_also_at_a_server_that_stops() {
    let (server, _listener, [mut old, mut new], ticket) = switching();
    server.send(0..1, 0);
    assert!(new.is_silent());
    server.handle.stop();
    assert!(server.events.recv_timeout(Duration::from_millis(10)).is_err(), "the switch is invisible to the protocol");
    new.send_hello(ticket);
    assert_eq!((old.message(), new.message()), (None, Some(0)));
}

#[test]
fn a_link_stays_where_it_is_for_an_older_server_and_for_another_process_of_the_same_id() {
    let (server, _listener, mut link, ticket) = dialed();
    for wrong in [0, ticket - 1] {
        let mut other = server.connect();
        other.open_link(wrong);
        other.send(7);
        server.expect_events([Event::Message(7)]);
        assert!(other.is_silent());
        server.send(0..1, 0);
        assert_eq!(link.message(), Some(0));
    }
}

#[test]
fn a_break_of_either_connection_during_a_switch_reconnects_the_link() {
    for broken in 0..2 {
        let (server, listener, mut both, _) = switching();
        server.send(0..1, 0);
        assert!(both[1].is_silent());
        both[broken].0.shutdown(Shutdown::Both).unwrap();
        server.expect_events([Event::Down, Event::Up]);
        assert_eq!(both[1 - broken].message(), None);
        server.send(1..2, 0);
        assert_eq!(FakePeer::new(listener.accept().unwrap().0).message(), Some(1));
    }
}

#[test]
fn messages_wait_until_the_link_is_accepted() {
    let (server, listener, link, _) = dialed();
    drop(link);
    server.expect_events([Event::Down, Event::Up]);
    let began = Clock.now();
    server.send(0..1, 0);
    let mut link = FakePeer::new(listener.accept().unwrap().0);
    link.next(FrameKind::Hello).unwrap();
    // After a second, the server takes the acceptance for granted.
    assert!(link.is_silent() || Clock.now().since(began) > Duration::from_millis(500));
    link.send_hello(ACCEPTED);
    assert_eq!(link.message(), Some(0));
}

#[test]
fn a_peer_whose_links_end_at_once_is_unreachable_only_if_it_does_not_accept_them() {
    let (server, listener, mut link, _) = dialed();
    let mut end_link = |accepts| {
        if accepts {
            link.send_hello(ACCEPTED);
        }
        link.0.shutdown(Shutdown::Write).unwrap();
        link = FakePeer::new(listener.accept().unwrap().0);
        link.next(FrameKind::Hello).unwrap();
    };
    for number in 0..50 {
        end_link(number % 5 == 0);
    }
    assert!(!server.unreachable.has_changed().unwrap());
    wait_until("the peer is unreachable", || {
        end_link(false);
        server.unreachable.borrow().contains_key(&LOW)
    });
    link.send_hello(ACCEPTED);
    wait_until("it is reachable again", || server.unreachable.borrow().is_empty());
}

#[test]
fn the_refusal_of_a_message_does_not_break_the_link() {
    let (server, mut shared) = sharing();
    shared.write(FrameKind::Response, 0, |out| to_postcard(&ResponseBody::error(ErrorCode::TooLarge, "too long"), out));
    shared.send(0);
    server.expect_events([Event::Message(0)]);
}

#[test]
fn a_shared_connection_is_read_despite_a_long_outbox_and_unread_client_responses() {
    let (server, mut shared) = sharing();
    let mut client = server.connect();
    client.write(FrameKind::Request, 1, |out| Request::from(RequestBody::Status).encode_header(out));
    client.0.peek(&mut [0]).unwrap();
    server.send(0..64, MIB);
    assert_eq!(shared.message(), Some(0));
    for number in 0..10 {
        shared.send(number);
        server.expect_events([Event::Message(number)]);
    }
}

#[test]
fn the_last_messages_of_a_stopping_server_arrive_although_its_peer_keeps_sending() {
    let (server, mut shared) = sharing();
    // More than the test's receive buffer holds, and less than both socket buffers together.
    server.send(0..4, 64 << 10);
    server.handle.stop();
    assert!(server.events.recv_timeout(Duration::from_millis(30)).is_err());
    shared.send(0);
    assert_eq!(std::iter::from_fn(|| shared.message()).collect::<Vec<_>>(), [0, 1, 2, 3]);
}

#[test]
fn out_of_band_messages_overtake_a_full_link_on_a_connection_that_ends_with_it() {
    let (server, listener, link, _) = dialed();
    server.send(0..16, MIB);
    listener.set_nonblocking(true).unwrap();
    let second_connection = || {
        let mut accepted = None;
        wait_until("the server dials again", || {
            server.send(OUT_OF_BAND..OUT_OF_BAND + 1, 0);
            accepted = listener.accept().ok();
            accepted.is_some()
        });
        let mut second = FakePeer::new(accepted.unwrap().0);
        assert_eq!(second.next(FrameKind::Hello).unwrap().0, u64::MAX);
        server.send(OUT_OF_BAND + 1..OUT_OF_BAND + 2, 0);
        assert!(std::iter::from_fn(|| second.message()).any(|number| number == OUT_OF_BAND + 1));
        second
    };
    drop(second_connection());
    let mut second = second_connection();
    drop(link);
    server.expect_events([Event::Down]);
    assert_eq!(second.message(), None);
}

#[test]
fn an_out_of_band_connection_delivers_messages_and_is_no_greeting() {
    let (server, _listener, mut link, ticket) = dialed();
    let mut second = server.connect();
    second.send_hello(u64::MAX);
    second.send(7);
    server.expect_events([Event::Message(7)]);
    server.send(0..1, 0);
    assert_eq!(link.message(), Some(0));
    assert_eq!(link.next(FrameKind::Hello).unwrap().0, ticket);
    assert!(second.is_silent());
}

#[test]
fn a_deferred_message_leaves_with_the_next_one_or_alone() {
    let [low, high] = [LOW, HIGH].map(Running::start);
    low.link_to(high.port);
    for number in 0..20 {
        low.send(DEFERRED..DEFERRED + 1, 0);
        low.send(number..number + 1, 0);
        high.expect_events([DEFERRED, number].map(Event::Message));
        low.send(DEFERRED..DEFERRED + 1, 0);
        high.expect_events([Event::Message(DEFERRED)]);
    }
}
