//! Syncs a large output file while it grows.
//!
//! Otherwise the kernel collects gigabytes of dirty pages, and then writes them all at once. That delays every sync of a journal on the same
//! disk by seconds, and its server leaves its stars.

use std::{
    fs::File,
    io::{self, ErrorKind, IsTerminal, Write},
    os::fd::AsFd,
};

/// A spinning disk writes this in about a tenth of a second.
const UNSYNCED_BYTES_MAX: usize = 16 << 20;

/// An output with a bounded amount of unsynced data. A shorter file is never synced, and neither is the end of a longer one.
#[derive(Debug)]
pub(crate) struct SyncingFile {
    file: File,
    unsynced_bytes: usize,
    /// A terminal gets control characters escaped.
    is_terminal: bool,
}

impl SyncingFile {
    pub(crate) fn new(file: File) -> Self {
        Self { is_terminal: file.is_terminal(), file, unsynced_bytes: 0 }
    }

    /// Returns stdout without its lock and its line buffer.
    pub(crate) fn stdout() -> io::Result<Self> {
        Ok(Self::new(io::stdout().as_fd().try_clone_to_owned()?.into()))
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    fn sync(&self) -> io::Result<()> {
        match self.file.sync_data() {
            // Pipes, sockets and terminals cannot be synced.
            Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
            result => result,
        }
    }
}

impl Write for SyncingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.is_terminal {
            return crate::output::write_data(&mut self.file, bytes).map(|()| bytes.len());
        }
        if self.unsynced_bytes == UNSYNCED_BYTES_MAX {
            self.sync()?;
            self.unsynced_bytes = 0;
        }
        let length = bytes.len().min(UNSYNCED_BYTES_MAX - self.unsynced_bytes);
        let written = self.file.write(&bytes[..length])?;
        self.unsynced_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
