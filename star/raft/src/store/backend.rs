//! The way from `redb` to its file: for a trial, or slow or broken in a test.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    ops::Bound,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicI32, AtomicU64, Ordering},
    },
    time::Duration,
};

use redb::{BackendError, StorageBackend, backends::FileBackend};

const PAGE: u64 = 4096;

/// The disk space that the file holds beyond twice its length, which is how far `redb` grows it at once.
const AHEAD_BYTES: u64 = 256 << 10;

/// A file as `redb` uses it.
#[derive(Debug)]
pub(super) struct Backend {
    file: FileBackend,
    /// The same file, to allocate its blocks; `None` on trial.
    blocks: Option<File>,
    disk: SlowDisk,
    trial: Option<Mutex<Trial>>,
}

/// What was written on trial: it never gets to the file.
#[derive(Debug)]
struct Trial {
    len: u64,
    pages: BTreeMap<u64, Vec<u8>>,
}

impl Backend {
    pub(super) fn new(file: File, disk: SlowDisk) -> io::Result<Self> {
        let len = file.metadata()?.len();
        let opened = Self { blocks: Some(file.try_clone()?), file: FileBackend::new(file), disk, trial: None };
        opened.allocate_for(len);
        Ok(opened)
    }

    /// Takes disk space for a file of this length and its next growth. Without that, a full disk would stop the member, and with it the
    /// leases that deletes need.
    fn allocate_for(&self, len: u64) {
        let Some(file) = &self.blocks else { return };
        let is_ample =
            rustix::fs::fstatvfs(file).is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) > 8 * len);
        let bytes = if is_ample { 2 * len + AHEAD_BYTES } else { len };
        // After a failure, writes take their space when they need it.
        let _ = rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, bytes);
    }

    /// The file stays as it is, whatever is written.
    pub(super) fn trial(file: File) -> io::Result<Self> {
        let trial = Trial { len: file.metadata()?.len(), pages: BTreeMap::new() };
        Ok(Self {
            file: FileBackend::new(file),
            blocks: None,
            disk: SlowDisk::default(),
            trial: Some(Mutex::new(trial)),
        })
    }

    fn on_trial(&self) -> Option<MutexGuard<'_, Trial>> {
        self.trial.as_ref().map(|trial| trial.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Trial {
    /// The page that begins at `at`, as it would be by now.
    fn page(&self, file: &FileBackend, at: u64) -> io::Result<Vec<u8>> {
        if let Some(page) = self.pages.get(&at) {
            return Ok(page.clone());
        }
        let mut page = vec![0; PAGE as usize];
        let there = file.len()?.saturating_sub(at).min(PAGE);
        file.read(at, &mut page[..there as usize])?;
        Ok(page)
    }

    /// Goes through the pages that a range of bytes touches: where the page begins, and the parts of the range and the page.
    fn parts(offset: u64, len: usize) -> impl Iterator<Item = (u64, std::ops::Range<usize>, std::ops::Range<usize>)> {
        let end = offset + len as u64;
        let first = offset / PAGE * PAGE;
        (first..end).step_by(PAGE as usize).map(move |at| {
            let (from, to) = (offset.max(at), end.min(at + PAGE));
            (at, (from - offset) as usize..(to - offset) as usize, (from - at) as usize..(to - at) as usize)
        })
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        self.on_trial().map_or_else(|| self.file.len(), |trial| Ok(trial.len))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let Some(trial) = self.on_trial() else { return self.file.read(offset, out) };
        if offset + out.len() as u64 > trial.len {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        for (at, part, in_page) in Trial::parts(offset, out.len()) {
            out[part].copy_from_slice(&trial.page(&self.file, at)?[in_page]);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let Some(mut trial) = self.on_trial() else {
            self.disk.works()?;
            self.file.set_len(len)?;
            self.allocate_for(len);
            return Ok(());
        };
        trial.len = len;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        if self.trial.is_some() {
            return Ok(());
        }
        self.disk.works()?;
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let Some(mut trial) = self.on_trial() else {
            self.disk.works()?;
            return self.file.write(offset, data);
        };
        for (at, part, in_page) in Trial::parts(offset, data.len()) {
            let mut page = trial.page(&self.file, at)?;
            page[in_page].copy_from_slice(&data[part]);
            trial.pages.insert(at, page);
        }
        trial.len = trial.len.max(offset + data.len() as u64);
        Ok(())
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}

/// How a disk is worse than it is, for tests of what a bad one does. Clones share it; at first it is as it is.
#[derive(Clone, Debug, Default)]
pub struct SlowDisk {
    longer: Arc<AtomicU64>,
    /// The system's number of the error that every write meets; 0: none.
    error: Arc<AtomicI32>,
}

impl SlowDisk {
    /// From now on every write to disk takes so much longer. It also applies to a write that is being delayed.
    pub fn set(&self, longer: Duration) {
        self.longer.store(longer.as_millis() as u64, Ordering::Relaxed);
    }

    /// From now on every write to disk fails with this error of the system, or works again.
    pub fn fail(&self, error: Option<i32>) {
        self.error.store(error.unwrap_or(0), Ordering::Relaxed);
    }

    pub(super) fn delay(&self) -> Duration {
        Duration::from_millis(self.longer.load(Ordering::Relaxed))
    }

    pub(super) fn works(&self) -> io::Result<()> {
        match self.error.load(Ordering::Relaxed) {
            0 => Ok(()),
            error => Err(io::Error::from_raw_os_error(error)),
        }
    }

    #[allow(clippy::disallowed_methods, reason = "the thread that writes serves nobody else")]
    pub(super) fn wait(&self) {
        // Sleeps in steps, so that a test can end a long delay.
        let mut slept = 0;
        while let left @ 1.. = self.longer.load(Ordering::Relaxed).saturating_sub(slept) {
            let step = left.min(100);
            std::thread::sleep(Duration::from_millis(step));
            slept += step;
        }
    }
}
