//! One connection of the load: a window of requests under way, written and read in batches.

use std::{
    fmt,
    future::poll_fn,
    task::{Context, Poll},
};

use bytes::BytesMut;
use star_core::{Key, RequestId};
use tokio::{io::AsyncReadExt, net::TcpStream};

use crate::{
    BenchError,
    dialect::{Answer, Dialect, System},
    fill,
    security::Tls,
    workload::{Options, Target},
};

/// The least free space for one read.
const READ_BYTES: usize = 64 << 10;

/// What is said on a connection to a server of the system that is measured. Its socket is kept beside it.
pub(crate) struct Connection {
    addr: String,
    dialect: Box<dyn Dialect>,
    out: Vec<u8>,
    buffer: BytesMut,
    encryption: Option<Box<Encryption>>,
}

/// The TLS state of a connection, and its encrypted bytes.
struct Encryption {
    tls: Tls,
    unsent: Vec<u8>,
    received: Vec<u8>,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("addr", &self.addr).finish_non_exhaustive()
    }
}

impl Connection {
    pub(crate) async fn dial(options: &Options, target: &Target) -> Result<(Self, TcpStream), BenchError> {
        let (stream, tls) = options.security.connect(&target.addr).await?;
        let encryption = tls.map(|tls| Box::new(Encryption { tls, unsent: Vec::new(), received: Vec::new() }));
        Ok((Self { encryption, ..Self::new(options, target) }, stream))
    }

    fn new(options: &Options, target: &Target) -> Self {
        let dialect = options.system.dialect();
        let mut out = Vec::new();
        dialect.greeting(&mut out);
        Self { addr: target.addr.clone(), dialect, out, buffer: BytesMut::new(), encryption: None }
    }

    pub(crate) fn addr(&self) -> &str {
        &self.addr
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.encryption.is_some()
    }

    /// The bytes that are to be sent now. The caller removes what it sends.
    pub(crate) fn outgoing(&mut self) -> Result<&mut Vec<u8>, BenchError> {
        self.dialect.before_flush(&mut self.out);
        let Some(encryption) = &mut self.encryption else { return Ok(&mut self.out) };
        let encrypted = encryption.tls.encrypt(&mut self.out, &mut encryption.unsent);
        encrypted.map_err(|source| BenchError::Connection { addr: self.addr.clone(), source })?;
        Ok(&mut encryption.unsent)
    }

    pub(crate) fn queue_get(&mut self, id: u64, key: &Key) {
        self.dialect.get(id, key, &mut self.out);
    }

    pub(crate) fn queue_set(&mut self, id: u64, key: &Key, value: &[u8], request_id: RequestId) {
        self.dialect.set(id, key, value, request_id, &mut self.out);
    }

    /// Writes what is queued, and says whether that had to wait until the system took more. If it is given up, the
    /// connection is of no use any more.
    pub(crate) async fn flush(&mut self, stream: &TcpStream) -> Result<bool, BenchError> {
        write_all(stream, self.outgoing()?).await.map_err(|source| self.failed(source))
    }

    /// Waits for bytes and hands each whole answer to `take`.
    pub(crate) async fn receive(&mut self, stream: &mut TcpStream, take: impl FnMut(Answer)) -> Result<(), BenchError> {
        if self.read(stream).await.map_err(|source| self.failed(source))? == 0 {
            return Err(self.failed(std::io::ErrorKind::UnexpectedEof.into()));
        }
        self.came(&[], take)
    }

    /// Reads from the socket into `buffer`. Returns 0 at the end of the stream.
    async fn read(&mut self, stream: &mut TcpStream) -> std::io::Result<usize> {
        self.buffer.reserve(READ_BYTES);
        let Some(encryption) = &mut self.encryption else { return stream.read_buf(&mut self.buffer).await };
        encryption.received.clear();
        encryption.received.reserve(READ_BYTES);
        let count = stream.read_buf(&mut encryption.received).await?;
        encryption.tls.decrypt(&encryption.received, &mut self.buffer)?;
        Ok(count)
    }

