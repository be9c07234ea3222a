//! The layout of a cache's directory, who may use it, and the lock under which names appear and disappear.
//!
//! ```text
//! user-UID/lock               also holds the counters of eviction
//! user-UID/queue              the next files to evict
//! user-UID/in-use             a sample of the files and folders that the last scan found in use
//! user-UID/objects/NAME       a complete file
//! user-UID/downloads/NAME.N   a file that is being written
//! user-UID/folders/NAME/      hard links to complete files
//! user-UID/records/NAME       the manifest of a revision
//! ```

use std::{
    fs::{self, DirBuilder, File, FileTimes, Permissions, TryLockError},
    io,
    ops::Deref,
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::geteuid;
use star_core::Clock;

use super::{entry::wall_time, file_system};

/// The lock is held only briefly, so a longer wait means that its holder is stopped.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// One user's part of a cache.
#[derive(Clone, Debug)]
pub(super) struct Directory(PathBuf);

impl Directory {
    /// Returns the paths below `cache`, which need not exist.
    pub(super) fn below(cache: &Path) -> Self {
        Self(cache.join(format!("user-{}", geteuid().as_raw())))
    }

    /// Creates what is missing, and checks that only this user has access.
    pub(super) fn create(cache: &Path) -> io::Result<Self> {
        let directory = Self::below(cache);
        let create = |path: &Path| DirBuilder::new().recursive(true).mode(0o700).create(path);
        if cache.exists() && !cache.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        fs::create_dir_all(cache)?;
        create(&directory.0)?;
        let found = fs::symlink_metadata(&directory.0)?;
        if !found.is_dir() || found.uid() != geteuid().as_raw() {
            return Err(io::Error::other(format!("{} is a link, or belongs to another user", directory.0.display())));
        }
        if file_system::is_remote(&directory.0)? {
            return Err(io::Error::other("it is on a network file system, and needs a local one"));
        }
        // Kubernetes opens a volume's files to a group at each mount.
        if found.mode() & 0o077 != 0 {
            fs::set_permissions(&directory.0, Permissions::from_mode(0o700))?;
        }
        [directory.objects(), directory.downloads(), directory.folders()].iter().try_for_each(|path| create(path))?;
        Ok(directory)
    }

    pub(super) fn objects(&self) -> PathBuf {
        self.0.join("objects")
    }

    pub(super) fn downloads(&self) -> PathBuf {
        self.0.join("downloads")
    }

    pub(super) fn folders(&self) -> PathBuf {
        self.0.join("folders")
    }

    pub(super) fn records(&self) -> PathBuf {
        self.0.join("records")
    }

    pub(super) fn root(&self) -> &Path {
        &self.0
    }

    /// Returns the free bytes of the file system.
    pub(super) fn available_bytes(&self) -> io::Result<u64> {
        let found = rustix::fs::statvfs(&self.0)?;
        // A memory file system without a limit reports no blocks at all.
        Ok(if found.f_blocks == 0 { u64::MAX / 2 } else { found.f_bavail.saturating_mul(found.f_frsize) })
    }

    /// Opens the lock's file for writing.
    fn open_lock(&self) -> io::Result<File> {
        File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(self.0.join("lock"))
    }

    /// Sets the access time of a cached file, by which it is evicted. If that fails, the file is only evicted too early.
    pub(super) fn record_use(&self, file: &File) {
        if !file_system::may_be_layered(file) || self.is_in_upper_layer(file).unwrap_or(false) {
            let _ = file.set_times(FileTimes::new().set_accessed(wall_time()));
        }
    }

    /// Returns whether a file is certainly not in an image's layer, from which any change would copy it whole.
    ///
    /// Opening the lock for writing creates it in the upper layer. That precedes every download there, and follows the image's files.
    fn is_in_upper_layer(&self, file: &File) -> io::Result<bool> {
        Ok(file.metadata()?.created()? >= self.open_lock()?.metadata()?.created()?)
    }

    /// Blocks until it has the lock.
    pub(super) fn lock(&self) -> io::Result<Locked<'_>> {
        // The folders of a read-only cache are still usable.
        let file = self.open_lock().or_else(|error| File::open(self.0.join("lock")).map_err(|_| error))?;
        let deadline = Clock.now() + LOCK_TIMEOUT;
        while !is_acquired(file.try_lock())? {
            if Clock.now() > deadline {
                return Err(io::Error::other("another process holds its lock, and may be stopped"));
            }
            pause(LOCK_POLL_INTERVAL);
        }
        Ok(Locked { directory: self, file })
    }
}

/// A directory whose lock this process holds.
pub(super) struct Locked<'a> {
    directory: &'a Directory,
    file: File,
}

impl Locked<'_> {
    /// Returns the last value of [`Self::set_counters`].
    pub(super) fn counters<const N: usize>(&self) -> Option<[u64; N]> {
        let mut words = [[0; 8]; N];
        self.file.read_exact_at(words.as_flattened_mut(), 0).ok().map(|()| words.map(u64::from_le_bytes))
    }

    pub(super) fn set_counters<const N: usize>(&self, counters: [u64; N]) -> io::Result<()> {
        self.file.write_all_at(counters.map(u64::to_le_bytes).as_flattened(), 0)
    }
}

impl Deref for Locked<'_> {
    type Target = Directory;

    fn deref(&self) -> &Directory {
        self.directory
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        // Closing would not release it if another thread has forked meanwhile.
        let _ = self.file.unlock();
    }
}

/// Returns whether an attempt has got a file's lock.
pub(super) fn is_acquired(attempt: Result<(), TryLockError>) -> io::Result<bool> {
    match attempt {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Returns whether any process holds a lock on a file. Nobody holds one on a file that is missing.
pub(super) fn is_in_use(path: &Path) -> io::Result<bool> {
    let Some(file) = unless_missing(File::open(path))? else { return Ok(false) };
    let is_unused = is_acquired(file.try_lock())?;
    file.unlock()?;
    Ok(!is_unused)
}

/// Removes a file unless a process holds a lock on it. Returns whether it is gone.
pub(super) fn remove_if_unused(path: &Path) -> io::Result<bool> {
    let Some(file) = unless_missing(File::open(path))? else { return Ok(true) };
    let is_unused = is_acquired(file.try_lock())?;
    if is_unused {
        unless_missing(fs::remove_file(path))?;
    }
    Ok(is_unused)
}

/// Turns the error of a missing file into `None`.
pub(super) fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

#[allow(clippy::disallowed_methods, reason = "the cache's blocking calls never run on a runtime's thread")]
pub(super) fn pause(duration: Duration) {
    std::thread::sleep(duration);
}
