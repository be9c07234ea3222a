//! The value log: append-only files that hold each large value once.
//!
//! Snapshots and the write-ahead log store the location of a value instead of repeating it. That also lets the store evict a value and
//! read it back.

mod file_list;
mod lent;
mod location;
mod ranges;
mod search;
mod spare;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io::{self, Read},
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use star_core::{
    Key, Version,
    store::{Object, StoredEncoding, ValueFault, ValueFiles, ValueRef},
};
use tracing::warn;

use self::file_list::FileList;
pub(crate) use self::location::FILE_NUMBER_MAX;
pub use self::{
    lent::LentRecord,
    location::{Cursor, Spot, Stored, VALUE_BYTES_MIN},
    ranges::ValueRange,
};
use crate::{
    contents::Uncached,
    directory::{Directory, Name},
    fs::{File, Mode, Stat, if_found, is_damage, is_out_of_descriptors},
    space::neighbours,
};

/// The most files that stay open for reading.
const READERS_MAX: usize = 8;

/// The most files that stay open until their sync. Only a descriptor that stays open is sure to report a failed write-back.
const UNSYNCED_MAX: usize = 4;

/// How many closed files one call of [`ValueLog::check_files`] visits.
const CHECKED_FILES: usize = 128;

/// The value files of a journal, shared by all threads.
#[derive(Debug)]
pub struct ValueLog {
    directory: Directory,
    state: Mutex<State>,
    has_written: Condvar,
    /// Held while a file is written, restored or removed.
    writing: Mutex<()>,
    /// Held during a sync. It keeps the first error, because a later sync would succeed without the data.
    sync_error: Mutex<Option<String>>,
    /// Whether lent values bypass the page cache.
    is_direct: AtomicBool,
    is_in_memory: bool,
    /// Locked before `state`.
    spares: Mutex<spare::Spares>,
}

#[derive(Debug, Default)]
struct State {
    /// Every record that begins before this is written.
    written: Spot,
    /// The last record that the server's thread has written itself.
    written_at_once: Option<Spot>,
    /// The highest number that a file has had, or that a snapshot or the log references.
    last: u32,
    files: FileList,
    /// The open files with unsynced records, and the number of the latest write to each.
    unsynced: BTreeMap<u32, (Arc<dyn File>, u64)>,
    writes: u64,
    /// A file was created since the directory was last synced.
    has_new_file: bool,
    /// Other open files, the most recently used last.
    readers: VecDeque<(u32, Arc<dyn File>)>,
    /// Files whose damage was logged.
    reported: BTreeSet<u32>,
    /// Files that were removed, replaced or truncated by another program, until [`ValueLog::take_lost`] returns them.
    lost: Vec<u32>,
}

impl State {
    fn open_file(&mut self, number: u32) -> Option<Arc<dyn File>> {
        if let Some((file, _)) = self.unsynced.get(&number) {
            return Some(Arc::clone(file));
        }
        let (_, file) = self.readers.remove(self.readers.iter().position(|(open, _)| *open == number)?)?;
        self.readers.push_back((number, Arc::clone(&file)));
        Some(file)
    }

    fn keep_open(&mut self, number: u32, file: Arc<dyn File>) {
        self.readers.retain(|(open, _)| *open != number);
        if self.readers.len() == READERS_MAX {
            self.readers.pop_front();
        }
        self.readers.push_back((number, file));
    }
}

