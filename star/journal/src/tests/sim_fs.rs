//! Test helper: an in-memory file system that simulates crashes and I/O errors, and guarantees only what POSIX does.
//!
//! - Bytes are durable after a sync of their file. A crash keeps any of the other sectors, and either length.
//! - Directory entries are durable after a sync of their directory. A crash keeps any of the other changes, in any combination.
//! - A failed sync leaves its sectors readable but never writes them, and the next sync succeeds.
//! - Any call can fail.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fs::TryLockError,
    io,
    panic::Location,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;

use crate::fs::{BLOCK, File, FileSystem, Mode, Stat, Volume};

const SECTOR: usize = 512;

/// The file and line of a sync call.
pub(super) type Site = (&'static str, u32);

/// What must hold after a crash.
pub(super) type Check = Arc<dyn Fn(&SimFs) -> Result<(), String> + Send + Sync>;

/// What a crash keeps of everything that is not durable.
#[derive(Clone, Copy, Debug)]
pub(super) enum Crash {
    /// Only the process ends. The page cache stays.
    Kill,
    Nothing,
    Names,
    Bytes,
    /// All bytes, and only the latest change of a directory entry.
    LastName,
    Random(u64),
}

#[derive(Clone, Default)]
struct Inode {
    is_directory: bool,
    cache: Arc<Vec<u8>>,
    disk: Arc<Vec<u8>>,
    dirty: BTreeSet<usize>,
    unreadable: BTreeSet<usize>,
}

/// A directory's inode and a name in it.
type Key = (usize, OsString);

/// Everything that outlives a process.
#[derive(Clone, Default)]
pub(super) struct Image {
    inodes: Vec<Arc<Inode>>,
    names: BTreeMap<Key, usize>,
    durable: BTreeMap<Key, usize>,
    /// Unsynced changes of directory entries. Each is atomic.
    pending: Vec<Vec<(Key, Option<usize>)>>,
    pub(super) boot: u64,
    pub(super) mount: u64,
    pub(super) is_memory: bool,
    pub(super) mount_point: Option<PathBuf>,
}

fn apply(names: &mut BTreeMap<Key, usize>, (key, inode): (Key, Option<usize>)) {
    match inode {
        Some(inode) => names.insert(key, inode),
        None => names.remove(&key),
    };
}

impl Inode {
    /// Writes these dirty sectors to the disk, and drops the others.
    fn flush(&mut self, length: usize, mut keeps: impl FnMut() -> bool) {
        let disk = Arc::make_mut(&mut self.disk);
        disk.resize(length, 0);
        for sector in std::mem::take(&mut self.dirty) {
            let range = sector * SECTOR..((sector + 1) * SECTOR).min(length).min(self.cache.len());
            if !range.is_empty() && keeps() {
                disk[range.clone()].copy_from_slice(&self.cache[range]);
            }
        }
    }

    fn resize(&mut self, length: usize) {
        let old = self.cache.len();
        if old != length {
            self.dirty.extend(old.min(length) / SECTOR..old.max(length).div_ceil(SECTOR));
            Arc::make_mut(&mut self.cache).resize(length, 0);
        }
    }
}

impl Image {
    /// Returns the file system as it is after this crash.
    pub(super) fn crash(&self, crash: Crash) -> SimFs {
        let mut image = self.clone();
        let mut random = if let Crash::Random(seed) = crash { seed } else { 0 };
        let mut coin = || {
            random += 1;
            matches!(crash, Crash::Random(_)) && xxhash_rust::xxh3::xxh3_64(&random.to_le_bytes()) & 1 == 1
        };
        if !matches!(crash, Crash::Kill) {
            let count = image.pending.len();
            let keeps_bytes = matches!(crash, Crash::Bytes | Crash::LastName);
            for (index, change) in std::mem::take(&mut image.pending).into_iter().enumerate() {
                if matches!(crash, Crash::Names) || (matches!(crash, Crash::LastName) && index + 1 == count) || coin() {
                    change.into_iter().for_each(|part| apply(&mut image.durable, part));
                }
            }
            for inode in image.inodes.iter_mut().filter(|inode| !Arc::ptr_eq(&inode.cache, &inode.disk)) {
                let inode = Arc::make_mut(inode);
                inode.flush(if keeps_bytes || coin() { inode.cache.len() } else { inode.disk.len() }, || {
                    keeps_bytes || coin()
                });
                inode.cache = Arc::clone(&inode.disk);
            }
            image.names.clone_from(&image.durable);
            image.boot += 1;
        }
        SimFs(Arc::new(Mutex::new(State { image, ..State::default() })))
    }

    fn key(&self, path: &Path) -> io::Result<Key> {
        Ok((self.find(path.parent().ok_or(Errno::INVAL)?)?, path.file_name().ok_or(Errno::INVAL)?.to_owned()))
    }

    fn find(&self, path: &Path) -> io::Result<usize> {
        if path.parent().is_none() { Ok(0) } else { Ok(*self.names.get(&self.key(path)?).ok_or(Errno::NOENT)?) }
    }

    fn change(&mut self, change: Vec<(Key, Option<usize>)>) {
        change.iter().for_each(|part| apply(&mut self.names, part.clone()));
        self.pending.push(change);
    }

    fn create(&mut self, path: &Path, is_directory: bool) -> io::Result<usize> {
        let key = self.key(path)?;
        let inode = self.inodes.len();
        let empty = Arc::<Vec<u8>>::default();
        self.inodes.push(Arc::new(Inode { is_directory, cache: Arc::clone(&empty), disk: empty, ..Inode::default() }));
        self.change(vec![(key, Some(inode))]);
        Ok(inode)
    }

    fn inode(&mut self, inode: usize) -> &mut Inode {
        Arc::make_mut(&mut self.inodes[inode])
    }

    fn stat(&self, inode: usize) -> Stat {
        Stat { inode: inode as u64, bytes: self.inodes[inode].cache.len() as u64, ..Stat::default() }
    }
}

#[derive(Default)]
pub(super) struct State {
    pub(super) image: Image,
    pub(super) calls: u64,
    /// The number of the call that fails, and which of its two errors it gets.
    pub(super) fault: Option<(u64, usize)>,
    /// Opening a path with this ending fails.
    pub(super) refused: Option<(&'static str, Errno)>,
    pub(super) fails_syncs: bool,
    pub(super) ignored_sync: Option<Site>,
    pub(super) sync_sites: BTreeSet<Site>,
    pub(super) open_files: usize,
    /// Whether an image is kept before each call that changes something.
    pub(super) records_calls: bool,
    pub(super) check: Option<Check>,
    /// Each image with the number of calls before it, and the check that applies to it.
    pub(super) history: Vec<(u64, Image, Check)>,
}

impl State {
    fn record(&mut self) {
        self.history.extend(self.check.clone().map(|check| (self.calls, self.image.clone(), check)));
    }

    fn call(&mut self, changes: bool, errors: [Errno; 2]) -> io::Result<()> {
        if changes && self.records_calls {
            self.record();
        }
        self.calls += 1;
        self.fault.filter(|(call, _)| *call == self.calls).map_or(Ok(()), |(_, error)| Err(errors[error].into()))
    }

    pub(super) fn has_injected(&self) -> bool {
        self.fault.is_some_and(|(call, _)| call <= self.calls)
    }
}

/// A handle to the file system. Clones share it.
#[derive(Clone)]
pub(super) struct SimFs(Arc<Mutex<State>>);

impl std::fmt::Debug for SimFs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SimFs")
    }
}

