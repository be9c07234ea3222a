//! A server's connection: a pair of TCP sockets. The server works on one, and the modelled network on the other, at no charge.

use std::{
    collections::VecDeque,
    io::{self, ErrorKind, IoSlice, Read, Write},
    net::{TcpListener, TcpStream},
    os::fd::OwnedFd,
};

use bytes::{Buf, Bytes, BytesMut};
use rustix::{
    event::epoll,
    net::{SendFlags, send},
};
use star_core::message::frame::{Decoder, Frame};

/// The least space of the input buffer before a read.
const READ_BYTES_MIN: usize = 4 << 10;
/// The most that one turn reads.
const READ_BYTES_MAX: usize = 512 << 10;
/// Values of at least this size are queued by reference, as a real server does.
const SHARED_BYTES_MIN: usize = 16 << 10;
const FRAME_BYTES_MAX: u64 = 128 << 20;

pub(super) struct Socket {
    /// The server's socket, which never blocks.
    own: TcpStream,
    /// The network's socket.
    far: TcpStream,
    /// Bytes that have arrived, and are not yet in the server's socket.
    arrived: VecDeque<Bytes>,
    /// The number of bytes in the server's socket.
    unread_bytes: usize,
    input: BytesMut,
    decoder: Decoder,
    /// The output that precedes `output`.
    queued: VecDeque<Bytes>,
    pub(super) output: Vec<u8>,
}

impl Socket {
    /// Connects a pair through `listener`, and adds the server's socket to an epoll set with this key.
    pub(super) fn open(listener: &TcpListener, epoll: &OwnedFd, key: usize) -> io::Result<Self> {
        let far = TcpStream::connect(listener.local_addr()?)?;
        let own = loop {
            let (own, from) = listener.accept()?;
            if from == far.local_addr()? {
                break own;
            }
        };
        far.set_nodelay(true)?;
        own.set_nodelay(true)?;
        own.set_nonblocking(true)?;
        epoll::add(epoll, &own, epoll::EventData::new_u64(key as u64), epoll::EventFlags::IN)?;
        Ok(Self {
            own,
            far,
            arrived: VecDeque::new(),
            unread_bytes: 0,
            input: BytesMut::new(),
            decoder: Decoder::new(FRAME_BYTES_MAX),
            queued: VecDeque::new(),
            output: Vec::new(),
        })
    }

    pub(super) fn has_input(&self) -> bool {
        self.unread_bytes > 0 || !self.arrived.is_empty()
    }

    pub(super) fn has_output(&self) -> bool {
        !self.output.is_empty() || !self.queued.is_empty()
    }

    pub(super) fn arrive(&mut self, bytes: Bytes) {
        self.arrived.push_back(bytes);
    }

    /// Moves the bytes that have arrived into the server's socket, as far as it takes them.
    pub(super) fn deliver(&mut self) -> io::Result<()> {
        while let Some(bytes) = self.arrived.front_mut() {
            let count = or_blocked(send(&self.far, bytes, SendFlags::DONTWAIT).map_err(io::Error::from))?;
            self.unread_bytes += count;
            bytes.advance(count);
            if !bytes.is_empty() {
                break;
            }
            self.arrived.pop_front();
        }
        Ok(())
    }

    /// Takes bytes that the server has written off the network's socket.
    pub(super) fn collect(&mut self, count: usize) -> io::Result<Bytes> {
        let mut bytes = vec![0; count];
        self.far.read_exact(&mut bytes)?;
        Ok(bytes.into())
    }

    /// Reads with one system call.
    pub(super) fn read(&mut self) -> io::Result<()> {
        let filled = self.input.len();
        let wanted = self.unread_bytes.min(READ_BYTES_MAX);
        self.input.reserve(wanted.max(self.decoder.wanted_bytes(&self.input)).max(READ_BYTES_MIN));
        self.input.resize(filled + wanted, 0);
        let count = or_blocked(self.own.read(&mut self.input[filled..]))?;
        self.input.truncate(filled + count);
        self.unread_bytes -= count;
        Ok(())
    }

    pub(super) fn next_frame(&mut self) -> io::Result<Option<Frame>> {
        self.decoder.decode(&mut self.input).map_err(io::Error::other)
    }

    /// Appends a frame's tail to the output.
    pub(super) fn push_tail(&mut self, tail: &Bytes) {
        if tail.len() < SHARED_BYTES_MIN {
            self.output.extend_from_slice(tail);
        } else {
            self.queued.extend([std::mem::take(&mut self.output).into(), tail.clone()]);
        }
    }

    /// Writes with one system call, and returns how many bytes the socket has taken.
    pub(super) fn write(&mut self) -> io::Result<usize> {
        let written = or_blocked(if self.queued.is_empty() {
            self.own.write(&self.output)
        } else {
            let parts = self.queued.iter().map(|bytes| &bytes[..]).chain([&self.output[..]]);
            self.own.write_vectored(&parts.map(IoSlice::new).collect::<Vec<_>>())
        })?;
        let mut left = written;
        while let Some(front) = self.queued.pop_front_if(|front| front.len() <= left) {
            left -= front.len();
        }
        match self.queued.front_mut() {
            Some(front) => front.advance(left),
            None => drop(self.output.drain(..left)),
        }
        Ok(written)
    }
}

/// Counts a call that would block as one that has moved no bytes.
fn or_blocked(result: io::Result<usize>) -> io::Result<usize> {
    result.or_else(|error| if error.kind() == ErrorKind::WouldBlock { Ok(0) } else { Err(error) })
}