impl ValueLog {
    /// Takes over the files with these `numbers`. New files get higher numbers than these, and than `referenced`.
    pub(crate) fn open(directory: Directory, numbers: &[u32], referenced: u32) -> io::Result<Self> {
        let stat = |number: &u32| Ok((*number, directory.fs.stat(&directory.path_of(Name::Values(*number)))?));
        let files = FileList::new(numbers.iter().map(stat).collect::<io::Result<_>>()?);
        let last = numbers.iter().copied().fold(referenced, u32::max);
        let state = Mutex::new(State { written: Spot { file: last + 1, at: 0 }, last, files, ..State::default() });
        let is_in_memory = directory.fs.volume(&directory.path)?.is_memory;
        Ok(Self {
            is_direct: AtomicBool::new(!is_in_memory),
            is_in_memory,
            spares: Mutex::default(),
            directory,
            state,
            has_written: Condvar::new(),
            writing: Mutex::default(),
            sync_error: Mutex::default(),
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

    /// Returns the free bytes of the file system; `u64::MAX` if it has no limit or reports none. This makes a system call.
    pub fn free_bytes(&self) -> u64 {
        self.directory.fs.volume(&self.directory.path).map_or(u64::MAX, |volume| volume.free_bytes)
    }

    /// Returns this journal's equal share of [`ValueLog::free_bytes`], before its threads run. This lists the parent directory.
    pub fn available_bytes(&self) -> u64 {
        self.free_share(1 + neighbours(&*self.directory.fs, &self.directory.path).unwrap_or_default())
    }

    /// Returns one journal's equal share of [`ValueLog::free_bytes`], if `journals` share the disk.
    pub(crate) fn free_share(&self, journals: u64) -> u64 {
        self.free_bytes() / journals
    }

    /// Returns the existing files with their lengths.
    pub fn lengths(&self) -> BTreeMap<u32, u64> {
        self.state.lock().files.lengths()
    }

    /// Returns the files that were created, extended or removed since the last call, each with its length if it exists.
    pub fn take_changed(&self) -> Vec<(u32, Option<u64>)> {
        self.state.lock().files.take_changed()
    }

    /// Returns the files that were removed, replaced or truncated by another program since the last call.
    /// Their values that are still in memory should be written again.
    pub fn take_lost(&self) -> Vec<u32> {
        std::mem::take(&mut self.state.lock().lost)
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

    fn reader(&self, number: u32) -> io::Result<Arc<dyn File>> {
        if let Some(file) = self.state.lock().open_file(number) {
            return Ok(file);
        }
        let file =
            self.open_with(|| self.directory.fs.open(&self.directory.path_of(Name::Values(number)), Mode::Read))?;
        let mut state = self.state.lock();
        if state.files.get(number).is_some() {
            state.keep_open(number, Arc::clone(&file));
        }
        Ok(file)
    }

    /// Writes a record. Records must come in the order of their locations. After a full disk the call can be repeated.
    pub fn write(&self, spot: Spot, record: &[u8]) -> io::Result<()> {
        let at = u64::from(spot.at);
        self.extend(spot.file, at + record.len() as u64, |file| file.write_all_at(record, at))
    }

    /// Calls `write` to extend a file to `end` bytes.
    fn extend(&self, number: u32, end: u64, write: impl FnOnce(&dyn File) -> io::Result<()>) -> io::Result<()> {
        let _writing = self.writing.lock();
        let open = self.state.lock().unsynced.get(&number).map(|(file, _)| Arc::clone(file));
        let file = if let Some(file) = open { file } else { self.open_to_write(number)? };
        write(&*file)?;
        let mut state = self.state.lock();
        state.written = Spot { file: number, at: end.try_into().unwrap_or(u32::MAX) };
        state.writes += 1;
        let write = state.writes;
        state.unsynced.insert(number, (file, write));
        let stat = Stat { bytes: end, ..state.files.get(number).unwrap_or_default() };
        state.files.set(number, Some(stat));
        drop(state);
        self.has_written.notify_all();
        Ok(())
    }

    fn open_to_write(&self, number: u32) -> io::Result<Arc<dyn File>> {
        if self.state.lock().unsynced.len() >= UNSYNCED_MAX {
            self.sync_oldest(1)?;
        }
        let path = self.directory.path_of(Name::Values(number));
        let open = || self.open_with(|| self.directory.fs.open(&path, Mode::Write));
        let file = if number > self.last() { self.open_new(number, open)? } else { open()? };
        let stat = file.stat()?;
        let mut state = self.state.lock();
        state.last = state.last.max(number);
        // A reused file is longer than its records.
        let bytes = state.files.get(number).map_or(0, |known| known.bytes.min(stat.bytes));
        let before = state.files.set(number, Some(Stat { bytes, ..stat }));
        state.has_new_file |= before.is_none_or(|before| !before.is_same_file(&stat) || stat.bytes == 0);
        if before.is_some_and(|before| !before.is_same_file(&stat) || stat.bytes < before.bytes) {
            state.lost.push(number);
        }
        Ok(file)
    }

    /// Returns whether the record at this location is written.
    pub fn is_written(&self, spot: Spot) -> bool {
        spot < self.state.lock().written
    }

    /// Waits until a record is written. Returns false after the timeout.
    pub fn wait_for(&self, spot: Spot, timeout: Duration) -> bool {
        let mut state = self.state.lock();
        !self.has_written.wait_while_for(&mut state, |state| spot >= state.written, timeout).timed_out()
    }

    /// Makes all written records durable. An error is final, and every later call repeats it.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.sync_oldest(usize::MAX)
    }

    fn sync_oldest(&self, count: usize) -> io::Result<()> {
        let mut sync_error = self.sync_error.lock();
        let unsynced = self.state.lock().unsynced.clone();
        if sync_error.is_none() && !unsynced.is_empty() {
            let has_new_file = std::mem::take(&mut self.state.lock().has_new_file);
            let synced = unsynced.into_iter().take(count).try_for_each(|(number, (file, write))| {
                file.sync_all()?;
                let mut state = self.state.lock();
                if state.unsynced.get(&number).is_some_and(|(_, latest)| *latest == write)
                    && let Some((file, _)) = state.unsynced.remove(&number)
                {
                    state.keep_open(number, file);
                }
                Ok(())
            });
            let synced = synced.and_then(|()| if has_new_file { self.directory.sync() } else { Ok(()) });
            *sync_error = synced.err().map(|error| error.to_string());
        }
        sync_error.as_ref().map_or(Ok(()), |error| Err(io::Error::other(format!("a sync of values failed: {error}"))))
    }

    /// Reads a value, and checks it against its key and digest.
    pub fn read(
        &self,
        key: &Key,
        version: Version,
        encoding: StoredEncoding,
        stored: Stored,
    ) -> Result<Vec<u8>, ValueFault> {
        let mut record = self.buffer_for(key, stored)?;
        self.read_record(stored.spot, 0, &mut record)?;
        self.check(key, version, encoding, stored, &record)?;
        record.drain(..key.len());
        Ok(record)
    }

    /// Checks a value as the disk has it, bypassing the page cache.
    pub(crate) fn verify(
        &self,
        key: &Key,
        version: Version,
        encoding: StoredEncoding,
        stored: Stored,
    ) -> Result<(), ValueFault> {
        let spot = stored.spot;
        let mut record = self.buffer_for(key, stored)?;
        let path = self.directory.path_of(Name::Values(spot.file));
        let open = || Uncached::open(&*self.directory.fs, &path, spot.at.into()..stored.end(key.len()), |_| Ok(()));
        match self.open_with(open).and_then(|mut file| file.read_exact(&mut record)) {
            Err(error) if is_damage(&error) => return Err(self.damaged(spot, &error)),
            // A buffered read distinguishes a missing file from one that is still open, or inaccessible.
            Err(_) => self.read_record(spot, 0, &mut record)?,
            Ok(()) => {}
        }
        self.check(key, version, encoding, stored, &record)
    }

    /// Allocates a record's buffer. If that is larger than a usual file, the file must first prove to have the record's last byte.
    fn buffer_for(&self, key: &Key, stored: Stored) -> Result<Vec<u8>, ValueFault> {
        let bytes = stored.record_bytes(key.len());
        if bytes > location::FILE_BYTES as usize {
            self.read_record(stored.spot, bytes as u64 - 1, &mut [0])?;
        }
        Ok(vec![0; bytes])
    }

    fn read_record(&self, spot: Spot, offset: u64, record: &mut [u8]) -> Result<(), ValueFault> {
        if spot.file == 0 {
            return Err(ValueFault::Damaged);
        }
        let inaccessible = |error: io::Error| {
            let path = self.directory.path_of(Name::Values(spot.file));
            ValueFault::Inaccessible(format!("cannot read {}: {error}", path.display()))
        };
        let file = if_found(self.reader(spot.file)).map_err(inaccessible)?;
        let file = file.ok_or_else(|| self.damaged(spot, &"the file is missing"))?;
        // A second attempt keeps a transient error from counting as damage.
        let at = u64::from(spot.at) + offset;
        let read = file.read_exact_at(record, at).or_else(|_| file.read_exact_at(record, at));
        read.map_err(|error| if is_damage(&error) { self.damaged(spot, &error) } else { inaccessible(error) })
    }

    fn check(
        &self,
        key: &Key,
        version: Version,
        encoding: StoredEncoding,
        stored: Stored,
        record: &[u8],
    ) -> Result<(), ValueFault> {
        let value = record.strip_prefix(key.as_str().as_bytes());
        let is_intact = value.is_some_and(|value| Object { value, encoding, version }.digest() == stored.digest);
        if is_intact { Ok(()) } else { Err(self.damaged(stored.spot, &"its checksum is wrong")) }
    }

    /// Logs the first damage of each file.
    fn damaged(&self, spot: Spot, cause: &dyn std::fmt::Display) -> ValueFault {
        let mut state = self.state.lock();
        if state.files.get(spot.file).is_some() && state.reported.insert(spot.file) {
            drop(state);
            let file = self.directory.path_of(Name::Values(spot.file));
            warn!(file = %file.display(), offset = spot.at, %cause, "a value on disk is damaged; check the kernel's log for disk errors");
        }
        ValueFault::Damaged
    }

    /// Removes a file that is no longer referenced, if it still exists.
    pub fn remove(&self, number: u32) -> io::Result<()> {
        let writing = self.writing.lock();
        let mut state = self.state.lock();
        state.unsynced.remove(&number);
        state.readers.retain(|(open, _)| *open != number);
        state.reported.remove(&number);
        if state.files.set(number, None).is_none() {
            return Ok(());
        }
        // Freeing a file's blocks is slow, and acknowledgments wait for writes to other files.
        drop((state, writing));
        if self.keep_as_spare(number) {
            return Ok(());
        }
        self.directory.remove(&self.directory.path_of(Name::Values(number)))
    }

    /// Finds files that were removed, replaced or truncated, and re-creates those that are still open. Returns how many it re-created.
    ///
    /// It visits all open files, because only those can be saved, and a bounded number of the others.
    pub(crate) fn check_files(&self) -> u64 {
        let is_lost = |number: u32| {
            let Some(known) = self.state.lock().files.get(number) else { return false };
            let found = if_found(self.directory.fs.stat(&self.directory.path_of(Name::Values(number))));
            found.is_ok_and(|found| found.is_none_or(|found| !found.is_same_file(&known) || found.bytes < known.bytes))
        };
        let mut saved = 0;
        let mut state = self.state.lock();
        let mut numbers = BTreeSet::from_iter(state.files.next_to_check(CHECKED_FILES));
        numbers.extend(state.unsynced.keys().chain(state.readers.iter().map(|(number, _)| number)));
        drop(state);
        for number in numbers.into_iter().filter(|number| is_lost(*number)) {
            let _writing = self.writing.lock();
            if is_lost(number) {
                saved += u64::from(self.restore(number));
            }
        }
        saved
    }

    fn restore(&self, number: u32) -> bool {
        let name = Name::Values(number);
        let mut state = self.state.lock();
        let open = state.open_file(number);
        let bytes = state.files.get(number).map_or(0, |known| known.bytes);
        drop(state);
        let open = open.filter(|open| open.stat().is_ok_and(|stat| stat.bytes >= bytes));
        let is_saved = open.is_some_and(|open| self.directory.restore(name, &*open).is_ok());
        let path = self.directory.path_of(name);
        let found = self.directory.fs.stat(&path);
        let mut state = self.state.lock();
        state.readers.retain(|(open, _)| *open != number);
        // A file that was not replaced may hold unsynced records, so its descriptor stays until the sync.
        let is_same =
            found.as_ref().is_ok_and(|found| state.files.get(number).is_some_and(|known| known.is_same_file(found)));
        if !is_same {
            state.unsynced.remove(&number);
        }
        state.files.set(number, found.ok());
        if !is_saved {
            state.lost.push(number);
        }
        drop(state);
        warn!(file = %path.display(), is_saved, "a value file was removed or changed while the server runs; keep other programs out of the journal");
        is_saved
    }
}

impl ValueFiles for ValueLog {
    fn read_value(&self, key: &Key, encoding: StoredEncoding, reference: &ValueRef) -> Result<Vec<u8>, ValueFault> {
        // A digest does not cover the version.
        self.read(key, Version(0), encoding, Stored::of_reference(reference))
    }
}

#[cfg(test)]
mod tests {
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
