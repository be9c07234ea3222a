//! A reader thread's socket I/O ([`Sockets`]) on `epoll`, for hosts that forbid `io_uring`, as many containers do.

use std::{
    io::{self, ErrorKind, Read, Write},
    net::TcpStream,
    sync::Arc,
    time::Duration,
};

use rustix::{
    event::{Timespec, epoll},
    fd::OwnedFd,
    io::Errno,
};

use crate::sockets::{Event, Sockets};

/// The size of one read from a socket.
const READ_BYTES: usize = 16 << 10;

/// The epoll token of the wake-up eventfd.
const WAKEUP: u64 = u64::MAX;

pub(crate) struct Epoll {
    interest: OwnedFd,
    wakeup: Arc<OwnedFd>,
    streams: Vec<Option<TcpStream>>,
    /// Bytes that sockets did not accept, by slot.
    unsent: Vec<(usize, Vec<u8>)>,
    /// The slots to release in the next wait.
    leaving: Vec<usize>,
    ready: Vec<epoll::Event>,
    buffer: Vec<u8>,
}

impl Epoll {
    pub(crate) fn new(wakeup: Arc<OwnedFd>) -> io::Result<Self> {
        let interest = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        epoll::add(&interest, &wakeup, epoll::EventData::new_u64(WAKEUP), epoll::EventFlags::IN)?;
        Ok(Self {
            interest,
            wakeup,
            streams: Vec::new(),
            unsent: Vec::new(),
            leaving: Vec::new(),
            ready: Vec::with_capacity(256),
            buffer: vec![0; READ_BYTES],
        })
    }

    fn take(&mut self, slot: usize) -> Option<TcpStream> {
        let stream = self.streams[slot].take()?;
        // This fails only if the socket is no longer registered.
        let _ = epoll::delete(&self.interest, &stream);
        Some(stream)
    }
}

impl Sockets for Epoll {
    fn add(&mut self, slot: usize, stream: TcpStream) -> Result<(), TcpStream> {
        if epoll::add(&self.interest, &stream, epoll::EventData::new_u64(slot as u64), epoll::EventFlags::IN).is_err() {
            return Err(stream);
        }
        if slot >= self.streams.len() {
            self.streams.resize_with(slot + 1, || None);
        }
        self.streams[slot] = Some(stream);
        Ok(())
    }

    fn send(&mut self, slot: usize, bytes: &mut Vec<u8>) {
        let Some(stream) = &mut self.streams[slot] else { return };
        // After an error the socket is full or broken. The next read reports a broken one.
        let written = stream.write(bytes).unwrap_or_default();
        if written < bytes.len() {
            self.unsent.push((slot, bytes[written..].to_vec()));
        }
        bytes.clear();
    }

    fn leave(&mut self, slot: usize) {
        self.leaving.push(slot);
    }

    fn wait(&mut self, limit: Duration, on_event: &mut dyn FnMut(Event<'_>)) -> io::Result<()> {
        let limit = if self.unsent.is_empty() && self.leaving.is_empty() { limit } else { Duration::ZERO };
        for (slot, bytes) in self.unsent.drain(..) {
            on_event(Event::Unsent(slot, &bytes));
        }
        for slot in std::mem::take(&mut self.leaving) {
            if let Some(stream) = self.take(slot) {
                on_event(Event::Over(slot, stream, false));
            }
        }
        let limit = Timespec { tv_sec: limit.as_secs() as i64, tv_nsec: limit.subsec_nanos().into() };
        self.ready.clear();
        match epoll::wait(&self.interest, rustix::buffer::spare_capacity(&mut self.ready), Some(&limit)) {
            // EINTR: the process was stopped and continued.
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        for ready in std::mem::take(&mut self.ready) {
            let slot = ready.data.u64();
            if slot == WAKEUP {
                let _ = rustix::io::read(&self.wakeup, &mut [0; 8]);
                continue;
            }
            let slot = slot as usize;
            let Some(stream) = &mut self.streams[slot] else { continue };
            match stream.read(&mut self.buffer) {
                Ok(count) if count > 0 => on_event(Event::Came(slot, &self.buffer[..count])),
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                _ => {
                    if let Some(stream) = self.take(slot) {
                        on_event(Event::Over(slot, stream, true));
                    }
                }
            }
        }
        self.ready.reserve(256);
        Ok(())
    }
}
