//! The value log: append-only files that hold each large value once.
//!
//! Snapshots and the write-ahead log store the location of a value instead of repeating it. That also lets the store evict a value and
//! read it back. A file may be on any of the journal's disks. Its number is unique among them, so a location does not name the disk.

mod copies;
mod disk;
mod disks;
mod file_list;
mod generation;
mod lent;
mod location;
mod ranges;
mod read;
mod restore;
mod rollback;
mod search;
mod spare;
mod stripes;
mod unused_copies;
mod write;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
};

use parking_lot::{Condvar, Mutex};

pub(crate) use self::{
    copies::{best_copies, is_older_copy},
    generation::{Rollback, is_newer_generation},
    location::FILE_NUMBER_MAX,
    rollback::{DIVERGED_JOURNAL, OLDER_JOURNAL, check_unlisted_disks, generation_name},
    unused_copies::UnusedCopy,
};
use self::{
    disk::{Disk, JOURNAL_DISK},
    file_list::FileList,
};
pub use self::{
    lent::LentRecord,
    location::{Cursor, Spot, Stored, VALUE_BYTES_MIN},
    ranges::{ValueRange, WHOLE_READ_BYTES_MAX},
    rollback::FileHold,
    stripes::Stripes,
};
use crate::{
    directory::{Directory, Name},
    fs::{File, is_out_of_descriptors},
};

/// The most files that stay open for reading, for each disk.
const READERS_MAX: usize = 8;

/// The value files of a journal, shared by all threads.
#[derive(Debug)]
pub struct ValueLog {
    /// The journal's directory.
    directory: Directory,
    state: Mutex<State>,
    has_written: Condvar,
    /// Whether `State::lost` has files.
    has_lost: AtomicBool,
    /// Whether all files are on a memory file system, in the journal's directory.
    is_in_memory: AtomicBool,
    /// Locked before `state`.
    spares: Mutex<spare::Spares>,
    /// The last durable batch of the log, for the generations of the data directories.
    durable_batch: AtomicU64,
    /// The last incarnation that had used the journal before this start, or 0.
    pub(crate) last_incarnation: AtomicU64,
    /// Whether the journal was found to be an older copy.
    is_rolled_back: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// Every record that begins before this is written, unless its file is in `appending`.
    written: Spot,
    /// The files that may get further records. Each disk writes its files in order, and the disks work in parallel.
    appending: BTreeMap<u32, Appending>,
    /// The last record that the server's thread has written itself.
    written_at_once: Option<Spot>,
    /// The highest number that a file has had, or that a snapshot or the log references.
    last: u32,
    /// The journal's own directory comes first. No disk is ever taken out, so a position identifies it.
    disks: Vec<Arc<Disk>>,
    /// Whether files may be on a disk that could not be read at the start.
    lacks_disks: bool,
    /// The lowest of the data disks' last files at the start. An older copy of a disk lacks records only from there on.
    first_recent_file: Option<u32>,
    files: FileList,
    /// The files that have left `files` and may still exist, each with the position of its disk.
    removing: BTreeMap<u32, usize>,
    unsynced: BTreeMap<u32, Unsynced>,
    writes: u64,
    /// Other open files, the most recently used last.
    readers: VecDeque<(u32, Arc<dyn File>)>,
    /// Files whose damage was logged.
    reported: BTreeSet<u32>,
    /// Files that another program has removed, replaced or truncated, or whose disk has failed, until [`ValueLog::take_lost`].
    lost: Vec<u32>,
    /// The other copies of the disks that the start has opened.
    unused_copies: Vec<UnusedCopy>,
    /// Whether the disk has returned an I/O error for a value.
    has_io_error: bool,
}

#[derive(Clone, Copy, Debug)]
struct Appending {
    disk: usize,
    /// Every record that begins before this offset is written.
    end: u32,
}

/// An open file with unsynced records.
#[derive(Clone, Debug)]
struct Unsynced {
    disk: usize,
    file: Arc<dyn File>,
    /// The number of its latest write.
    write: u64,
}

