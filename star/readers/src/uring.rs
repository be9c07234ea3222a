//! A reader thread's socket I/O ([`Sockets`]) on `io_uring`: one system call sends and receives for many sockets.
//!
//! Each socket has a multishot receive, which fills buffers from a ring of provided buffers until it is cancelled. Sends do not block, so
//! each has ended when the call that submits it returns. Only failed or short sends produce a completion.
//!
//! Since Linux 6.1.39, a thread that waits in the ring while requests are pending counts as iowait. Linux 6.15 has a flag that turns this
//! off. On older kernels an idle thread waits in `poll` instead.

use std::{fmt, io, net::TcpStream, os::fd::AsRawFd, rc::Rc, sync::Arc, time::Duration};

use io_uring::{
    EnterFlags, IoUring, cqueue, opcode,
    squeue::{self, Flags},
    types::{self, CancelBuilder, Fixed, SubmitArgs, Timespec},
};
use memmap2::MmapMut;
use rustix::{
    event::{EventfdFlags, PollFd, PollFlags, eventfd, poll},
    fd::OwnedFd,
    io::Errno,
};

use tracing::error;

use crate::sockets::{Event, KEPT_BYTES_MAX, Sockets};

/// The number of receive buffers, a power of two. It is small so that they stay in the CPU cache.
const BUFFERS: u16 = 256;
const BUFFER_BYTES: usize = 4 << 10;
/// The distance between buffers. At multiples of 4 KiB they would evict each other from the cache.
const STRIDE: usize = BUFFER_BYTES + 64;
/// The id of the buffer group.
const GROUP: u16 = 0;

/// Connections beyond this number stay with the server's thread.
const CONNECTIONS_MAX: usize = 1 << 16;
const SUBMISSION_ENTRIES: u32 = 1024;
const COMPLETION_ENTRIES: u32 = 4096;

/// A thread counts as idle after this long without a completion. A busy thread never pays for the extra system calls of `poll`.
const IDLE_AFTER: Duration = Duration::from_millis(10);

/// Tags in a request's `user_data`, above the slot number. A receive has no tag.
const SEND: u64 = 1 << 32;
const CANCEL: u64 = 1 << 33;
const WAKEUP: u64 = 1 << 34;

/// Sockets that one thread serves through a ring.
pub struct Uring {
    ring: IoUring,
    buffers: Buffers,
    slots: Vec<Slot>,
    connections_max: usize,
    wakeup: Arc<OwnedFd>,
    /// The eventfd through which the ring wakes an idle thread; `None` if the kernel has `NO_IOWAIT`.
    idle_signal: Option<Rc<OwnedFd>>,
    /// Whether the last wait ended without a completion.
    is_idle: bool,
    completions: Vec<Completion>,
    /// Slots whose receive is restarted after the buffers are recycled. Restarting earlier would starve the same slots each time.
    to_restart: Vec<usize>,
    /// Slots with a large send buffer, which is freed after the send because there may be thousands of connections.
    large: Vec<usize>,
    /// Pending long-lived requests: the poll of the eventfd, and one receive per socket.
    pending: usize,
    /// Set on drop: no request is restarted.
    is_closing: bool,
}

#[derive(Default)]
struct Slot {
    stream: Option<TcpStream>,
    /// The bytes of the last send. The kernel has read them when [`Uring::submit_all`] returns.
    sending: Vec<u8>,
    is_leaving: bool,
}

impl Uring {
    /// Creates a ring for the current thread. A write to the eventfd `wakeup` ends a wait. Fails if the kernel forbids `io_uring`.
    pub fn new(connections_max: usize, wakeup: Arc<OwnedFd>) -> io::Result<Self> {
        let connections_max = connections_max.min(CONNECTIONS_MAX);
        let ring = IoUring::builder()
            .setup_cqsize(COMPLETION_ENTRIES)
            .setup_single_issuer()
            .setup_defer_taskrun()
            .build(SUBMISSION_ENTRIES)?;
        ring.submitter().register_files_sparse(connections_max as u32)?;
        let buffers = Buffers::new(&ring)?;
        let idle_signal = if ring.params().is_feature_no_iowait() { None } else { Some(new_idle_signal()?) };
        let mut new = Self {
            ring,
            buffers,
            slots: Vec::new(),
            connections_max,
            wakeup,
            idle_signal,
            is_idle: false,
            completions: Vec::new(),
            to_restart: Vec::new(),
            large: Vec::new(),
            pending: 0,
            is_closing: false,
        };
        new.poll_wakeup();
        new.submit()?;
        Ok(new)
    }

