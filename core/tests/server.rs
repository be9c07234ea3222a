//! A real server around a protocol that answers at once, and clients that do what they should not: what they cost is bounded
//! for all of them together, and others are served.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    process::{Command, Stdio},
    sync::{Mutex, MutexGuard, PoisonError},
    thread::JoinHandle,
    time::Duration,
};

use star_core::{
    Clock, ErrorCode, Key, Time, Version,
    message::{
        NoMessage, Request, RequestBody, Response, ResponseBody, Wire,
        frame::{self, FrameKind},
    },
    protocol::{Effects, Input, Protocol},
    server::{Handle, Limits, Server, bind},
    store::Encoding,
};
use star_test_support::child_args;
use tokio::{runtime, task::LocalSet};

const MIB: usize = 1 << 20;

/// Answers a GET with as many bytes as its key says.
struct Sizes;

impl Protocol for Sizes {
    type Message = NoMessage;
    type Control = ();

    fn step<E: Effects<NoMessage>>(&mut self, _: Time, input: Input<NoMessage, ()>, effects: &mut E) {
        let Input::Request { token, request } = input else { return };
        match request.body {
            RequestBody::Get { key } => {
                let value = vec![7; key.as_str().parse().expect("a size")];
                effects.reply(token, &ResponseBody::Value { version: Version(1), encoding: Encoding::Raw }, &value);
            }
            _ => effects.reply(token, &ResponseBody::Done, &[]),
        }
    }

    fn end_turn<E: Effects<NoMessage>>(&mut self, _: Time, _: &mut E) {}
}

/// One server at a time: tests look at the memory of the whole process.
static ALONE: Mutex<()> = Mutex::new(());

struct Running {
    addr: SocketAddr,
    handle: Handle<Sizes>,
    thread: Option<JoinHandle<()>>,
    _alone: MutexGuard<'static, ()>,
}

impl Running {
    fn start(limits: Limits) -> Self {
        let alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
        let listener = bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let (started, is_started) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
            LocalSet::new().block_on(&runtime, async {
                let mut server = Server::new(listener, limits).unwrap();
                server.own_thread();
                started.send(server.handle()).unwrap();
                server.run(Sizes).await;
            });
        });
        Self { addr, handle: is_started.recv().unwrap(), thread: Some(thread), _alone: alone }
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.addr).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.handle.stop();
        self.thread.take().unwrap().join().unwrap();
    }
}

fn ask(stream: &mut TcpStream, bytes: usize, times: u64) {
    let request = Request::from(RequestBody::Get { key: Key::new(bytes.to_string()) });
    let mut out = Vec::new();
    (0..times).for_each(|id| frame::encode(FrameKind::Request, id, &request, &[], &mut out));
    stream.write_all(&out).unwrap();
}

/// The next answer; `None` if the connection has ended.
fn answer(stream: &mut TcpStream) -> Option<Response> {
    let mut fixed = [0; frame::FIXED_BYTES];
    stream.read_exact(&mut fixed).ok()?;
    let length = |at: usize| u32::from_le_bytes(fixed[at..at + 4].try_into().unwrap()) as usize;
    let (mut header, mut tail) = (vec![0; length(4)], vec![0; length(8)]);
    stream.read_exact(&mut header).ok()?;
    stream.read_exact(&mut tail).ok()?;
    Some(Response::decode(&header, tail.into()).unwrap())
}

fn is_refused(answer: &Response) -> bool {
    matches!(&answer.body, ResponseBody::Error(failure) if failure.code == ErrorCode::Overloaded)
}

/// The memory of this process that is no file's.
fn held_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() << 10
}

fn pause(time: Duration) {
    let (_sender, nothing) = std::sync::mpsc::channel::<()>();
    let _ = nothing.recv_timeout(time);
}

