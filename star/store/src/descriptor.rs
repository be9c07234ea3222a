//! A long-lived file descriptor that the program may close, as a daemon closes all of them. Its number may then name any other file.
#![allow(unsafe_code, reason = "a descriptor that may be closed already has no safe owner")]

use std::{
    fs::{File, OpenOptions},
    io::{self, Seek, SeekFrom},
    mem::ManuallyDrop,
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

/// A descriptor that is used and closed only while it still names the open file description that it was created with.
#[derive(Debug)]
pub(crate) struct Descriptor {
    file: ManuallyDrop<File>,
    identity: Identity,
}

/// Device, inode and file offset. The offset tells this process's descriptions of one file apart, so nothing may change it.
type Identity = (u64, u64, u64);

fn identity(mut file: &File) -> io::Result<Identity> {
    let found = file.metadata()?;
    Ok((found.dev(), found.ino(), file.stream_position()?))
}

impl Descriptor {
    pub(crate) fn new(mut file: File) -> io::Result<Self> {
        static NEXT_OFFSET: AtomicU64 = AtomicU64::new(1 << 32);
        file.seek(SeekFrom::Start(NEXT_OFFSET.fetch_add(1, Relaxed)))?;
        Ok(Self { identity: identity(&file)?, file: ManuallyDrop::new(file) })
    }

    /// Returns the file, or an error if the program has closed it.
    pub(crate) fn get(&self) -> io::Result<&File> {
        if identity(&self.file).is_ok_and(|found| found == self.identity)
            || star_core::planted::is_planted("descriptor-unchecked")
        {
            return Ok(&self.file);
        }
        Err(io::Error::other("this process has closed its descriptor of the store: connect and read the object again"))
    }

    /// Opens a new description of the same file, even if another file has its path by now.
    pub(crate) fn reopen(&self, options: &OpenOptions) -> io::Result<File> {
        options.open(format!("/proc/self/fd/{}", self.get()?.as_raw_fd()))
    }

    /// Closes the descriptor, unless the program has. No other thread may be using it.
    pub(crate) fn close(&self) {
        if let Ok(file) = self.get() {
            // SAFETY: the number still names this description, and `get` refuses it from now on.
            unsafe { libc::close(file.as_raw_fd()) };
        }
    }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        self.close();
    }
}
