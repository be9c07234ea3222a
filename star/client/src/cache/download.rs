//! Lets one process write a cached file, which gets its name only when it is complete and on the disk.

use std::{
    fs::{self, File, FileTimes},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
    process::{Resource, getrlimit},
};

use super::{
    Cache,
    directory::{Directory, is_in_use, unless_missing},
    entry::{CachedFile, Entry, wall_time},
    eviction,
};

/// How often a process looks whether another's download has ended.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The shortest time without a write after which a download counts as stalled.
pub(super) const STALL_MIN: Duration = Duration::from_secs(10);
/// One sync of a whole large file would look like a stall.
const SYNC_EVERY_BYTES: u64 = 256 << 20;

/// The result of [`claim`].
pub(super) enum Claim {
    Complete(CachedFile),
    /// Another process or thread is writing the file.
    Busy,
    Granted(Box<Download>),
}

/// Returns the file, or else the right to write it. A download that has not written for `stall` is no longer waited for.
pub(super) fn claim(cache: &Cache, entry: Entry, stall: Duration) -> io::Result<Claim> {
    let directory = Directory::create(&cache.directory)?;
    let locked = directory.lock()?;
    if let Some(file) = entry.open(&locked)? {
        return Ok(Claim::Complete(file));
    }
    // A stalled download keeps its file. It may only be slow, and whichever ends first counts.
    let mut attempt = 0;
    let path = loop {
        let path = locked.downloads().join(format!("{}.{attempt}", entry.name()));
        if !is_in_use(&path)? {
            break path;
        }
        if has_changed_within(&path, stall)? {
            return Ok(Claim::Busy);
        }
        attempt += 1;
    };
    if getrlimit(Resource::Fsize).current.is_some_and(|limit| entry.size > limit) {
        return Err(io::Error::other("an object exceeds this process's limit for the size of files (ulimit -f)"));
    }
    // These are a killed download, and a file that somebody has changed.
    unless_missing(fs::remove_file(&path))?;
    unless_missing(fs::remove_file(entry.path(&locked)))?;
    eviction::reserve(&locked, entry, cache.bytes_max)?;
    let download = Download::create(directory.clone(), path, entry)?;
    drop(locked);
    download.allocate()?;
    Ok(Claim::Granted(Box::new(download)))
}

fn has_changed_within(path: &Path, limit: Duration) -> io::Result<bool> {
    let Some(found) = unless_missing(fs::metadata(path))? else { return Ok(true) };
    Ok(wall_time().duration_since(found.modified()?).unwrap_or_else(|ahead| ahead.duration()) < limit)
}

/// A file that is being written. Its lock tells others that its writer lives. Dropping it removes the file.
pub(super) struct Download {
    directory: Directory,
    /// `None` once the file has its final name.
    path: Option<PathBuf>,
    file: File,
    entry: Entry,
    written_bytes: u64,
}

impl Download {
    fn create(directory: Directory, path: PathBuf, entry: Entry) -> io::Result<Self> {
        let file = File::options().write(true).create_new(true).mode(0o400).open(&path)?;
        let download = Self { directory, path: Some(path), file, entry, written_bytes: 0 };
        download.file.lock()?;
        // Evictions count it by its length.
        download.file.set_len(entry.size)?;
        Ok(download)
    }

    /// Takes the space now, so that a full disk wastes no transfer.
    fn allocate(&self) -> io::Result<()> {
        match fallocate(&self.file, FallocateFlags::empty(), 0, self.entry.size) {
            // The file is empty, or a signal came, or the file system cannot do it. Each write still reports a lack of space.
            Err(Errno::INVAL | Errno::INTR | Errno::OPNOTSUPP) => Ok(()),
            result => Ok(result?),
        }
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        let before = self.written_bytes;
        self.written_bytes += bytes.len() as u64;
        if self.written_bytes / SYNC_EVERY_BYTES > before / SYNC_EVERY_BYTES {
            self.file.sync_data()?;
        }
        Ok(())
    }

    /// Publishes and maps the file.
    pub(super) fn finish(mut self) -> io::Result<CachedFile> {
        if self.written_bytes != self.entry.size {
            return Err(io::Error::other("a download has ended early"));
        }
        // The time marks the file as complete. It follows the sync, so a power cut leaves no marked file with missing bytes.
        self.file.sync_data()?;
        let locked = self.directory.lock()?;
        if let Some(file) = self.entry.open(&locked)? {
            return Ok(file);
        }
        self.file.set_times(FileTimes::new().set_modified(self.entry.modified()))?;
        if let Some(path) = &self.path {
            fs::rename(path, self.entry.path(&locked))?;
        }
        self.path = None;
        self.file.unlock()?;
        let file = self.entry.open(&locked)?;
        file.ok_or_else(|| io::Error::other("its file system does not keep the owner or the times of files"))
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            // Otherwise the next download removes it.
            let _ = fs::remove_file(path);
        }
    }
}
