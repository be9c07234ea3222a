//! One directory with value files: the journal's own, or a data directory on another disk.

use std::{
    io::{self, Read},
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicBool},
};

use parking_lot::Mutex;

use super::{Spot, rollback::DiskGeneration};
use crate::{
    DiskRole,
    contents::Uncached,
    directory::{Directory, Name},
    fs::{BLOCK, File, FileSystem, Mode, Volume, if_found, is_full, is_shortage},
};

/// The position of the journal's own directory among the disks.
pub(super) const JOURNAL_DISK: usize = 0;

/// A data disk with fewer inodes gets no further values, so that the files in flight can be created.
const FREE_INODES_MIN: u64 = 8;

/// A data disk keeps this much free, or a sixteenth of its size. A record cannot change its disk, and several journals may write at once.
const MARGIN_BYTES_MAX: u64 = 512 << 20;

#[derive(Debug)]
pub(super) struct Disk {
    pub(super) index: usize,
    /// The path that the operator has named, and the directory under it.
    pub(super) root: PathBuf,
    pub(super) path: PathBuf,
    /// The number of its file system, which other directories may share.
    pub(super) device: u64,
    pub(super) is_in_memory: bool,
    /// The directory, or why it is closed. A closed disk holds no descriptor, so that it can be unmounted.
    directory: Mutex<Result<Arc<Directory>, String>>,
    /// The locked directory, which keeps a copy of the journal from using the same files.
    pub(super) lock: Mutex<Option<Arc<dyn File>>>,
    /// The journal's own directory is `Removed` unless the list of disks has it.
    pub(super) role: Mutex<DiskRole>,
    /// Whether new files may go there. It changes only while the value log's state is locked.
    pub(super) takes_values: AtomicBool,
    /// Held while a file is written, restored or removed.
    pub(super) writing: Mutex<()>,
    /// Held during a sync. It keeps the first error, because a later sync would succeed without the data.
    pub(super) sync_error: Mutex<Option<String>>,
    /// A file was created since the directory was last synced.
    pub(super) has_new_file: AtomicBool,
    /// Whether lent values bypass the page cache.
    pub(super) is_direct: AtomicBool,
    pub(super) last_queued: Mutex<Spot>,
    pub(super) generation: Mutex<DiskGeneration>,
}

impl Disk {
    pub(super) fn of_journal(directory: Directory) -> io::Result<Self> {
        let disk = Self::closed(JOURNAL_DISK, &directory.path, &directory.path, String::new());
        Self { takes_values: true.into(), ..disk }.with_directory(directory)
    }

    /// Opens and locks a data directory. It fails with `WouldBlock` if another process uses it.
    pub(super) fn open(
        fs: &Arc<dyn FileSystem>,
        index: usize,
        (root, path): (&Path, &Path),
        is_shared: bool,
    ) -> io::Result<Self> {
        let directory = Directory::open(Arc::clone(fs), path)?;
        let lock = fs.open(path, Mode::Read)?;
        lock.try_lock(is_shared)?;
        Self { lock: Mutex::new(Some(lock)), ..Self::closed(index, root, path, String::new()) }
            .with_directory(directory)
    }

    pub(super) fn closed(index: usize, root: &Path, path: &Path, cause: String) -> Self {
        Self {
            index,
            root: root.to_owned(),
            path: path.to_owned(),
            device: 0,
            is_in_memory: false,
            directory: Mutex::new(Err(cause)),
            lock: Mutex::default(),
            role: Mutex::new(DiskRole::Removed),
            takes_values: false.into(),
            writing: Mutex::default(),
            sync_error: Mutex::default(),
            has_new_file: false.into(),
            is_direct: false.into(),
            last_queued: Mutex::default(),
            generation: Mutex::default(),
        }
    }

    fn with_directory(self, directory: Directory) -> io::Result<Self> {
        let is_in_memory = directory.fs.volume(&directory.path)?.is_memory;
        let device = directory.device()?;
        let directory = Mutex::new(Ok(Arc::new(directory)));
        Ok(Self { device, is_in_memory, is_direct: (!is_in_memory).into(), directory, ..self })
    }

    pub(super) fn is_journal(&self) -> bool {
        self.index == JOURNAL_DISK
    }

    /// Returns the directory. The files of a closed disk count as missing.
    pub(super) fn directory(&self) -> io::Result<Arc<Directory>> {
        self.directory.lock().clone().map_err(|cause| io::Error::new(io::ErrorKind::NotFound, cause))
    }

    /// Returns whether it is the disk with this [`DiskEntry::directory`](crate::DiskEntry), whatever path leads there.
    pub(super) fn is(&self, directory: Option<&Path>) -> bool {
        directory.map_or(self.is_journal(), |path| !self.is_journal() && path.file_name() == self.path.file_name())
    }

    /// Replaces the reason for which it is closed, if it is.
    pub(super) fn replace_cause(&self, cause: String) {
        if let Err(known) = &mut *self.directory.lock() {
            *known = cause;
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.directory.lock().is_ok()
    }

    pub(super) fn has_role(&self, role: DiskRole) -> bool {
        *self.role.lock() == role
    }

    /// Returns whether it is closed although it is listed.
    pub(super) fn has_failed(&self) -> bool {
        !self.is_open() && !self.has_role(DiskRole::Removed)
    }

    /// Closes the directory, and returns whether it was open.
    pub(super) fn close(&self, cause: &str) -> bool {
        let mut directory = self.directory.lock();
        let was_open = directory.is_ok();
        if was_open {
            *directory = Err(cause.to_owned());
            self.lock.lock().take();
        }
        was_open
    }

    pub(super) fn volume(&self) -> Option<Volume> {
        let directory = self.directory().ok()?;
        directory.fs.volume(&directory.path).ok()
    }

    /// Returns the space for values that a measurement shows. A data disk has none if it lacks inodes, or cannot be measured.
    pub(super) fn free_bytes(&self, volume: Option<Volume>) -> u64 {
        if self.is_journal() {
            return volume.map_or(u64::MAX, |volume| volume.free_bytes);
        }
        let above_margin =
            |volume: Volume| volume.free_bytes.saturating_sub(MARGIN_BYTES_MAX.min(volume.size_bytes / 16));
        volume.filter(|volume| volume.free_inodes >= FREE_INODES_MIN).map_or(0, above_margin)
    }

    /// Creates the probe file, which also shows whether this process may write there.
    pub(super) fn check_writable(&self) -> io::Result<()> {
        let directory = self.directory()?;
        let file = directory.fs.open(&directory.path_of(Name::Probe), Mode::Write);
        let written =
            file.and_then(|file| if file.stat()?.bytes == 0 { file.write_all_at(&[b'\n'; BLOCK], 0) } else { Ok(()) });
        written.or_else(|error| if is_full(&error) { Ok(()) } else { Err(error) })
    }

    /// Returns why the disk is unusable, if it is. `reads`: also read a block from the device itself.
    pub(super) fn find_failure(&self, reads: bool) -> Option<String> {
        let directory = self.directory().ok()?;
        if directory.is_gone() {
            return Some("its directory was removed, replaced or unmounted".to_owned());
        }
        let path = directory.path_of(Name::Probe);
        let read = || {
            if_found(Uncached::open(&*directory.fs, &path, 0..1, |_| Ok(())).and_then(|mut file| file.read(&mut [0])))
        };
        // A second attempt keeps a transient error from costing a copy of the whole disk.
        let error = reads.then(|| read().or_else(|_| read()).err())??;
        (!is_shortage(&error)).then(|| format!("a read has failed: {error}"))
    }
}
