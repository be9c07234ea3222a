//! The thread that unmaps retired stores, also in a process that makes no further call. It runs while the process has such a mapping.
//!
//! A store is retired when its file is removed and its server has ended.
//! Idle threads keep their reader, and a read takes no lock. So the reader stays valid, and private memory replaces its mappings.
//! `DESIGN/objstore.md` explains why reads in flight are safe.
#![allow(
    unsafe_code,
    reason = "a forked child cannot start a thread through the standard library, whose locks may be held"
)]

use std::{
    ffi::c_void,
    io,
    mem::MaybeUninit,
    ptr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{Ordering::SeqCst, fence},
    },
    thread,
    time::Duration,
};

use star_core::planted::is_planted;
use tracing::{debug, warn};

use super::{Reader, let_go};
use crate::{
    forks::OwnerProcess,
    header::Header,
    pins::{self, Records},
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Locked before the list of dropped readers and the registry of pins.
static STATE: Mutex<State> = Mutex::new(State { readers: Vec::new(), is_running: false });

struct State {
    readers: Vec<Watched>,
    is_running: bool,
}

struct Watched {
    reader: Weak<Reader>,
    /// They outlive a dropped reader while its objects are held.
    records: Weak<Records>,
    is_retired: bool,
}

impl Watched {
    fn is_alive(&self) -> bool {
        self.reader.strong_count() > 0 || self.records.strong_count() > 0
    }

    /// Unmaps the store if that is due. Returns whether anything of it is still mapped.
    fn poll(&mut self) -> bool {
        let Some(reader) = self.reader.upgrade() else { return self.is_alive() };
        if !self.is_retired && !is_retired(&reader) {
            return true;
        }
        let refused = if self.is_retired { Ok(()) } else { refuse_reads(&reader) };
        self.is_retired = refused.is_ok();
        match refused.and_then(|()| detach(&reader)) {
            Ok(is_detached) => !is_detached,
            Err(error) => {
                debug!(%error, "cannot unmap a retired store yet");
                true
            }
        }
    }
}

/// Implements [`Reader::unmap_when_retired`].
pub(super) fn unmap_when_retired(reader: &Arc<Reader>) {
    // This registers the fork handlers.
    OwnerProcess::current();
    let records = reader.holder.as_ref().map_or_else(Weak::new, |holder| holder.weak_records());
    let Watcher(mut state) = Watcher::lock();
    state.readers.retain(Watched::is_alive);
    state.readers.push(Watched { reader: Arc::downgrade(reader), records, is_retired: false });
    state.is_running = state.is_running || spawn();
    if !state.is_running {
        drop(state);
        warn!(
            "cannot start a thread, so this process may keep the store of a stopped server mapped. Raise `ulimit -u`"
        );
    }
}

/// The locked state of the thread. It is held across a fork, so that the child finds no store half unmapped.
pub(crate) struct Watcher(MutexGuard<'static, State>);

impl Watcher {
    pub(crate) fn lock() -> Self {
        Self(STATE.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Starts the thread of a forked child, if that has inherited a mapping.
    pub(crate) fn restart(mut self) {
        self.0.is_running = self.0.readers.iter().any(Watched::is_alive) && spawn();
    }
}

/// Starts the thread, and returns whether that has succeeded. It blocks all signals, because they are meant for the program's threads.
fn spawn() -> bool {
    let mut all = MaybeUninit::uninit();
    let mut before = MaybeUninit::uninit();
    let mut thread = MaybeUninit::uninit();
    // SAFETY: each value is written by one call before a later one reads it. `run` ignores its argument.
    unsafe {
        libc::sigfillset(all.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), before.as_mut_ptr());
        let is_started = libc::pthread_create(thread.as_mut_ptr(), ptr::null(), run, ptr::null_mut()) == 0;
        libc::pthread_sigmask(libc::SIG_SETMASK, before.as_ptr(), ptr::null_mut());
        if is_started {
            libc::pthread_detach(thread.assume_init());
        }
        is_started
    }
}

extern "C" fn run(_: *mut c_void) -> *mut c_void {
    // The name only helps in `ps`.
    let _ = rustix::thread::set_name(c"star-unmap");
    loop {
        #[allow(clippy::disallowed_methods, reason = "this thread has no other work")]
        thread::sleep(POLL_INTERVAL);
        let Watcher(mut state) = Watcher::lock();
        state.readers.retain_mut(Watched::poll);
        let_go();
        if state.readers.is_empty() {
            state.is_running = false;
            return ptr::null_mut();
        }
    }
}

/// Returns whether no server will use this file again.
fn is_retired(reader: &Reader) -> bool {
    if !reader.moved() {
        return false;
    }
    // The program may have closed the descriptor.
    match reader.holder.as_ref().and_then(|holder| holder.records().source.get().ok()) {
        // The pin table of a truncated file cannot be read.
        Some(file) => {
            !pins::has_writer(file, &reader.geometry)
                && file.metadata().is_ok_and(|found| found.len() >= reader.geometry.file_bytes as u64)
        }
        None => !reader.clock.is_before(Header(&reader.memory).lease()),
    }
}

/// Makes all reads fail with [`super::Reason::Moved`], including those in flight. It changes nothing in the file.
fn refuse_reads(reader: &Reader) -> io::Result<()> {
    reader.memory.detach_header(|header| Header(header).supersede())
}

/// Gives up all mappings and descriptors of the file, after [`refuse_reads`]. Returns false while an object is held.
fn detach(reader: &Reader) -> io::Result<bool> {
    // Pairs with the fence of each new pin: either the scan finds the pin, or its read finds the new header and fails.
    fence(SeqCst);
    let mut is_complete = true;
    if let Some(holder) = &reader.holder {
        if holder.has_pins() && !is_planted("unmap-ignores-pins") {
            return Ok(false);
        }
        is_complete = holder.close();
    }
    reader.memory.detach_body()?;
    Ok(is_complete)
}
