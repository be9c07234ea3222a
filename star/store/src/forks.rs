//! Fork handling: detects that this process is a forked child, and keeps pinned objects (those that a reader is using in shared memory)
//! valid in both processes.
//!
//! A fork copies memory, and shares mappings and open files. So a child would release its parent's pins, and its parent the child's.
//! Before a fork the parent therefore pins everything once more, for the child alone: see [`InheritedPins`].
#![allow(unsafe_code, reason = "pthread_atfork has no safe wrapper")]

use std::{
    cell::Cell,
    mem::ManuallyDrop,
    sync::{
        Once,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use crate::{
    pins::InheritedPins,
    reader::{Left, Watcher},
};

/// The number of forks between this process and the ancestor that registered the fork handlers.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// The number of forks that this process and its ancestors have begun.
static FORKS_BEGUN: AtomicU32 = AtomicU32::new(0);

/// Returns a number that changes whenever this process forks.
pub fn forks_begun() -> u32 {
    OwnerProcess::current();
    FORKS_BEGUN.load(Relaxed)
}

/// The process that created a resource. Threads, file locks and connections belong to it alone, not to its forked children.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnerProcess(u32);

impl OwnerProcess {
    /// Returns the calling process. The first call registers the fork handlers.
    pub fn current() -> Self {
        static REGISTERED: Once = Once::new();
        REGISTERED.call_once(|| {
            // SAFETY: the three functions live as long as the program, take nothing, and do not unwind.
            let failed = unsafe { libc::pthread_atfork(Some(before), Some(in_parent), Some(in_child)) };
            assert!(failed == 0, "cannot register the fork handlers: out of memory");
        });
        Self(FORKS.load(Relaxed))
    }

    /// Returns true in the owner itself, and false in a process that was forked from it.
    #[inline]
    pub fn is_current(self) -> bool {
        self.0 == FORKS.load(Relaxed)
    }
}

thread_local! {
    /// The state that lasts across a fork: all three handlers run in the forking thread. The list of dropped readers is locked only
    /// so that no other thread holds its lock during the fork, which would block the child forever.
    /// It has no destructor, so it is also available while the thread or the process exits.
    static FORK_STATE: Cell<Option<ManuallyDrop<(Watcher, Left, InheritedPins)>>> = const { Cell::new(None) };
}

extern "C" fn before() {
    FORKS_BEGUN.fetch_add(1, Relaxed);
    FORK_STATE.set(Some(ManuallyDrop::new((Watcher::lock(), Left::lock(), InheritedPins::prepare()))));
}

extern "C" fn in_parent() {
    // The child has the mappings as well, so their locks and pins stay.
    drop(FORK_STATE.take().map(ManuallyDrop::into_inner));
}

extern "C" fn in_child() {
    FORKS.fetch_add(1, Relaxed);
    if let Some((watcher, _left, inherited)) = FORK_STATE.take().map(ManuallyDrop::into_inner) {
        inherited.accept();
        watcher.restart();
    }
}