#[test]
fn clients_that_read_nothing_share_one_limit_and_make_room_for_those_who_read() {
    let limits = Limits { outbox_bytes_max: 16 * MIB, unread_bytes_max: 64 * MIB, ..Limits::default() };
    let server = Running::start(limits);
    let before = held_bytes();
    let mut stalled: Vec<TcpStream> = Vec::new();
    for _ in 0..40 {
        stalled.push(server.connect());
        ask(stalled.last_mut().unwrap(), MIB, 40);
    }
    pause(Duration::from_secs(1));
    let grown = held_bytes().saturating_sub(before);
    assert!(grown < 160 * MIB, "{} MiB for clients that read nothing", grown / MIB);
    // Small answers are always given, and large ones once those who read nothing are closed.
    let mut reader = server.connect();
    ask(&mut reader, 100, 1);
    assert_eq!(answer(&mut reader).unwrap().value.len(), 100);
    let began = Clock.now();
    loop {
        ask(&mut reader, 20 * MIB, 1);
        let answer = answer(&mut reader).unwrap();
        if !is_refused(&answer) {
            assert_eq!(answer.value.len(), 20 * MIB);
            break;
        }
        assert!(Clock.now().since(began) < Duration::from_secs(90), "others are kept out");
        pause(Duration::from_millis(100));
    }
}

#[test]
fn whoever_reads_gets_all_answers_however_many_were_asked_for_at_once() {
    let limits = Limits { outbox_bytes_max: MIB, unread_bytes_max: 8 * MIB, ..Limits::default() };
    let server = Running::start(limits);
    let mut streams: Vec<TcpStream> = (0..4).map(|_| server.connect()).collect();
    streams.iter_mut().for_each(|stream| ask(stream, MIB / 2, 100));
    // Slower than the server: it waits for each of them.
    for _ in 0..100 {
        for stream in &mut streams {
            assert_eq!(answer(stream).unwrap().value.len(), MIB / 2);
        }
    }
}

#[test]
fn other_servers_are_let_in_where_clients_have_taken_all_places() {
    let server = Running::start(Limits { connections_max: 8, ..Limits::default() });
    let mut clients: Vec<TcpStream> = (0..8).map(|_| server.connect()).collect();
    for client in &mut clients {
        ask(client, 1, 1);
        assert!(answer(client).is_some());
    }
    // The server has joined no cluster yet, and has whoever greets wait.
    let mut peer = server.connect();
    peer.write_all(&[frame::MAGIC, FrameKind::Hello as u8]).unwrap();
    // Each round trip takes a pass of the server's event loop, which also accepts the peer and looks at its first bytes.
    for _ in 0..20 {
        ask(&mut clients[0], 1, 1);
        assert!(answer(&mut clients[0]).is_some());
        pause(Duration::from_millis(10));
    }
    let mut late = server.connect();
    ask(&mut late, 1, 1);
    let refusal = answer(&mut late).unwrap();
    assert!(is_refused(&refusal) && format!("{:?}", refusal.body).contains("[limits] connections_max"));
    assert!(answer(&mut late).is_none(), "an idle client too many stays");
    // More visitors than there are slots for servers. Each gets its status, and none stays.
    let mut status = Vec::new();
    frame::encode(FrameKind::Request, 1, &Request::from(RequestBody::Status), &[], &mut status);
    let mut visitors = Vec::new();
    for _ in 0..100 {
        let mut visitor = server.connect();
        visitor.write_all(&status).unwrap();
        assert!(matches!(answer(&mut visitor).unwrap().body, ResponseBody::Done));
        visitors.push(visitor);
    }
    let mut later_peer = server.connect();
    later_peer.write_all(&[frame::MAGIC, FrameKind::Hello as u8]).unwrap();
    for visitor in &mut visitors {
        assert_eq!(visitor.read(&mut [0]).unwrap(), 0, "a visitor stays");
    }
    for peer in [&mut peer, &mut later_peer] {
        peer.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        let waits = peer.read(&mut [0]).unwrap_err().kind();
        assert_eq!(waits, std::io::ErrorKind::WouldBlock, "the other server is closed");
    }
    ask(&mut clients[0], 1, 1);
    assert!(answer(&mut clients[0]).is_some());
}