impl State {
    fn open_file(&mut self, number: u32) -> Option<Arc<dyn File>> {
        if let Some(unsynced) = self.unsynced.get(&number) {
            return Some(Arc::clone(&unsynced.file));
        }
        let (_, file) = self.readers.remove(self.readers.iter().position(|(open, _)| *open == number)?)?;
        self.readers.push_back((number, Arc::clone(&file)));
        Some(file)
    }

    fn keep_open(&mut self, number: u32, file: Arc<dyn File>) {
        self.readers.retain(|(open, _)| *open != number);
        if self.readers.len() >= READERS_MAX * self.disks.len() {
            self.readers.pop_front();
        }
        self.readers.push_back((number, file));
    }

    /// Returns the disk of a file. An unknown file is looked for in the journal's directory.
    fn disk_of(&self, number: u32) -> &Arc<Disk> {
        let appending = self.appending.get(&number).map(|appending| appending.disk);
        &self.disks[appending.or_else(|| self.files.disk_of(number)).unwrap_or(JOURNAL_DISK)]
    }

    fn is_written(&self, spot: Spot) -> bool {
        self.appending.get(&spot.file).map_or(spot < self.written, |appending| spot.at < appending.end)
    }

    /// Closes a file, and takes it out of the list. Returns whether it was there.
    fn forget(&mut self, number: u32) -> bool {
        self.unsynced.remove(&number);
        self.readers.retain(|(open, _)| *open != number);
        self.reported.remove(&number);
        self.files.remove(number).is_some()
    }
}

impl ValueLog {
    /// Takes over the files with these `numbers` in the journal's directory. New files get higher numbers than these, and than `referenced`.
    pub(crate) fn open(directory: Directory, numbers: &[u32], referenced: u32) -> io::Result<Self> {
        let mut files = FileList::default();
        for number in numbers {
            files.insert(*number, JOURNAL_DISK, directory.fs.stat(&directory.path_of(Name::Values(*number)))?);
        }
        let last = numbers.iter().copied().fold(referenced, u32::max);
        let disk = Disk::of_journal(directory.clone())?;
        let is_in_memory = disk.is_in_memory.into();
        let disks = vec![Arc::new(disk)];
        let state = State { written: Spot { file: last + 1, at: 0 }, last, disks, files, ..State::default() };
        Ok(Self {
            directory,
            state: Mutex::new(state),
            has_written: Condvar::new(),
            has_lost: AtomicBool::new(false),
            is_in_memory,
            spares: Mutex::default(),
            durable_batch: AtomicU64::new(0),
            last_incarnation: AtomicU64::new(0),
            is_rolled_back: AtomicBool::new(false),
        })
    }

    /// Returns the highest file number in use; 0 if there is none.
    pub fn last(&self) -> u32 {
        self.state.lock().last
    }

    /// Keeps new files from getting the number of a file that the log references, even if that is missing. Only before the engine runs.
    pub fn reserve(&self, file: u32) {
        let mut state = self.state.lock();
        state.last = state.last.max(file);
        state.written = state.written.max(Spot { file: file + 1, at: 0 });
    }

    /// Returns whether a record's file exists and is long enough.
    pub fn contains(&self, stored: Stored, key_bytes: usize) -> bool {
        self.state.lock().files.get(stored.spot.file).is_some_and(|stat| stored.end(key_bytes) <= stat.bytes)
    }

    /// Returns the bytes of all files.
    pub fn bytes(&self) -> u64 {
        self.state.lock().files.bytes()
    }

    /// Returns the existing files with their lengths.
    pub fn lengths(&self) -> BTreeMap<u32, u64> {
        self.state.lock().files.lengths()
    }

    /// Returns the files that were created, extended or removed since the last call, each with its length if it exists.
    pub fn take_changed(&self) -> Vec<(u32, Option<u64>)> {
        self.state.lock().files.take_changed()
    }

    /// Returns the files that another program has removed, replaced or truncated since the last call, and those of a failed disk.
    /// Their values that are still in memory should be written again.
    pub fn take_lost(&self) -> Vec<u32> {
        let mut state = self.state.lock();
        self.has_lost.store(false, SeqCst);
        std::mem::take(&mut state.lost)
    }