impl SimFs {
    pub(super) fn new() -> Self {
        let root = Arc::new(Inode { is_directory: true, ..Inode::default() });
        Image { inodes: vec![root], ..Image::default() }.crash(Crash::Kill)
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(super) fn crash(&self, crash: Crash) -> Self {
        self.state().image.crash(crash)
    }

    /// Sets what must hold after any crash from now on.
    pub(super) fn promise(&self, check: impl Fn(&SimFs) -> Result<(), String> + Send + Sync + 'static) {
        let mut state = self.state();
        state.check = Some(Arc::new(check));
        state.record();
    }

    /// Ends a process without letting it write anything more.
    pub(super) fn kill<T>(&self, process: T) {
        let (image, check) = {
            let mut state = self.state();
            (state.image.clone(), state.check.take())
        };
        drop(process);
        let mut state = self.state();
        state.image = image;
        state.check = check;
    }

    pub(super) fn read(&self, path: &Path) -> Option<Vec<u8>> {
        let image = &self.state().image;
        Some(image.inodes[image.find(path).ok()?].cache.to_vec())
    }

    /// Returns every file of a directory with its bytes.
    pub(super) fn files(&self, directory: impl AsRef<Path>) -> BTreeMap<String, Vec<u8>> {
        let image = &self.state().image;
        let parent = image.find(directory.as_ref()).ok();
        let files =
            image.names.iter().filter(|(key, inode)| Some(key.0) == parent && !image.inodes[**inode].is_directory);
        files.map(|(key, inode)| (key.1.to_string_lossy().into(), image.inodes[*inode].cache.to_vec())).collect()
    }

    /// Changes a file on the disk and in the cache, as a failing disk does. A missing file is created.
    pub(super) fn edit(&self, path: &Path, edit: impl Fn(&mut Vec<u8>)) {
        let image = &mut self.state().image;
        let inode = image.find(path).or_else(|_| image.create(path, false)).unwrap();
        let inode = image.inode(inode);
        edit(Arc::make_mut(&mut inode.cache));
        edit(Arc::make_mut(&mut inode.disk));
    }

    pub(super) fn flip(&self, path: &Path, at: usize) {
        self.edit(path, |bytes| bytes.get_mut(at).into_iter().for_each(|byte| *byte ^= 1 << (at % 8)));
    }

    pub(super) fn make_unreadable(&self, path: &Path, block: usize) {
        let image = &mut self.state().image;
        image.inode(image.find(path).unwrap()).unreadable.insert(block);
    }

    fn call(&self, changes: bool, errors: [Errno; 2]) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.state();
        state.call(changes, errors).map(|()| state)
    }
}