#[test]
fn a_client_too_many_has_each_request_refused_until_a_slot_is_free() {
    let server = Running::start(Limits { connections_max: 1, ..Limits::default() });
    let mut first = server.connect();
    ask(&mut first, 1, 1);
    assert!(!is_refused(&answer(&mut first).unwrap()));
    let mut late = server.connect();
    // For longer than an idle visitor may stay.
    for _ in 0..30 {
        ask(&mut late, 1, 3);
        for _ in 0..3 {
            assert!(is_refused(&answer(&mut late).expect("a refusal, and no close")));
        }
        pause(Duration::from_millis(200));
    }
    drop(first);
    let is_served = (0..100).any(|_| {
        pause(Duration::from_millis(100));
        ask(&mut late, 1, 1);
        !is_refused(&answer(&mut late).unwrap())
    });
    assert!(is_served, "the free slot stays unused");
    let mut next = server.connect();
    ask(&mut next, 1, 1);
    assert!(is_refused(&answer(&mut next).unwrap()), "the limit does not hold");
}

#[test]
fn unfinished_messages_of_some_clients_close_no_other() {
    let server = Running::start(Limits { partial_bytes_max: 32 * MIB, ..Limits::default() });
    let status = |bytes| {
        let request = Request { body: RequestBody::Status, value: vec![1; bytes].into() };
        let mut out = Vec::new();
        frame::encode(FrameKind::Request, 1, &request, &request.value, &mut out);
        out
    };
    let mut halves: Vec<TcpStream> = (0..2).map(|_| server.connect()).collect();
    halves.iter_mut().for_each(|half| half.write_all(&status(20 * MIB)[..15 * MIB]).unwrap());
    // More than there is room for: whoever holds most gives way, and not the one who comes last.
    let (mut client, message) = (server.connect(), status(8 * MIB));
    client.write_all(&message[..4 * MIB]).unwrap();
    pause(Duration::from_millis(200));
    client.write_all(&message[4 * MIB..]).unwrap();
    assert!(answer(&mut client).is_some_and(|answer| !is_refused(&answer)));
}

#[test]
fn a_connection_keeps_no_room_for_the_large_message_that_it_sent() {
    let server = Running::start(Limits::default());
    let before = held_bytes();
    // Each asks for its key to be listed, with far too much behind it.
    let request = Request { body: RequestBody::Status, value: vec![1; 20 * MIB].into() };
    let mut out = Vec::new();
    frame::encode(FrameKind::Request, 1, &request, &request.value, &mut out);
    let mut open = Vec::new();
    for _ in 0..20 {
        let mut stream = server.connect();
        stream.write_all(&out).unwrap();
        assert!(answer(&mut stream).is_some());
        open.push(stream);
    }
    let grown = held_bytes().saturating_sub(before);
    assert!(grown < 100 * MIB, "{} MiB for 20 idle connections", grown / MIB);
}

/// Runs a server until stdin is closed, and prints its address.
#[test]
#[ignore = "child process"]
fn child_server() {
    let server = Running::start(Limits::default());
    println!("\nlistens on {}", server.addr);
    let _ = std::io::stdin().read(&mut [0]);
}

#[test]
fn silent_clients_keep_nobody_out_where_few_files_may_be_open() {
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -Sn 60; ulimit -Hn 100; exec \"$0\" \"$@\""]).arg(std::env::current_exe().unwrap());
    command.args(child_args("server::child_server"));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let addr = lines
        .by_ref()
        .map_while(Result::ok)
        .find_map(|line| line.strip_prefix("listens on ")?.parse::<SocketAddr>().ok());
    let addr = addr.expect("the server starts");
    let connect = || {
        let stream = TcpStream::connect(addr).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream
    };
    let silent: Vec<TcpStream> = (0..300).map(|_| connect()).collect();
    for _ in 0..10 {
        let mut client = connect();
        ask(&mut client, 1, 1);
        assert!(answer(&mut client).is_some(), "a client that speaks is served");
    }
    drop(silent);
    child.kill().unwrap();
    child.wait().unwrap();
}
