//! Sockets by `io_uring`: what is to be sent and what has come in goes through memory that is shared with the system, and one call
//! serves many sockets.
//!
//! A socket is read from until somebody says otherwise: the system puts what comes into the next free buffer. Whatever is sent is sent,
//! or not, before the call that hands it over returns. The system tells only of what was not.

use std::{fmt, io, net::TcpStream, os::fd::AsRawFd, rc::Rc, sync::Arc, time::Duration};

use io_uring::{
    EnterFlags, IoUring, cqueue, opcode,
    squeue::{self, Flags},
    types::{self, CancelBuilder, Fixed, SubmitArgs, Timespec},
};
use memmap2::MmapMut;
use rustix::{fd::OwnedFd, io::Errno};

use tracing::error;

use crate::sockets::{Event, KEPT_BYTES_MAX, Sockets};

/// Buffers for what comes in, a power of two. With few of them, they stay in the processor's cache.
const BUFFERS: u16 = 256;
const BUFFER_BYTES: usize = 4 << 10;
/// From one buffer to the next: at multiples of 4 KiB they would push each other out of the cache.
const STRIDE: usize = BUFFER_BYTES + 64;
/// The name of these buffers.
const GROUP: u16 = 0;

/// More connections than this stay with the server's thread.
const CONNECTIONS_MAX: usize = 1 << 16;
const REQUESTS: u32 = 1024;
const COMPLETIONS: u32 = 4096;

/// What a completion is about, beside the place: nothing for what has come in.
const SEND: u64 = 1 << 32;
const CANCEL: u64 = 1 << 33;
const BELL: u64 = 1 << 34;

/// Sockets that one thread serves through a ring.
pub struct Uring {
    ring: IoUring,
    buffers: Buffers,
    places: Vec<Place>,
    connections_max: usize,
    bell: Arc<OwnedFd>,
    done: Vec<(u64, i32, u32)>,
    /// Places whose receiving begins again once the buffers are given back. Earlier, the same ones would find none each time.
    again: Vec<usize>,
    /// Places from which much was sent: there may be thousands, so that memory is given back.
    large: Vec<usize>,
    /// Requests that wait for something to happen: the bell's, and one for each socket.
    waiting: usize,
    /// Nothing more is to be waited for.
    is_over: bool,
}

#[derive(Default)]
struct Place {
    stream: Option<TcpStream>,
    /// What the system was last given to send. It has read that when [`Uring::submit_all`] returns.
    sending: Vec<u8>,
    leaves: bool,
}

impl Uring {
    /// A ring for the current thread. A write to the event file `bell` ends a wait. Fails where the system forbids `io_uring`.
    pub fn new(connections_max: usize, bell: Arc<OwnedFd>) -> io::Result<Self> {
        let connections_max = connections_max.min(CONNECTIONS_MAX);
        let ring =
            IoUring::builder().setup_cqsize(COMPLETIONS).setup_single_issuer().setup_defer_taskrun().build(REQUESTS)?;
        ring.submitter().register_files_sparse(connections_max as u32)?;
        let buffers = Buffers::new(&ring)?;
        let mut new = Self {
            ring,
            buffers,
            places: Vec::new(),
            connections_max,
            bell,
            done: Vec::new(),
            again: Vec::new(),
            large: Vec::new(),
            waiting: 0,
            is_over: false,
        };
        new.hear_the_bell();
        new.submit()?;
        Ok(new)
    }

    #[allow(unsafe_code, reason = "the system reads and writes memory that the requests name")]
    fn push(&mut self, request: &squeue::Entry) {
        // SAFETY: requests to receive name the buffers, which stay until all requests have ended (see `drop`). Requests to send
        // name `Place::sending`, which is not touched before they have ended, in the next call of `submit_all`.
        while unsafe { self.ring.submission().push(request).is_err() } {
            // There is room once the system has taken what waits. If that fails, so does the next wait, and the thread ends.
            if self.submit().is_err() {
                return;
            }
        }
    }