    #[allow(unsafe_code, reason = "the kernel reads and writes memory that the requests point to")]
    fn push(&mut self, request: &squeue::Entry) {
        // SAFETY: receives point to the provided buffers, which live until all requests have ended (see `drop`). Sends point to
        // `Slot::sending`, which is not touched before they have ended, in the next call of `submit_all`.
        while unsafe { self.ring.submission().push(request).is_err() } {
            // Submitting frees queue entries. If it fails, so does the next wait, and the thread ends.
            if self.submit().is_err() {
                return;
            }
        }
    }

    fn submit(&self) -> io::Result<()> {
        match self.ring.submit() {
            Err(error) if !is_transient(&error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Submits every queued request, waits up to `limit` for a completion, and collects the completions.
    ///
    /// A call that fails with `EAGAIN` or `EBUSY` leaves requests in the queue. They point into send buffers, which the caller frees
    /// or reuses next. So this returns only when the queue is empty.
    fn submit_all(&mut self, limit: Duration, completions: &mut Vec<Completion>) -> io::Result<()> {
        let limit = Timespec::from(limit);
        let args = SubmitArgs::new().timespec(&limit);
        // Without the flag the kernel counts an idle reader thread as iowait.
        let flags = if self.idle_signal.is_none() { EnterFlags::NO_IOWAIT } else { EnterFlags::empty() };
        loop {
            match self.ring.submitter().submit_with_args_and_flags(usize::from(completions.is_empty()), &args, flags) {
                Err(error) if !is_transient(&error) => return Err(error),
                _ => {}
            }
            completions.extend(self.ring.completion().map(|entry| Completion {
                user_data: entry.user_data(),
                result: entry.result(),
                flags: entry.flags(),
            }));
            if self.ring.submission().is_empty() {
                return Ok(());
            }
            std::thread::yield_now();
        }
    }

    /// Does the work of [`Self::submit_all`], but waits in the ring for at most [`IDLE_AFTER`], and for the rest in `poll`.
    fn submit_all_and_poll(
        &mut self,
        signal: &OwnedFd,
        limit: Duration,
        completions: &mut Vec<Completion>,
    ) -> io::Result<()> {
        if !self.is_idle {
            self.submit_all(limit.min(IDLE_AFTER), completions)?;
        }
        if completions.is_empty() {
            // Deferred task work signals a registered eventfd, but does not wake a poll of the ring itself.
            self.ring.submitter().register_eventfd(signal.as_raw_fd())?;
            let polled = self.poll_for_completions(signal, limit, completions);
            self.ring.submitter().unregister_eventfd()?;
            let _ = rustix::io::read(signal, &mut [0; 8]);
            polled?;
        }
        self.is_idle = completions.is_empty();
        Ok(())
    }

    fn poll_for_completions(
        &mut self,
        signal: &OwnedFd,
        limit: Duration,
        completions: &mut Vec<Completion>,
    ) -> io::Result<()> {
        // Work that was queued before the eventfd was registered has not signalled it.
        self.submit_all(Duration::ZERO, completions)?;
        if !completions.is_empty() {
            return Ok(());
        }
        // The kernel delays a signal that another eventfd causes, so `wakeup` is polled directly.
        let mut files = [PollFd::new(signal, PollFlags::IN), PollFd::new(&*self.wakeup, PollFlags::IN)];
        let limit = rustix::event::Timespec { tv_sec: limit.as_secs() as i64, tv_nsec: limit.subsec_nanos().into() };
        match poll(&mut files, Some(&limit)) {
            Ok(_) | Err(Errno::INTR) => self.submit_all(Duration::ZERO, completions),
            Err(error) => Err(error.into()),
        }
    }

    fn poll_wakeup(&mut self) {
        let poll = opcode::PollAdd::new(types::Fd(self.wakeup.as_raw_fd()), libc::POLLIN as u32);
        self.push(&poll.build().user_data(WAKEUP));
        self.pending += 1;
    }

    fn receive(&mut self, slot: usize) {
        self.push(&opcode::RecvMulti::new(Fixed(slot as u32), GROUP).build().user_data(slot as u64));
        self.pending += 1;
    }

    /// Unregisters a socket whose receive has ended, and returns it.
    fn take(&mut self, slot: usize) -> Option<TcpStream> {
        // The kernel keeps a socket open while it is a registered file.
        let _ = self.ring.submitter().register_files_update(slot as u32, &[-1]);
        std::mem::take(&mut self.slots[slot]).stream
    }

    fn received(&mut self, slot: usize, result: i32, flags: u32, on_event: &mut dyn FnMut(Event<'_>)) {
        if let Some(buffer) = cqueue::buffer_select(flags) {
            on_event(Event::Came(slot, self.buffers.bytes(buffer, usize::try_from(result).unwrap_or(0))));
            self.buffers.recycle(buffer);
        }
        if cqueue::more(flags) {
            return;
        }
        self.pending -= 1;
        let is_short_of_buffers = result == -Errno::NOBUFS.raw_os_error();
        let was_cancelled = result == -Errno::CANCELED.raw_os_error();
        let is_open = result > 0 || is_short_of_buffers || was_cancelled;
        if is_open && !self.slots[slot].is_leaving && !self.is_closing {
            self.to_restart.push(slot);
        } else if let Some(stream) = self.take(slot) {
            on_event(Event::Over(slot, stream, !is_open));
        }
    }
}

impl Sockets for Uring {
    fn add(&mut self, slot: usize, stream: TcpStream) -> Result<(), TcpStream> {
        let is_added = slot < self.connections_max
            && self.ring.submitter().register_files_update(slot as u32, &[stream.as_raw_fd()]).is_ok();
        if !is_added {
            return Err(stream);
        }
        if slot >= self.slots.len() {
            self.slots.resize_with(slot + 1, Slot::default);
        }
        self.slots[slot].stream = Some(stream);
        self.receive(slot);
        Ok(())
    }

    fn send(&mut self, slot: usize, bytes: &mut Vec<u8>) {
        let sending = &mut self.slots[slot].sending;
        std::mem::swap(sending, bytes);
        bytes.clear();
        if sending.capacity() > KEPT_BYTES_MAX {
            self.large.push(slot);
        }
        // MSG_DONTWAIT makes the send end at once. MSG_WAITALL makes a short send fail, so that it produces a completion.
        let flags = libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT | libc::MSG_WAITALL;
        let send = opcode::Send::new(Fixed(slot as u32), sending.as_ptr(), sending.len() as u32).flags(flags);
        self.push(&send.build().user_data(SEND | slot as u64).flags(Flags::SKIP_SUCCESS));
    }

    fn leave(&mut self, slot: usize) {
        self.slots[slot].is_leaving = true;
        self.push(&opcode::AsyncCancel::new(slot as u64).build().user_data(CANCEL).flags(Flags::SKIP_SUCCESS));
    }

    fn wait(&mut self, limit: Duration, on_event: &mut dyn FnMut(Event<'_>)) -> io::Result<()> {
        let mut completions = std::mem::take(&mut self.completions);
        match self.idle_signal.clone() {
            None => self.submit_all(limit, &mut completions)?,
            Some(signal) => self.submit_all_and_poll(&signal, limit, &mut completions)?,
        }
        for Completion { user_data, result, flags } in completions.drain(..) {
            let slot = user_data as u32 as usize;
            if user_data & SEND != 0 {
                let sent = usize::try_from(result).unwrap_or(0);
                on_event(Event::Unsent(slot, &self.slots[slot].sending[sent..]));
            } else if user_data & WAKEUP != 0 {
                self.pending -= 1;
                if !self.is_closing {
                    let _ = rustix::io::read(&self.wakeup, &mut [0; 8]);
                    self.poll_wakeup();
                }
            } else if user_data & CANCEL == 0 {
                self.received(slot, result, flags, on_event);
            }
        }
        self.completions = completions;
        for slot in self.large.drain(..) {
            self.slots[slot].sending = Vec::new();
        }
        self.buffers.publish();
        for slot in std::mem::take(&mut self.to_restart) {
            self.receive(slot);
        }
        Ok(())
    }
}

impl fmt::Debug for Uring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Uring").field("pending", &self.pending).finish_non_exhaustive()
    }
}

impl Drop for Uring {
    fn drop(&mut self) {
        // The buffers may be freed only after all receives have ended.
        self.is_closing = true;
        while self.pending > 0 {
            let _ = self.ring.submitter().register_sync_cancel(None, CancelBuilder::any());
            if let Err(error) = self.wait(Duration::from_millis(100), &mut |_| {}) {
                error!(%error, "cannot cancel io_uring receives; leaking their buffers");
                return self.buffers.leak();
            }
        }
    }
}

fn new_idle_signal() -> io::Result<Rc<OwnedFd>> {
    Ok(Rc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?))
}

/// The fields of a completion queue entry.
#[derive(Clone, Copy, Debug)]
struct Completion {
    user_data: u64,
    result: i32,
    flags: u32,
}

/// Whether a call can be repeated: it timed out, was interrupted by a signal, or completions must be reaped first.
fn is_transient(error: &io::Error) -> bool {
    let transient = [Errno::TIME, Errno::INTR, Errno::BUSY, Errno::AGAIN].map(Errno::raw_os_error);
    error.raw_os_error().is_some_and(|code| transient.contains(&code))
}

/// A ring of provided buffers, which the kernel fills with received bytes.
struct Buffers {
    /// The page-aligned ring of entries that lists the free buffers, followed by the buffers.
    memory: Rc<MmapMut>,
    /// The ring's tail: the number of buffers provided so far, wrapping.
    tail: u16,
}

impl Buffers {
    const ENTRIES_BYTES: usize = BUFFERS as usize * size_of::<types::BufRingEntry>();

    #[allow(unsafe_code, reason = "the kernel writes to the memory")]
    fn new(ring: &IoUring) -> io::Result<Self> {
        let memory = MmapMut::map_anon(Self::ENTRIES_BYTES + usize::from(BUFFERS) * STRIDE)?;
        // SAFETY: the memory lives until all receives have ended (see `Uring::drop`).
        unsafe { ring.submitter().register_buf_ring_with_flags(memory.as_ptr() as u64, BUFFERS, GROUP, 0)? };
        let mut new = Self { memory: Rc::new(memory), tail: 0 };
        (0..BUFFERS).for_each(|buffer| new.recycle(buffer));
        new.publish();
        Ok(new)
    }

    fn bytes(&self, buffer: u16, count: usize) -> &[u8] {
        &self.memory[Self::ENTRIES_BYTES + usize::from(buffer) * STRIDE..][..count]
    }

    /// Provides a buffer to the kernel again. Takes effect at the next [`Self::publish`].
    #[allow(unsafe_code, reason = "the kernel reads the entries")]
    fn recycle(&mut self, buffer: u16) {
        #[allow(clippy::cast_ptr_alignment, reason = "the memory is page-aligned")]
        let entries = self.memory.as_ptr().cast_mut().cast::<types::BufRingEntry>();
        let slot = usize::from(self.tail % BUFFERS);
        // SAFETY: the memory begins with `BUFFERS` entries, and any bytes are a valid entry. No reference to them exists, and the kernel
        // does not read this one before it is published.
        let entry = unsafe { &mut *entries.add(slot) };
        entry.set_addr(self.bytes(buffer, 0).as_ptr() as u64);
        entry.set_len(BUFFER_BYTES as u32);
        entry.set_bid(buffer);
        self.tail = self.tail.wrapping_add(1);
    }

    #[allow(unsafe_code, reason = "the kernel reads the entries")]
    fn publish(&self) {
        // SAFETY: the pointer is that of the first entry, and all entries up to the tail are filled in.
        unsafe { types::BufRingEntry::publish_tail(self.memory.as_ptr().cast(), self.tail) };
    }

    /// Leaks the memory, because the kernel may still write to it.
    fn leak(&self) {
        std::mem::forget(Rc::clone(&self.memory));
    }
}

#[cfg(test)]
mod tests;
