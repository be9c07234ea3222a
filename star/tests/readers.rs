//! Tests that reader threads serve read-only connections, with `io_uring` and with `epoll`, and that clients see no difference.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpStream},
    sync::Arc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};
use star::{StarServer, StartError};
use star_core::{
    Clock, Key, RequestId, Version,
    config::ReaderIo,
    message::{
        Condition, Request, RequestBody, Response, ResponseBody, Wire,
        frame::{Decoder, Frame, FrameKind, encode},
    },
    status::ServerStatus,
    store::Encoding,
};
use star_test_support::{free_port, time_limit};

use crate::long_lease;

/// A cluster of one server with reader threads.
struct TestServer {
    server: StarServer,
    threads: usize,
    _directory: tempfile::TempDir,
}

impl TestServer {
    fn new(io: ReaderIo) -> Self {
        Self::start(io, time_limit()).expect("a server")
    }

    /// Starts a server that closes a connection whose request is still incomplete after `partial_timeout`.
    fn start(io: ReaderIo, partial_timeout: Duration) -> Result<Self, StartError> {
        Self::with_readers(2, io, partial_timeout)
    }

    /// Starts a server with `readers` threads. For 0 (automatic) the caller must be pinned to one CPU, which gives one thread.
    fn with_readers(readers: usize, io: ReaderIo, partial_timeout: Duration) -> Result<Self, StartError> {
        let directory = tempfile::tempdir().expect("a directory");
        let addr = format!("127.0.0.1:{}", free_port());
        let mut config = long_lease::config();
        config.cluster.servers = vec![star_core::cluster::ServerInfo::new("a", addr)];
        config.store.directory = directory.path().join("store");
        config.store.capacity_bytes = 64 << 20;
        config.limits.value_bytes_max = 8 << 20;
        config.limits.partial_age_ms_max = partial_timeout.as_millis() as u64;
        config.service.directory = directory.path().join("service");
        config.server.readers = readers;
        config.server.reader_io = io;
        Ok(Self { server: StarServer::start(&config, "a")?, threads: readers.max(1), _directory: directory })
    }

    fn connect(&self) -> Client {
        let stream = TcpStream::connect(self.server.addr()).expect("a connection");
        stream.set_nodelay(true).expect("a socket");
        stream.set_read_timeout(Some(time_limit())).expect("a socket");
        Client { stream, buffer: BytesMut::new(), decoder: Decoder::new(64 << 20), last: 0 }
    }

    /// Returns the number of reads that the reader threads have served, and their I/O mechanism.
    fn readers(&self) -> (u64, ReaderIo) {
        let answer = self.connect().call(&RequestBody::Status.into());
        let ResponseBody::Status(text) = answer.body else { panic!("{answer:?}") };
        let status: ServerStatus = serde_json::from_str(&text).expect("a status");
        let readers = status.readers.expect("the status lists reader threads");
        assert!(status.counters.reads() >= readers.reads && readers.threads == self.threads);
        (readers.reads, readers.io)
    }
}

/// A minimal client that sends and receives raw frames.
struct Client {
    stream: TcpStream,
    buffer: BytesMut,
    decoder: Decoder,
    last: u64,
}

fn get(key: &str) -> Request {
    RequestBody::Get { key: Key::new(key) }.into()
}

impl Client {
    fn frame(&mut self, request: &Request) -> Vec<u8> {
        self.last += 1;
        let mut frame = Vec::new();
        encode(FrameKind::Request, self.last, request, request.tail(), &mut frame);
        frame
    }

    fn next(&mut self) -> (u64, Response) {
        loop {
            match self.decoder.decode(&mut self.buffer).expect("frames") {
                Some(Frame::Compact { kind: FrameKind::Response, id, header, tail }) => {
                    return (id, Response::decode(&header, tail).expect("an answer"));
                }
                Some(other) => panic!("{other:?}"),
                None => {}
            }
            let mut some = [0; 16 << 10];
            let count = self.stream.read(&mut some).expect("more data");
            assert!(count > 0, "the server closed the connection");
            self.buffer.extend_from_slice(&some[..count]);
        }
    }

    fn call(&mut self, request: &Request) -> Response {
        let frame = self.frame(request);
        self.stream.write_all(&frame).expect("the server reads");
        let (id, answer) = self.next();
        assert_eq!(id, self.last);
        answer
    }