impl FileSystem for SimFs {
    fn open(&self, path: &Path, mode: Mode) -> io::Result<Arc<dyn File>> {
        // The engine skips the sync of a parent directory that it may not read, because it cannot have created that.
        let is_parent = path != Path::new(super::DIRECTORY) && Path::new(super::DIRECTORY).starts_with(path);
        let mut state =
            self.call(mode == Mode::Write, [Errno::MFILE, if is_parent { Errno::IO } else { Errno::ACCESS }])?;
        if let Some((_, error)) = state.refused.filter(|(ending, _)| path.ends_with(ending)) {
            return Err(error.into());
        }
        let inode = match state.image.find(path) {
            Err(_) if mode == Mode::Write => state.image.create(path, false),
            found => found,
        }?;
        state.open_files += 1;
        Ok(Arc::new(SimFile { fs: self.clone(), inode, mode }))
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let image = &self.call(false, [Errno::MFILE, Errno::IO])?.image;
        let parent = image.find(directory)?;
        Ok(image.names.keys().filter(|key| key.0 == parent).map(|key| directory.join(&key.1)).collect())
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        let image = &self.call(false, [Errno::IO, Errno::ACCESS])?.image;
        Ok(image.stat(image.find(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let image = &mut self.call(true, [Errno::NOSPC, Errno::IO])?.image;
        image.change(vec![(image.key(from)?, None), (image.key(to)?, Some(image.find(from)?))]);
        Ok(())
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let image = &mut self.call(true, [Errno::NOSPC, Errno::IO])?.image;
        image.change(vec![(image.key(to)?, Some(image.find(from)?))]);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let image = &mut self.call(true, [Errno::IO, Errno::ACCESS])?.image;
        image.find(path)?;
        image.change(vec![(image.key(path)?, None)]);
        Ok(())
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        if self.list(path)?.is_empty() { self.remove(path) } else { Err(Errno::NOTEMPTY.into()) }
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        let image = &mut self.call(true, [Errno::NOSPC, Errno::ACCESS])?.image;
        for path in path.ancestors().collect::<Vec<_>>().into_iter().rev() {
            image.find(path).or_else(|_| image.create(path, true))?;
        }
        Ok(())
    }

    fn volume(&self, _: &Path) -> io::Result<Volume> {
        Ok(Volume {
            is_memory: self.call(false, [Errno::IO; 2])?.image.is_memory,
            size_bytes: 0,
            free_bytes: u64::MAX,
            free_inodes: u64::MAX,
        })
    }

    fn boot_id(&self) -> io::Result<String> {
        Ok(format!("boot {}", self.call(false, [Errno::MFILE, Errno::ACCESS])?.image.boot))
    }

    fn mount_id(&self, path: &Path) -> io::Result<String> {
        let image = &self.call(false, [Errno::IO; 2])?.image;
        Ok(format!("mount {} {}", image.mount, image.mount_point.as_ref().is_some_and(|point| path.starts_with(point))))
    }
}

#[derive(Debug)]
struct SimFile {
    fs: SimFs,
    inode: usize,
    mode: Mode,
}

impl Drop for SimFile {
    fn drop(&mut self) {
        self.fs.state().open_files -= 1;
    }
}

impl SimFile {
    fn check_alignment(&self, buffer: &[u8], at: u64) {
        let is_aligned = [buffer.as_ptr().addr(), buffer.len(), at as usize].iter().all(|number| number % BLOCK == 0);
        assert!(is_aligned || matches!(self.mode, Mode::Read | Mode::Write), "direct I/O must be aligned");
    }
}

impl File for SimFile {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.check_alignment(buffer, at);
        let at = at as usize;
        let inode = &self.fs.call(false, [Errno::IO, Errno::NOMEM])?.image.inodes[self.inode];
        let bytes = inode.cache.get(at..(at + buffer.len()).min(inode.cache.len())).unwrap_or_default();
        if inode.unreadable.range(at / BLOCK..(at + bytes.len()).div_ceil(BLOCK)).next().is_some() {
            return Err(Errno::IO.into());
        }
        buffer[..bytes.len()].copy_from_slice(bytes);
        Ok(bytes.len())
    }

    fn write_all_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        assert!(matches!(self.mode, Mode::Write | Mode::WriteDirect));
        self.check_alignment(bytes, at);
        let mut state = self.fs.state();
        let result = state.call(true, [Errno::NOSPC, Errno::IO]);
        let bytes = if result.is_ok() { bytes } else { &bytes[..bytes.len() / 2] };
        let inode = state.image.inode(self.inode);
        let range = at as usize..at as usize + bytes.len();
        if !range.is_empty() {
            inode.resize(range.end.max(inode.cache.len()));
            inode.dirty.extend(range.start / SECTOR..range.end.div_ceil(SECTOR));
            Arc::make_mut(&mut inode.cache)[range].copy_from_slice(bytes);
        }
        result
    }

    fn write_pair_at(&self, first: &[u8], second: &[u8], at: u64) -> io::Result<usize> {
        self.write_all_at(&[first, second].concat(), at).map(|()| first.len() + second.len())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.fs.call(true, [Errno::NOSPC, Errno::IO])?.image.inode(self.inode).resize(bytes as usize);
        Ok(())
    }

    #[track_caller]
    fn sync_all(&self) -> io::Result<()> {
        let site = (Location::caller().file(), Location::caller().line());
        let mut state = self.fs.state();
        state.sync_sites.insert(site);
        if state.ignored_sync == Some(site) {
            return Ok(());
        }
        let result = state.call(true, [Errno::IO, Errno::NOSPC]);
        let result = if state.fails_syncs { Err(Errno::IO.into()) } else { result };
        let image = &mut state.image;
        if !image.inodes[self.inode].is_directory {
            let inode = image.inode(self.inode);
            inode.flush(inode.cache.len(), || result.is_ok());
            if inode.disk == inode.cache {
                inode.disk = Arc::clone(&inode.cache);
            }
        } else if result.is_ok() {
            for change in &mut image.pending {
                change.extract_if(.., |(key, _)| key.0 == self.inode).for_each(|part| apply(&mut image.durable, part));
            }
            image.pending.retain(|change| !change.is_empty());
        }
        result
    }

    #[track_caller]
    fn sync_data(&self) -> io::Result<()> {
        self.sync_all()
    }

    fn stat(&self) -> io::Result<Stat> {
        Ok(self.fs.call(false, [Errno::IO; 2])?.image.stat(self.inode))
    }

    fn is_linked(&self) -> bool {
        self.fs.state().image.names.values().any(|inode| *inode == self.inode)
    }

    fn try_lock(&self, _: bool) -> Result<(), TryLockError> {
        self.fs.call(false, [Errno::NOLCK; 2]).map(drop).map_err(TryLockError::Error)
    }

    fn map(&self) -> Option<memmap2::Mmap> {
        None
    }
}