    /// Returns whether [`ValueLog::take_lost`] has files. Until they are handled, a record that counts as written may not exist.
    pub fn has_lost(&self) -> bool {
        self.has_lost.load(SeqCst)
    }

    /// Returns whether a read has failed with an I/O error since the start.
    pub(crate) fn has_io_error(&self) -> bool {
        self.state.lock().has_io_error
    }

    fn report_lost(&self, state: &mut State, number: u32) {
        state.lost.push(number);
        self.has_lost.store(true, SeqCst);
    }

    fn disk_of(&self, number: u32) -> Arc<Disk> {
        Arc::clone(self.state.lock().disk_of(number))
    }

    /// Opens a file. Without a free descriptor, it closes the idle files and tries again.
    fn open_with<T>(&self, open: impl Fn() -> io::Result<T>) -> io::Result<T> {
        match open() {
            Err(error) if is_out_of_descriptors(&error) => {
                self.state.lock().readers.clear();
                open()
            }
            file => file,
        }
    }

    /// Removes a file that is no longer referenced, if it still exists.
    pub fn remove(&self, number: u32) -> io::Result<()> {
        let disk = self.disk_of(number);
        let writing = disk.writing.lock();
        let mut state = self.state.lock();
        state.appending.remove(&number);
        if !state.forget(number) {
            return Ok(());
        }
        state.removing.insert(number, disk.index);
        // Freeing a file's blocks is slow, and acknowledgments wait for writes to other files.
        drop((state, writing));
        if self.keep_as_spare(number) {
            self.state.lock().removing.remove(&number);
            return Ok(());
        }
        self.unlink(&disk, number)
    }

    /// Ends the removal of a file. Several threads may do that at once.
    fn unlink(&self, disk: &Disk, number: u32) -> io::Result<()> {
        let directory = disk.directory()?;
        directory.remove(&directory.path_of(Name::Values(number)))?;
        self.state.lock().removing.remove(&number);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use star_core::{
        Key, Version,
        store::{Object, StoredEncoding, ValueFault},
    };

    use super::*;

    #[test]
    fn a_value_is_read_as_it_was_written_or_not_at_all() {
        let directory = tempfile::tempdir().unwrap();
        let files =
            ValueLog::open(Directory::open(Arc::new(crate::fs::Os), directory.path()).unwrap(), &[], 0).unwrap();
        let key = Key::new("key");
        let mut cursor = Cursor::after(files.last());
        let object = Object { value: &[7; 5_000], encoding: StoredEncoding::Json, version: Version(3) };
        let record = [b"key", object.value].concat();
        let digest = object.digest();
        let store = |cursor: &mut Cursor| Stored { spot: cursor.take(record.len()), value_bytes: 5_000, digest };
        let first = store(&mut cursor);
        let second = store(&mut cursor);
        files.write(first.spot, &record).unwrap();
        assert!(files.is_written(first.spot) && !files.is_written(second.spot));
        files.write(second.spot, &record).unwrap();
        assert_eq!(Stored::from_bytes(&second.to_bytes()), Some(second));
        let read = |key: &Key, stored| files.read(key, Version(3), StoredEncoding::Json, stored);
        assert_eq!(read(&key, second).as_deref(), Ok(object.value));
        assert!(read(&Key::new("yek"), second).is_err());
        files.reader(1).unwrap().write_all_at(&[8], u64::from(second.spot.at) + 100).unwrap();
        assert_eq!(read(&key, second), Err(ValueFault::Damaged));
        assert_eq!(read(&key, Stored::without_bytes(5_000, digest)), Err(ValueFault::Damaged));
        assert_eq!(read(&key, first).as_deref(), Ok(object.value));
        files.sync().unwrap();
        files.remove(1).unwrap();
        assert_eq!(read(&key, first), Err(ValueFault::Damaged));
        assert_eq!(files.bytes(), 0);
    }

    #[test]
    fn files_have_an_end() {
        let mut cursor = Cursor::after(4);
        let spots: Vec<Spot> = (0..4).map(|_| cursor.take(40 << 20)).collect();
        assert_eq!(spots.iter().map(|spot| spot.file).collect::<Vec<_>>(), [5, 6, 7, 8]);
        assert!(spots.is_sorted());
    }
}