    fn set(&mut self, key: &str, value: &[u8]) -> Version {
        let deadline = Clock.now() + time_limit();
        loop {
            let request_id = RequestId::Text(format!("{key}-{}", self.last).into());
            let encoding = Encoding::Raw;
            let condition = Condition::Always;
            let body = RequestBody::Set { key: Key::new(key), encoding, condition, request_id };
            let answer = self.call(&Request { body, value: Bytes::copy_from_slice(value) });
            if let ResponseBody::Written { version } = answer.body {
                return version;
            }
            // It has not joined its cluster yet.
            assert!(Clock.now() < deadline, "{answer:?}");
            pause(20);
        }
    }

    /// Writes the same value many times, with all writes in flight at once.
    fn set_pipelined(&mut self, key: &str, value: &[u8]) {
        let encoding = Encoding::Raw;
        let condition = Condition::Always;
        let request_id = RequestId::Unnamed;
        let body = RequestBody::Set { key: Key::new(key), encoding, condition, request_id };
        let request = Request { body, value: Bytes::copy_from_slice(value) };
        let frames: Vec<u8> = (0..1000).flat_map(|_| self.frame(&request)).collect();
        self.stream.write_all(&frames).expect("the server reads");
        (0..1000).for_each(|_| assert!(matches!(self.next().1.body, ResponseBody::Written { .. })));
    }

    fn read(&mut self, key: &str) -> Bytes {
        let answer = self.call(&get(key));
        assert!(matches!(answer.body, ResponseBody::Value { .. }), "{answer:?}");
        answer.value
    }
}

#[allow(clippy::disallowed_methods, reason = "blocks only the test's own thread")]
fn pause(ms: u64) {
    std::thread::sleep(Duration::from_millis(ms));
}

fn value(number: usize, bytes: usize) -> Vec<u8> {
    let word = number.to_le_bytes();
    let mut value = word.repeat(bytes.div_ceil(word.len()));
    value.truncate(bytes);
    value
}

fn with_each_io(test: impl Fn(&TestServer)) {
    for io in [ReaderIo::Auto, ReaderIo::Epoll] {
        test(&TestServer::new(io));
    }
}

#[test]
fn requests_split_at_any_byte_are_served() {
    with_each_io(|server| {
        let mut writer = server.connect();
        (0..100).for_each(|number| _ = writer.set(&format!("k{number}"), &value(number, 8 + 7 * number)));
        let mut reader = server.connect();
        let requests: Vec<u8> =
            (0..1000).flat_map(|number| reader.frame(&get(&format!("k{}", number % 101)))).collect();
        let mut rest = requests.as_slice();
        for length in (1..).map(|round: usize| 1 + round * round % 1500) {
            let (piece, after) = rest.split_at(length.min(rest.len()));
            reader.stream.write_all(piece).expect("the server reads");
            rest = after;
            if rest.is_empty() {
                break;
            }
        }
        for number in 0..1000 {
            let (id, answer) = reader.next();
            assert_eq!(id, number as u64 + 1);
            match number % 101 {
                100 => assert_eq!(answer.body, ResponseBody::NotFound),
                key => assert_eq!(answer.value, value(key, 8 + 7 * key)),
            }
        }
        assert!(server.readers().0 > 900, "{:?}", server.readers());
    });
}

#[test]
fn a_client_that_reads_and_writes_sees_its_writes() {
    with_each_io(|server| {
        let mut client = server.connect();
        client.set("k", &value(0, 9));
        for number in 1..300 {
            // The longer read streaks move the connection to a reader thread, and the write moves it back.
            (0..number).for_each(|_| assert_eq!(client.read("k"), value(number - 1, 9)));
            client.set("k", &value(number, 9));
        }
        assert!(server.readers().0 > 0);
    });
}

#[test]
fn large_objects_and_invalid_keys_fall_back_to_the_server_thread() {
    with_each_io(|server| {
        server.connect().set("large", &value(7, 4 << 20));
        server.connect().set("small", &value(1, 100));
        let mut client = server.connect();
        assert_eq!(client.read("small"), value(1, 100));
        assert_eq!(client.read("large"), value(7, 4 << 20));
        let refused = client.call(&get(""));
        assert!(matches!(refused.body, ResponseBody::Error(_)), "{refused:?}");
        let refused = client.call(&get(&"long".repeat(1000)));
        assert!(matches!(refused.body, ResponseBody::Error(_)), "{refused:?}");
        assert_eq!(client.read("small"), value(1, 100));
    });
}

