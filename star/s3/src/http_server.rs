//! Accepts and serves HTTP/1 connections, for the gateway and for the admin port of the program `star`. It is not part of the API.

mod fair_socket;

use std::{
    convert::Infallible,
    error::Error,
    io,
    net::{SocketAddr, TcpStream},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt;
use hyper::{
    Request, Response,
    body::{Body, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tokio_io_timeout::TimeoutWriter;
use tracing::warn;

pub(crate) use self::fair_socket::buffer_bytes;
use self::fair_socket::{FairReader, FairSocket};

/// A listener with a limit on its open connections. Further connections wait in the backlog.
#[derive(Debug)]
pub struct Acceptor {
    listener: TcpListener,
    slots: Arc<Semaphore>,
    retry_after: Duration,
}

/// An accepted connection. It belongs to no runtime yet, so any thread can serve it.
#[derive(Debug)]
pub struct Connection {
    /// The accepted socket.
    pub socket: TcpStream,
    /// The client's address.
    pub peer: SocketAddr,
    /// Counts the connection against the limit until it is dropped.
    pub slot: OwnedSemaphorePermit,
}

impl Acceptor {
    /// Creates an acceptor that pauses for `retry_after` when the kernel reports an error.
    pub fn new(listener: TcpListener, connections_max: usize, retry_after: Duration) -> Self {
        Self { listener, slots: Arc::new(Semaphore::new(connections_max)), retry_after }
    }

    /// Waits for a free slot, and then for a connection.
    pub async fn accept(&self) -> Connection {
        let slot = Arc::clone(&self.slots).acquire_owned().await.expect("the semaphore is never closed");
        loop {
            match self.listener.accept().await.and_then(|(socket, peer)| Ok((socket.into_std()?, peer))) {
                Ok((socket, peer)) => return Connection { socket, peer, slot },
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                // Most likely the process has no free file descriptor.
                Err(error) => {
                    warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(self.retry_after).await;
                }
            }
        }
    }
}

/// Registers a socket with this thread's runtime. A write fails when it makes no progress for `write_timeout`.
pub fn register(socket: TcpStream, write_timeout: Duration) -> io::Result<impl AsyncRead + AsyncWrite + Unpin> {
    socket.set_nodelay(true)?;
    let mut stream = TimeoutWriter::new(FairSocket::new(tokio::net::TcpStream::from_std(socket)?));
    stream.set_timeout(Some(write_timeout));
    Ok(Box::pin(stream))
}

/// The most that a connection buffers of a request's URL and headers, or of its trailers.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Returns the options for [`serve`]. `header_timeout` also ends a connection that is idle between requests.
pub fn options(header_timeout: Duration) -> http1::Builder {
    let mut options = http1::Builder::new();
    // With `half_close`, a client that disconnects does not cancel an operation between two of its writes.
    // An interrupted upload runs to its error, and releases its chunks.
    options.timer(TokioTimer::new()).header_read_timeout(header_timeout).half_close(true);
    options.max_header_size(HEAD_BYTES_MAX);
    options
}

/// Serves a connection until it ends. Once `stopping` completes, it only finishes the request in flight.
pub async fn serve<F, B>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    options: &http1::Builder,
    respond: impl Fn(Request<Incoming>) -> F,
    stopping: impl Future<Output = ()>,
) -> io::Result<()>
where
    F: Future<Output = Response<B>>,
    B: Body<Error: Into<Box<dyn Error + Send + Sync>>> + 'static,
{
    let service = service_fn(|request| respond(request).map(Ok::<_, Infallible>));
    let mut connection = pin!(options.serve_connection(TokioIo::new(FairReader(stream)), service));
    tokio::select! {
        biased;
        ended = &mut connection => return ended.map_err(io::Error::other),
        () = stopping => connection.as_mut().graceful_shutdown(),
    }
    connection.await.map_err(io::Error::other)
}
