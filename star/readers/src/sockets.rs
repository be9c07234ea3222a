//! What a reader thread needs of the system: many sockets that are read from and written to. `uring.rs` and `epoll.rs` have it.

use std::{io, net::TcpStream, time::Duration};

/// A buffer that has grown beyond this is given back once it was sent.
pub(crate) const KEPT_BYTES_MAX: usize = 64 << 10;

/// Sockets, each at a place of its own.
pub trait Sockets {
    /// From now on what comes in on a socket is told of. Gives it back where there is no room for it.
    fn add(&mut self, place: usize, stream: TcpStream) -> Result<(), TcpStream>;

    /// Sends `bytes`, all or as much as the socket takes now, and leaves `bytes` empty. At most once for a socket between two
    /// calls of [`Self::wait`].
    fn send(&mut self, place: usize, bytes: &mut Vec<u8>);

    /// No more is to be read: soon [`Event::Over`] gives the socket back.
    fn leave(&mut self, place: usize);

    /// Waits until there is news, or until the time is over.
    fn wait(&mut self, limit: Duration, tell: &mut dyn FnMut(Event<'_>)) -> io::Result<()>;
}

/// News of a socket.
#[derive(Debug)]
pub enum Event<'a> {
    /// These bytes have come in.
    Came(usize, &'a [u8]),
    /// The socket did not take these bytes, the last ones of what was to be sent. Comes before anything else of the socket.
    Unsent(usize, &'a [u8]),
    /// Nothing more comes, because the client has gone (true) or because of [`Sockets::leave`]. The place is free.
    Over(usize, TcpStream, bool),
}
