//! Tests that reads served by reader threads are linearizable while servers are paused, killed and restarted, and others take over their
//! stars (shards). Both linearizability checkers check the entire history.

use std::{
    io::{self, Read, Write},
    net::TcpStream,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use star::BlockingClient;
use star_core::{
    Clock, Key, Time,
    message::{
        Request, RequestBody, Response, ResponseBody, Wire,
        frame::{FIXED_BYTES, FrameKind, encode},
    },
    status::ServerStatus,
    store::ReaderIo,
};
use star_history::{
    Done, History, Op,
    linearizable::{Verdict, versions, wgl},
};
use star_test_support::{Cluster, Place, Signal, pause, wait_until};

use crate::client::client_options;

/// Enough keys for every star to have some.
const KEYS: usize = 32;

fn key(number: usize) -> String {
    format!("key-{}", number % KEYS)
}

/// A connection with compact frames. Reader threads take no others.
struct Connection(TcpStream);

impl Connection {
    fn to(addr: &str) -> io::Result<Self> {
        let stream = TcpStream::connect(addr)?;
        stream.set_read_timeout(Some(Duration::from_mins(1)))?;
        Ok(Self(stream))
    }

    fn send(&mut self, body: RequestBody) -> io::Result<()> {
        let mut frame = Vec::new();
        encode(FrameKind::Request, 1, &Request::from(body), &[], &mut frame);
        self.0.write_all(&frame)
    }

    fn receive(&mut self) -> io::Result<Response> {
        let mut fixed = [0; FIXED_BYTES];
        self.0.read_exact(&mut fixed)?;
        let length = |at: usize| u32::from_le_bytes(fixed[at..at + 4].try_into().expect("four bytes")) as usize;
        let mut header = vec![0; length(4)];
        let mut tail = vec![0; length(8)];
        self.0.read_exact(&mut header)?;
        self.0.read_exact(&mut tail)?;
        Ok(Response::decode(&header, tail.into()).expect("an answer"))
    }

    /// Sends a read, and returns the time of its call.
    fn begin_read(&mut self, key: &str) -> io::Result<Time> {
        let call = Clock.now();
        self.send(RequestBody::Get { key: Key::new(key) }).map(|()| call)
    }
}

/// The clients of a run, and what they saw.
struct Clients {
    history: Mutex<History>,
    writer: BlockingClient,
    writes: AtomicU64,
}

impl Clients {
    fn add(&self, done: &Done<'_>) {
        self.history.lock().expect("no client panics").add(done);
    }

    /// Writes a new value, and returns whether that was acknowledged.
    fn write(&self, key: &str) -> bool {
        let value = self.writes.fetch_add(1, Relaxed).to_string();
        let call = Clock.now();
        let version = self.writer.set(key, value.clone()).ok();
        let value = Some(value.as_bytes());
        let ret = version.map(|_| Clock.now());
        let ok = version.is_some();
        self.add(&Done { client: 0, op: Op::Write, key, value, version, if_version: None, call, ret, ok });
        ok
    }

    fn write_all_keys(&self) {
        (0..KEYS).for_each(|number| wait_until("a write is acknowledged", || self.write(&key(number))));
    }

    /// Records the answer to a read, unless it is a refusal.
    fn finish_read(&self, connection: &mut Connection, key: &str, call: Time) -> io::Result<()> {
        let answer = connection.receive()?;
        let version = match answer.body {
            ResponseBody::Value { version, .. } => Some(version),
            ResponseBody::NotFound => None,
            ResponseBody::Error(_) => return Ok(()),
            other => panic!("{other:?}"),
        };
        let value = version.map(|_| &answer.value[..]);
        let ret = Some(Clock.now());
        self.add(&Done { client: 1, op: Op::Read, key, value, version, if_version: None, call, ret, ok: true });
        Ok(())
    }

    /// Reads these keys on a new connection, which the server gives to a reader thread at once.
    fn read(&self, addr: &str, mut numbers: impl Iterator<Item = usize>) -> io::Result<Connection> {
        let mut connection = Connection::to(addr)?;
        numbers.try_for_each(|number| {
            let call = connection.begin_read(&key(number))?;
            self.finish_read(&mut connection, &key(number), call)
        })?;
        Ok(connection)
    }
}

/// Returns the number of reads that the server's reader threads have answered, and their I/O backend.
fn reader_threads(addr: &str) -> Option<(u64, ReaderIo)> {
    let mut connection = Connection::to(addr).ok()?;
    connection.send(RequestBody::Status).ok()?;
    let ResponseBody::Status(text) = connection.receive().ok()?.body else { return None };
    let status: ServerStatus = serde_json::from_str(&text).expect("a status");
    status.readers.map(|readers| (readers.reads, readers.io))
}

/// Waits until each server's reader threads have answered 100 more reads. All of them are in the history.
fn wait_for_reader_threads(addrs: &[String]) {
    for addr in addrs {
        let reads = || reader_threads(addr).map_or(0, |(reads, _)| reads);
        let before = reads();
        wait_until("reader threads answer", || reads() >= before + 100);
    }
}

fn survives_faults(io: &str) -> ReaderIo {
    let place = Place::new(3).with_default_lease().with(&format!("[server]\nreaders = 2\nreader_io = \"{io}\""));
    let mut servers = Cluster::serve(&place);
    let writer = BlockingClient::connect(&place.addrs, client_options()).expect("the servers run");
    let clients = Arc::new(Clients { history: Mutex::default(), writer, writes: AtomicU64::new(0) });
    clients.write_all_keys();
    // One writer, and a reader at each server. They end when `running` is dropped, also if the test fails.
    let running = Arc::new(());
    let start = |addr: Option<String>| {
        let clients = Arc::clone(&clients);
        let running = Arc::downgrade(&running);
        std::thread::spawn(move || {
            for number in (0..usize::MAX).take_while(|_| running.strong_count() > 0) {
                match &addr {
                    Some(addr) => _ = clients.read(addr, number..number + 8),
                    None => _ = clients.write(&key(number * 7)),
                }
                pause();
            }
        })
    };
    let threads: Vec<_> = place.addrs.iter().cloned().map(Some).chain([None]).map(start).collect();

    for (name, addr) in place.names.iter().zip(&place.addrs) {
        wait_for_reader_threads(&place.addrs);
        let at_reader_thread = |number| clients.read(addr, number..=number).expect("the server answers");
        let mut waiting: Vec<Connection> = (0..KEYS).map(at_reader_thread).collect();
        servers.signal(name, Signal::STOP);
        // These writes need views without the paused server. From then on, everything in its store is stale.
        clients.write_all_keys();
        let begin_read = |(number, connection): (usize, &mut Connection)| connection.begin_read(&key(number));
        let calls: io::Result<Vec<Time>> = waiting.iter_mut().enumerate().map(begin_read).collect();
        servers.signal(name, Signal::CONT);
        for (number, call) in calls.expect("the sockets take them").into_iter().enumerate() {
            clients.finish_read(&mut waiting[number], &key(number), call).expect("the server answers");
        }
    }
    wait_for_reader_threads(&place.addrs);

    // The last pause has left a as the leader.
    servers.kill("a");
    clients.write_all_keys();
    wait_for_reader_threads(&place.addrs[1..]);
    servers.start("a", &[]);
    wait_for_reader_threads(&place.addrs);

    drop(running);
    threads.into_iter().for_each(|thread| thread.join().expect("no client panics"));
    let history = clients.history.lock().expect("no client panics");
    assert_eq!(versions::check(&history), Verdict::Linearizable);
    assert_eq!(wgl::check(&history, wgl::STATES_MAX), Verdict::Linearizable);
    reader_threads(&place.addrs[0]).expect("the server runs").1
}

#[test]
fn reads_by_io_uring_where_it_is_allowed_are_linearizable_through_faults() {
    survives_faults("auto");
}

#[test]
fn reads_by_epoll_are_linearizable_through_faults() {
    assert_eq!(survives_faults("epoll"), ReaderIo::Epoll);
}