    fn submit(&self) -> io::Result<()> {
        match self.ring.submit() {
            Err(error) if !is_passing(&error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Submits every queued request, waits up to `limit` for a completion, and collects the completions.
    ///
    /// A call that fails with `EAGAIN` or `EBUSY` leaves requests in the queue. They point into send buffers, which the caller frees
    /// or reuses next. So this returns only when the queue is empty.
    fn submit_all(&mut self, limit: Duration, done: &mut Vec<(u64, i32, u32)>) -> io::Result<()> {
        let limit = Timespec::from(limit);
        let args = SubmitArgs::new().timespec(&limit);
        // Without the flag the kernel counts an idle reader thread as iowait.
        let flags = if self.ring.params().is_feature_no_iowait() { EnterFlags::NO_IOWAIT } else { EnterFlags::empty() };
        loop {
            match self.ring.submitter().submit_with_args_and_flags(usize::from(done.is_empty()), &args, flags) {
                Err(error) if !is_passing(&error) => return Err(error),
                _ => {}
            }
            done.extend(self.ring.completion().map(|one| (one.user_data(), one.result(), one.flags())));
            if self.ring.submission().is_empty() {
                return Ok(());
            }
            std::thread::yield_now();
        }
    }

    fn hear_the_bell(&mut self) {
        let poll = opcode::PollAdd::new(types::Fd(self.bell.as_raw_fd()), libc::POLLIN as u32);
        self.push(&poll.build().user_data(BELL));
        self.waiting += 1;
    }

    fn receive(&mut self, place: usize) {
        self.push(&opcode::RecvMulti::new(Fixed(place as u32), GROUP).build().user_data(place as u64));
        self.waiting += 1;
    }

    /// Takes a socket out whose receiving has ended.
    fn take(&mut self, place: usize) -> Option<TcpStream> {
        // The system keeps a socket open as long as it is in this table.
        let _ = self.ring.submitter().register_files_update(place as u32, &[-1]);
        std::mem::take(&mut self.places[place]).stream
    }

    fn received(&mut self, place: usize, result: i32, flags: u32, tell: &mut dyn FnMut(Event<'_>)) {
        if let Some(buffer) = cqueue::buffer_select(flags) {
            tell(Event::Came(place, self.buffers.bytes(buffer, usize::try_from(result).unwrap_or(0))));
            self.buffers.give(buffer);
        }
        if cqueue::more(flags) {
            return;
        }
        self.waiting -= 1;
        let is_short_of_buffers = result == -Errno::NOBUFS.raw_os_error();
        let was_asked_to = result == -Errno::CANCELED.raw_os_error();
        let leaves = self.places[place].leaves;
        if result > 0 || is_short_of_buffers || was_asked_to {
            if !leaves && !self.is_over {
                return self.again.push(place);
            }
            if let Some(stream) = self.take(place) {
                tell(Event::Over(place, stream, false));
            }
        } else if let Some(stream) = self.take(place) {
            tell(Event::Over(place, stream, true));
        }
    }
}

impl Sockets for Uring {
    fn add(&mut self, place: usize, stream: TcpStream) -> Result<(), TcpStream> {
        let is_added = place < self.connections_max
            && self.ring.submitter().register_files_update(place as u32, &[stream.as_raw_fd()]).is_ok();
        if !is_added {
            return Err(stream);
        }
        if place >= self.places.len() {
            self.places.resize_with(place + 1, Place::default);
        }
        self.places[place].stream = Some(stream);
        self.receive(place);
        Ok(())
    }

    fn send(&mut self, place: usize, bytes: &mut Vec<u8>) {
        let sending = &mut self.places[place].sending;
        std::mem::swap(sending, bytes);
        bytes.clear();
        if sending.capacity() > KEPT_BYTES_MAX {
            self.large.push(place);
        }
        // Without waiting: so it ends at once. All of it: else the system would not tell of the rest.
        let flags = libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT | libc::MSG_WAITALL;
        let send = opcode::Send::new(Fixed(place as u32), sending.as_ptr(), sending.len() as u32).flags(flags);
        self.push(&send.build().user_data(SEND | place as u64).flags(Flags::SKIP_SUCCESS));
    }

    fn leave(&mut self, place: usize) {
        self.places[place].leaves = true;
        self.push(&opcode::AsyncCancel::new(place as u64).build().user_data(CANCEL).flags(Flags::SKIP_SUCCESS));
    }

    fn wait(&mut self, limit: Duration, tell: &mut dyn FnMut(Event<'_>)) -> io::Result<()> {
        let mut done = std::mem::take(&mut self.done);
        self.submit_all(limit, &mut done)?;
        for (about, result, flags) in done.drain(..) {
            let place = about as u32 as usize;
            if about & SEND != 0 {
                let sent = usize::try_from(result).unwrap_or(0);
                tell(Event::Unsent(place, &self.places[place].sending[sent..]));
            } else if about & BELL != 0 {
                self.waiting -= 1;
                if !self.is_over {
                    let _ = rustix::io::read(&self.bell, &mut [0; 8]);
                    self.hear_the_bell();
                }
            } else if about & CANCEL == 0 {
                self.received(place, result, flags, tell);
            }
        }
        self.done = done;
        for place in self.large.drain(..) {
            self.places[place].sending = Vec::new();
        }
        self.buffers.publish();
        for place in std::mem::take(&mut self.again) {
            self.receive(place);
        }
        Ok(())
    }
}

impl fmt::Debug for Uring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Uring").field("waiting", &self.waiting).finish_non_exhaustive()
    }
}

impl Drop for Uring {
    fn drop(&mut self) {
        // The buffers may go only when nothing is received any more.
        self.is_over = true;
        while self.waiting > 0 {
            let _ = self.ring.submitter().register_sync_cancel(None, CancelBuilder::any());
            if let Err(error) = self.wait(Duration::from_millis(100), &mut |_| {}) {
                error!(%error, "io_uring does not end what it receives");
                return self.buffers.leak();
            }
        }
    }
}

/// Whether a call has to be made again: the time is over, a signal has come, or completions are to be taken first.
fn is_passing(error: &io::Error) -> bool {
    let passing = [Errno::TIME, Errno::INTR, Errno::BUSY, Errno::AGAIN].map(Errno::raw_os_error);
    error.raw_os_error().is_some_and(|code| passing.contains(&code))
}

/// Buffers that the system fills by itself, and that are given back to it.
struct Buffers {
    /// First the free ones, as a ring of entries for the system, which begins with a page. Then the buffers.
    memory: Rc<MmapMut>,
    /// How many were given to the system, ever.
    given: u16,
}

impl Buffers {
    const ENTRIES_BYTES: usize = BUFFERS as usize * size_of::<types::BufRingEntry>();

    #[allow(unsafe_code, reason = "the system fills the memory by itself")]
    fn new(ring: &IoUring) -> io::Result<Self> {
        let memory = MmapMut::map_anon(Self::ENTRIES_BYTES + usize::from(BUFFERS) * STRIDE)?;
        // SAFETY: the memory stays until nothing is received any more (see `Uring::drop`).
        unsafe { ring.submitter().register_buf_ring_with_flags(memory.as_ptr() as u64, BUFFERS, GROUP, 0)? };
        let mut new = Self { memory: Rc::new(memory), given: 0 };
        (0..BUFFERS).for_each(|buffer| new.give(buffer));
        new.publish();
        Ok(new)
    }

    fn bytes(&self, buffer: u16, count: usize) -> &[u8] {
        &self.memory[Self::ENTRIES_BYTES + usize::from(buffer) * STRIDE..][..count]
    }

    /// The system may fill a buffer again, once that is published.
    #[allow(unsafe_code, reason = "the entries are read by the system")]
    fn give(&mut self, buffer: u16) {
        #[allow(clippy::cast_ptr_alignment, reason = "the memory begins with a page")]
        let entries = self.memory.as_ptr().cast_mut().cast::<types::BufRingEntry>();
        let place = usize::from(self.given % BUFFERS);
        // SAFETY: the memory begins with so many entries, and any bytes are one. Nobody has a reference to them, and the system does
        // not read this one before it is published.
        let entry = unsafe { &mut *entries.add(place) };
        entry.set_addr(self.bytes(buffer, 0).as_ptr() as u64);
        entry.set_len(BUFFER_BYTES as u32);
        entry.set_bid(buffer);
        self.given = self.given.wrapping_add(1);
    }

    #[allow(unsafe_code, reason = "the entries are read by the system")]
    fn publish(&self) {
        // SAFETY: the pointer is that of the first entry, and all up to this one are filled in.
        unsafe { types::BufRingEntry::publish_tail(self.memory.as_ptr().cast(), self.given) };
    }

    /// The memory is never given back.
    fn leak(&self) {
        std::mem::forget(Rc::clone(&self.memory));
    }
}
