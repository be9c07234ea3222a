//! The interface through which a reader thread does I/O on many sockets. `uring.rs` and `epoll.rs` implement it.

use std::{io, net::TcpStream, time::Duration};

/// A buffer that has grown beyond this size is freed after use.
pub(crate) const KEPT_BYTES_MAX: usize = 64 << 10;

/// A set of sockets, each in a numbered slot.
pub trait Sockets {
    /// Registers a socket and starts receiving from it. Returns the socket if it cannot be registered.
    fn add(&mut self, slot: usize, stream: TcpStream) -> Result<(), TcpStream>;

    /// Sends as much of `bytes` as the socket accepts without blocking, and leaves `bytes` empty. Call this at most once per socket
    /// between two calls of [`Self::wait`].
    fn send(&mut self, slot: usize, bytes: &mut Vec<u8>);

    /// Stops receiving from a socket. A later [`Event::Over`] returns it.
    fn leave(&mut self, slot: usize);

    /// Waits up to `limit` for events, and passes each to `on_event`.
    fn wait(&mut self, limit: Duration, on_event: &mut dyn FnMut(Event<'_>)) -> io::Result<()>;
}

/// An event on a socket. The first field of each variant is the socket's slot.
#[derive(Debug)]
pub enum Event<'a> {
    /// These bytes were received.
    Came(usize, &'a [u8]),
    /// The socket did not accept these bytes, the tail of the last send. Precedes any other event of the socket.
    Unsent(usize, &'a [u8]),
    /// Receiving has ended, because the client closed the connection (true) or after [`Sockets::leave`] (false). The slot is free.
    Over(usize, TcpStream, bool),
}
