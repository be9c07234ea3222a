//! Has each HTTP connection buffer only its equal part of the connections' share of the memory budget.
//!
//! The kernel lets a send buffer grow to several MiB, and a container pays for it. hyper's read buffer grows to the size of its reads.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    task::{Context, Poll, ready},
};

use socket2::SockRef;
use star_core::memory::{Budget, Consumer, Gauge};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

const BUFFER_BYTES_MIN: usize = 16 << 10;
/// The kernel's default limit of a send buffer.
const BUFFER_BYTES_MAX: usize = 4 << 20;

/// What a connection with a transfer takes at the least, without TLS. Only the status uses it.
const CONNECTION_BYTES: u64 = 40 << 10;

static OPEN_SOCKETS: AtomicUsize = AtomicUsize::new(0);

/// Returns what one connection may buffer now. It is a power of two, so that it rarely changes.
pub(crate) fn buffer_bytes() -> usize {
    let part = Budget::current().share(Consumer::Connections) as usize / OPEN_SOCKETS.load(Relaxed).max(1);
    1 << part.clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX).ilog2()
}

/// Limits the bytes that wait in the kernel.
#[derive(Debug)]
pub(super) struct FairSocket {
    socket: TcpStream,
    /// The limit on unsent bytes that the kernel has.
    unsent_bytes_max: usize,
    _memory: Gauge,
}

impl FairSocket {
    pub(super) fn new(socket: TcpStream) -> Self {
        OPEN_SOCKETS.fetch_add(1, Relaxed);
        let mut memory = Gauge::new(Consumer::Connections);
        memory.set(CONNECTION_BYTES);
        Self { socket, unsent_bytes_max: BUFFER_BYTES_MAX, _memory: memory }
    }

    /// Returns the socket for a write. Bytes in flight do not count towards its limit, so a distant client that is fast stays fast.
    fn for_write(&mut self) -> Pin<&mut TcpStream> {
        let bytes = buffer_bytes();
        if bytes != self.unsent_bytes_max {
            self.unsent_bytes_max = bytes;
            // A sandbox may lack the option.
            let _ = SockRef::from(&self.socket).set_tcp_notsent_lowat(bytes as u32);
        }
        Pin::new(&mut self.socket)
    }
}

impl Drop for FairSocket {
    fn drop(&mut self) {
        OPEN_SOCKETS.fetch_sub(1, Relaxed);
    }
}

impl AsyncRead for FairSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for FairSocket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.for_write().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.for_write().poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

/// Limits the length of each read. It goes around TLS, which fills a buffer from many reads of the socket.
#[derive(Debug)]
pub(super) struct FairReader<R>(pub(super) R);

impl<R: AsyncRead + Unpin> AsyncRead for FairReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let reader = Pin::new(&mut self.0);
        // hyper doubles its buffer after a read that fills it.
        let bytes = buffer_bytes() - 1;
        if buffer.remaining() <= bytes {
            return reader.poll_read(context, buffer);
        }
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(bytes));
        ready!(reader.poll_read(context, &mut part))?;
        let read_bytes = part.filled().len();
        buffer.advance(read_bytes);
        Poll::Ready(Ok(()))
    }
}

impl<R: AsyncWrite + Unpin> AsyncWrite for FairReader<R> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
