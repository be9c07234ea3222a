//! The thread that unmaps retired stores, also in a process that makes no further call. It runs while the process has such a mapping.
#![allow(
    unsafe_code,
    reason = "a forked child cannot start a thread through the standard library, whose locks may be held"
)]

use std::{
    ffi::c_void,
    mem::MaybeUninit,
    ptr,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    thread,
    time::Duration,
};

use tracing::{debug, warn};

use super::{Reader, let_go};
use crate::{forks::OwnerProcess, pins::Records};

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
        if !self.is_retired && !reader.is_retired() {
            return true;
        }
        let refused = if self.is_retired { Ok(()) } else { reader.refuse_reads() };
        self.is_retired = refused.is_ok();
        match refused.and_then(|()| reader.detach()) {
            Ok(is_detached) => !is_detached,
            Err(error) => {
                debug!(%error, "cannot unmap a retired store yet");
                true
            }
        }
    }
}

impl Reader {
    /// Unmaps the file in the background once its server has retired it, and none of its objects is held.
    ///
    /// Reads then fail with [`super::Reason::Moved`]. Forked children do the same.
    pub fn unmap_when_retired(self: &Arc<Self>) {
        // This registers the fork handlers.
        OwnerProcess::current();
        let records = self.holder.as_ref().map_or_else(Weak::new, |holder| holder.weak_records());
        let Watcher(mut state) = Watcher::lock();
        state.readers.retain(Watched::is_alive);
        state.readers.push(Watched { reader: Arc::downgrade(self), records, is_retired: false });
        state.is_running = state.is_running || spawn();
        if !state.is_running {
            drop(state);
            warn!(
                "cannot start a thread, so this process may keep the store of a stopped server mapped. Raise `ulimit -u`"
            );
        }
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