    /// Adds bytes to what has come in, and hands each whole answer to `take`.
    pub(crate) fn came(&mut self, bytes: &[u8], mut take: impl FnMut(Answer)) -> Result<(), BenchError> {
        match &mut self.encryption {
            None => self.buffer.extend_from_slice(bytes),
            Some(_) if bytes.is_empty() => {}
            Some(encryption) => {
                encryption.tls.decrypt(bytes, &mut self.buffer).map_err(|source| self.failed(source))?;
            }
        }
        loop {
            match self.dialect.answer(&mut self.buffer, &mut self.out) {
                Ok(Some(answer)) => take(answer),
                Ok(None) => return Ok(()),
                Err(why) => return Err(BenchError::Answer { addr: self.addr.clone(), why }),
            }
        }
    }

    pub(crate) fn failed(&self, source: std::io::Error) -> BenchError {
        BenchError::Connection { addr: self.addr.clone(), source }
    }
}

/// Writes and removes all bytes. Returns whether the socket was full in between.
async fn write_all(stream: &TcpStream, bytes: &mut Vec<u8>) -> std::io::Result<bool> {
    let (mut written, mut has_waited) = (0, false);
    while written < bytes.len() {
        match stream.try_write(&bytes[written..]) {
            Ok(count) => written += count,
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                has_waited = true;
                stream.writable().await?;
            }
            Err(error) => return Err(error),
        }
    }
    bytes.clear();
    Ok(has_waited)
}

/// The connections of one client: one, or one to each server, where writes go to whoever leads their key. A client of Star that reads
/// and writes has one more, as our clients do.
#[derive(Debug)]
pub(crate) struct Connections {
    pub(crate) all: Vec<Connection>,
    /// Their sockets, unless a ring has taken them.
    pub(crate) streams: Vec<TcpStream>,
    /// What reads take.
    reads: usize,
    /// What a write without a server of its own takes.
    writes: usize,
}

impl Connections {
    /// Client `number`'s connections: to its own server alone, or to all.
    pub(crate) async fn dial(options: &Options, number: usize, all: bool) -> Result<Self, BenchError> {
        let targets = &options.targets;
        let own = number % targets.len();
        let (reached, reads) = if all { (&targets[..], own) } else { (&targets[own..=own], 0) };
        let mut connections = Vec::new();
        for target in reached {
            connections.push(fill::dial(options, target).await?);
        }
        let mut writes = reads;
        if options.system == System::Star && options.read_share > 0.0 && options.read_share < 1.0 {
            writes = connections.len();
            connections.push(fill::dial(options, &targets[own]).await?);
        }
        let (all, streams) = connections.into_iter().unzip();
        Ok(Self { all, streams, reads, writes })
    }

    /// Creates client `number`'s connections to all servers, for a caller that moves the bytes itself.
    pub(crate) fn without_sockets(options: &Options, number: usize) -> Self {
        let all = options.targets.iter().map(|target| Connection::new(options, target)).collect();
        let own = number % options.targets.len();
        Self { all, streams: Vec::new(), reads: own, writes: own }
    }

    /// The connection for reads.
    pub(crate) fn for_reads(&mut self) -> &mut Connection {
        &mut self.all[self.reads]
    }

    /// The connection for writes to this server, or to the client's own: never the one for reads, if the client has another.
    pub(crate) fn for_writes(&mut self, target: Option<usize>) -> &mut Connection {
        let other = target.filter(|target| *target != self.reads);
        &mut self.all[other.unwrap_or(self.writes)]
    }

    /// Writes what is queued, as [`Connection::flush`] does.
    pub(crate) async fn flush(&mut self) -> Result<bool, BenchError> {
        let mut has_waited = false;
        for (connection, stream) in self.all.iter_mut().zip(&self.streams) {
            has_waited |= connection.flush(stream).await?;
        }
        Ok(has_waited)
    }

    /// Waits for bytes on any of them and hands each whole answer to `take`.
    pub(crate) async fn receive(&mut self, take: impl FnMut(Answer)) -> Result<(), BenchError> {
        let first = match self.all.len() {
            1 => 0,
            _ => poll_fn(|cx| self.poll_first(cx)).await,
        };
        self.all[first].receive(&mut self.streams[first], take).await
    }

    fn poll_first(&self, cx: &mut Context<'_>) -> Poll<usize> {
        // An error shows when it is read.
        match self.streams.iter().position(|stream| stream.poll_read_ready(cx).is_ready()) {
            Some(first) => Poll::Ready(first),
            None => Poll::Pending,
        }
    }
}
