//! An open file that holds a lock for long, in a program that may close all its descriptors, as a daemon does.

use std::{
    fs::File,
    io,
    os::{
        fd::{AsRawFd, RawFd},
        unix::fs::MetadataExt,
    },
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use super::file_system::is_overlayfs;

/// Mapped files take at most so many descriptors, a quarter of the usual limit. Small ones leave half of them to large ones.
const HELD_MAX: usize = 256;
const LARGE_BYTES: u64 = 16 << 20;

static HELD: AtomicUsize = AtomicUsize::new(0);

/// A file that is closed only if its descriptor still names it.
#[derive(Debug)]
pub(super) struct HeldFile {
    /// `None` only while it is dropped.
    file: Option<File>,
    /// Its device and inode.
    identity: (u64, u64),
}

impl HeldFile {
    pub(super) fn new(file: File) -> io::Result<Self> {
        let found = file.metadata()?;
        HELD.fetch_add(1, Relaxed);
        Ok(Self { file: Some(file), identity: (found.dev(), found.ino()) })
    }

    /// Holds a mapped file of `size` bytes if it is on overlayfs. There a mapping keeps the underlying file, and so not the lock.
    pub(super) fn beside_mapping(file: File, size: u64) -> io::Result<Option<Self>> {
        let held_max = if size >= LARGE_BYTES { HELD_MAX } else { HELD_MAX / 2 };
        let is_held = is_overlayfs(&file) && HELD.load(Relaxed) < held_max;
        is_held.then(|| Self::new(file)).transpose()
    }

    /// Returns `None` if the program has closed the descriptor.
    pub(super) fn descriptor(&self) -> Option<RawFd> {
        let is_own = |file: &&File| file.metadata().is_ok_and(|found| (found.dev(), found.ino()) == self.identity);
        self.file.as_ref().filter(is_own).map(File::as_raw_fd)
    }
}

impl Drop for HeldFile {
    fn drop(&mut self) {
        HELD.fetch_sub(1, Relaxed);
        if self.descriptor().is_none() {
            // Its number may name another file by now.
            std::mem::forget(self.file.take());
        }
    }
}