#[test]
fn a_slow_client_receives_all_responses() {
    with_each_io(|server| {
        server.connect().set("k", &value(3, 10_000));
        let mut client = server.connect();
        let requests: Vec<u8> = (0..3000).flat_map(|_| client.frame(&get("k"))).collect();
        client.stream.write_all(&requests).expect("the server reads");
        // The responses total 30 MB, more than the socket buffers hold.
        pause(300);
        for id in 1..=3000 {
            let answer = client.next();
            assert_eq!((answer.0, answer.1.value), (id, Bytes::from(value(3, 10_000))));
        }
        assert_eq!(client.read("k"), value(3, 10_000));
    });
}

#[test]
fn a_half_closed_connection_receives_its_responses() {
    with_each_io(|server| {
        server.connect().set("k", &value(3, 100));
        for _ in 0..50 {
            let mut client = server.connect();
            let requests: Vec<u8> = (0..20).flat_map(|_| client.frame(&get("k"))).collect();
            client.stream.write_all(&requests).expect("the server reads");
            client.stream.shutdown(Shutdown::Write).expect("a socket");
            (1..=20).for_each(|id| assert_eq!(client.next().0, id));
        }
    });
}

#[test]
fn invalid_frames_are_rejected_with_a_reason() {
    with_each_io(|server| {
        server.connect().set("k", &value(3, 100));
        let mut client = server.connect();
        assert_eq!(client.read("k"), value(3, 100));
        client.stream.write_all(&[0xff; 30]).expect("the server reads");
        let mut rest = Vec::new();
        client.stream.read_to_end(&mut rest).expect("the server closes");
        assert!(String::from_utf8_lossy(&rest).contains("starts neither"), "{rest:?}");
    });
}

#[test]
fn an_incomplete_request_times_out_and_closes_its_connection() {
    for io in [ReaderIo::Auto, ReaderIo::Epoll] {
        let server = TestServer::start(io, Duration::from_secs(1)).expect("a server");
        server.connect().set("k", &value(3, 100));
        let mut client = server.connect();
        assert_eq!(client.read("k"), value(3, 100));
        let frame = client.frame(&get("k"));
        client.stream.write_all(&frame[..frame.len() - 1]).expect("the server reads");
        assert_eq!(client.stream.read(&mut [0]).expect("the server closes"), 0);
    }
}

#[test]
fn auto_selects_io_uring_if_the_kernel_allows_it() {
    let wanted = match TestServer::start(ReaderIo::IoUring, time_limit()) {
        Ok(server) => server.readers().1,
        Err(StartError::Readers(_)) => ReaderIo::Epoll,
        Err(error) => panic!("{error}"),
    };
    assert_eq!(TestServer::new(ReaderIo::Auto).readers().1, wanted);
}

#[test]
fn a_cpu_starved_server_takes_reads_back() {
    // Threads that start from here on share this one's processor.
    let mut one = CpuSet::new();
    one.set(sched_getcpu());
    sched_setaffinity(None, &one).expect("the processor that it runs on");
    for io in [ReaderIo::Auto, ReaderIo::Epoll] {
        let server = TestServer::with_readers(0, io, time_limit()).expect("a server");
        let mut writer = server.connect();
        let mut reader = server.connect();
        let mut by_reader_thread = |number: usize| {
            let before = server.readers().0;
            (0..20).for_each(|_| assert_eq!(reader.read("k"), value(number, 9)));
            server.readers().0 > before
        };
        let mut number = 0;
        let deadline = Clock.now() + time_limit();
        writer.set("k", &value(number, 9));
        assert!(by_reader_thread(number));

        let spinners = Arc::new(());
        for alive in [Arc::downgrade(&spinners), Arc::downgrade(&spinners)] {
            std::thread::spawn(move || while alive.strong_count() > 0 {});
        }
        while by_reader_thread(number) {
            assert!(Clock.now() < deadline, "the server never took the reads back");
            number += 1;
            writer.set_pipelined("k", &value(number, 9));
        }

        drop(spinners);
        while !by_reader_thread(number) {
            assert!(Clock.now() < deadline, "the server kept the reads");
            pause(20);
        }
    }
}
