//! Writes whole lines to a file, a FIFO or stdout, and follows a file's rotation.

use std::{
    fs::{self, File, Metadata},
    io::{self, ErrorKind, Seek, Write},
    os::{
        fd::AsFd,
        unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use memchr::{memchr, memrchr};
use rustix::{
    fs::{OFlags, fcntl_setfl},
    io::Errno,
};
use tracing::warn;

/// `PIPE_BUF`: a write of this size to a pipe is never split, nor mixed with those of other processes.
const ATOMIC_BYTES: usize = 4096;
/// How long to wait for a full stdout that another process has made non-blocking.
const WOULD_BLOCK_PAUSE: Duration = Duration::from_millis(10);

pub(super) struct Output {
    /// `None` for stdout.
    path: Option<PathBuf>,
    /// `None` for a FIFO that has had no reader yet.
    open: Option<OpenFile>,
}

impl Output {
    pub(super) fn stdout() -> io::Result<Self> {
        // A blocked write to this copy does not hold the lock of `io::stdout`.
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        Ok(Self { path: None, open: Some(OpenFile::new(file)?) })
    }

    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { path: Some(path.to_owned()), open: OpenFile::at(path)? })
    }

    /// Writes `lines`, and removes those from it that are complete. After an error, the next call must pass the rest.
    pub(super) fn write(&mut self, lines: &mut &[u8]) -> io::Result<()> {
        if let Some(path) = &self.path
            && self.open.as_ref().is_none_or(|open| !open.is_at(path))
        {
            match OpenFile::at(path) {
                Ok(open) => self.open = open,
                Err(error) if self.open.is_none() => return Err(error),
                Err(error) => warn!(%error, "cannot reopen the access log, so its lines go to the previous file"),
            }
        }
        self.open.as_mut().ok_or_else(|| io::Error::other("the FIFO has no reader"))?.write(lines)
    }
}

struct OpenFile {
    file: File,
    metadata: Metadata,
    /// The bytes that a short write has left of the next line.
    partial_bytes: usize,
    /// Whether an earlier process has left a part of a line at the end.
    needs_newline: bool,
}

impl OpenFile {
    fn new(file: File) -> io::Result<Self> {
        Ok(Self { metadata: file.metadata()?, file, partial_bytes: 0, needs_newline: false })
    }

    /// Returns `None` for a FIFO without a reader.
    fn at(path: &Path) -> io::Result<Option<Self>> {
        let flags = (OFlags::NONBLOCK | OFlags::NOCTTY).bits() as i32;
        let is_fifo = || fs::metadata(path).is_ok_and(|found| found.file_type().is_fifo());
        let file = match File::options().append(true).create(true).mode(0o600).custom_flags(flags).open(path) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) && is_fifo() => return Ok(None),
            opened => opened?,
        };
        // Only the open must not block.
        fcntl_setfl(&file, OFlags::APPEND)?;
        let mut open = Self::new(file)?;
        if open.metadata.is_file()
            && let Some(offset) = open.metadata.len().checked_sub(1)
        {
            let mut last = [0];
            let is_read = File::open(path).and_then(|file| file.read_exact_at(&mut last, offset)).is_ok();
            open.needs_newline = is_read && last[0] != b'\n';
        }
        Ok(Some(open))
    }

    fn is_at(&self, path: &Path) -> bool {
        fs::metadata(path).is_ok_and(|found| found.dev() == self.metadata.dev() && found.ino() == self.metadata.ino())
    }

    /// Returns the file's length, if the last write of this process is still its end.
    fn own_end(&mut self) -> Option<u64> {
        let length = self.file.metadata().ok()?.len();
        (self.file.stream_position().ok()? == length).then_some(length)
    }

    fn write(&mut self, lines: &mut &[u8]) -> io::Result<()> {
        let is_regular = self.metadata.is_file();
        // A rotation may have truncated the file since the short write. The line then begins again.
        if self.partial_bytes > 0 && is_regular && self.own_end().is_none() {
            self.partial_bytes = 0;
            self.needs_newline = self.file.metadata()?.len() > 0;
        }
        if self.needs_newline {
            self.file.write_all(b"\n")?;
            self.needs_newline = false;
        }
        while !lines.is_empty() {
            let rest = *lines;
            let end = if is_regular { rest.len() } else { atomic_end(rest) };
            match self.file.write(&rest[self.partial_bytes..end]) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(bytes) => {
                    let written = self.partial_bytes + bytes;
                    let complete = memrchr(b'\n', &rest[..written]).map_or(0, |at| at + 1);
                    *lines = &rest[complete..];
                    self.partial_bytes = written - complete;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => pause(),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Drop for OpenFile {
    /// Removes an incomplete last line, at which a JSON parser would stop.
    fn drop(&mut self) {
        if self.partial_bytes > 0
            && self.metadata.is_file()
            && let Some(end) = self.own_end()
        {
            self.file.set_len(end.saturating_sub(self.partial_bytes as u64)).ok();
        }
    }
}

/// Returns the end of the lines that fit into one atomic write, and at least that of the first line.
fn atomic_end(lines: &[u8]) -> usize {
    let last = memrchr(b'\n', &lines[..lines.len().min(ATOMIC_BYTES)]);
    last.or_else(|| memchr(b'\n', lines)).map_or(lines.len(), |at| at + 1)
}

#[allow(clippy::disallowed_methods, reason = "the writer's thread serves no request")]
fn pause() {
    std::thread::sleep(WOULD_BLOCK_PAUSE);
}
