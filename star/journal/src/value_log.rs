//! Values on disk, each of them once: in files that only grow, and go when nothing in them is needed any more.
//!
//! Snapshots name the place of a value instead of having it again. With that a value can leave memory, and come back.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use star_core::{
    Key, Version,
    store::{Encoding, Object},
};

use crate::files::{remove, sync_directory, values_path};

/// Shorter ones stay in memory, and in snapshots.
pub const VALUE_BYTES_MIN: usize = 1024;

/// About how long a file is.
const FILE_BYTES: u32 = 64 << 20;

/// Where a record begins: the key, and the value. A later one is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Spot {
    /// The number of its file.
    pub file: u32,
    at: u32,
}

/// A value on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    pub spot: Spot,
    pub value_bytes: u32,
    /// See [`Object::digest`].
    pub digest: u64,
}

impl Stored {
    pub const BYTES: usize = 24;

    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        for (place, word) in [self.spot.file, self.spot.at, self.value_bytes].into_iter().enumerate() {
            bytes[4 * place..][..4].copy_from_slice(&word.to_le_bytes());
        }
        bytes[16..].copy_from_slice(&self.digest.to_le_bytes());
        bytes
    }

    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; Self::BYTES] = bytes.try_into().ok()?;
        let word = |place: usize| u32::from_le_bytes(std::array::from_fn(|byte| bytes[4 * place + byte]));
        let digest = u64::from_le_bytes(std::array::from_fn(|byte| bytes[16 + byte]));
        Some(Self { spot: Spot { file: word(0), at: word(1) }, value_bytes: word(2), digest })
    }

    /// Where it ends in its file.
    pub(crate) fn end(self, key_bytes: usize) -> u64 {
        u64::from(self.spot.at) + self.record_bytes(key_bytes) as u64
    }

    /// Bytes that it takes in its file.
    pub fn record_bytes(self, key_bytes: usize) -> usize {
        key_bytes + self.value_bytes as usize
    }
}

/// Says where the next record goes.
#[derive(Debug)]
pub struct Cursor(Spot);

impl Cursor {
    /// Begins after all files up to this one.
    pub fn after(last: u32) -> Self {
        Self(Spot { file: last + 1, at: 0 })
    }

    /// The file that grows.
    pub fn file(&self) -> u32 {
        self.0.file
    }

    /// A place for a record that is still to be written.
    pub fn take(&mut self, bytes: usize) -> Spot {
        if self.0.at > 0 && self.0.at as usize + bytes > FILE_BYTES as usize {
            self.0 = Spot { file: self.0.file + 1, at: 0 };
        }
        let spot = self.0;
        self.0.at = self.0.at.saturating_add(u32::try_from(bytes).unwrap_or(u32::MAX));
        spot
    }
}

/// The files, for all threads.
#[derive(Debug)]
pub struct ValueLog {
    directory: PathBuf,
    open: Mutex<BTreeMap<u32, Arc<File>>>,
    state: Mutex<State>,
    has_written: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Every record that begins before this is written.
    written: Spot,
    unsynced: BTreeSet<u32>,
    /// The files that there are, with their lengths.
    bytes: BTreeMap<u32, u64>,
}

impl ValueLog {
    /// Those of a journal's directory; `numbers` are there.
    pub fn new(directory: &Path, numbers: &[u32]) -> io::Result<Self> {
        let length = |number: &u32| Ok((*number, fs::metadata(values_path(directory, *number))?.len()));
        let bytes: BTreeMap<u32, u64> = numbers.iter().map(length).collect::<io::Result<_>>()?;
        let written = Spot { file: bytes.keys().last().map_or(0, |last| last + 1), at: 0 };
        let state = State { written, bytes, ..State::default() };
        Ok(Self {
            directory: directory.to_owned(),
            open: Mutex::default(),
            state: Mutex::new(state),
            has_written: Condvar::new(),
        })
    }

    /// The number of the latest file; 0 if there is none.
    pub fn last(&self) -> u32 {
        self.state.lock().bytes.keys().last().copied().unwrap_or_default()
    }

    /// Bytes of all files.
    pub fn bytes(&self) -> u64 {
        self.state.lock().bytes.values().sum()
    }

    /// The files that there are, with their lengths.
    pub fn lengths(&self) -> BTreeMap<u32, u64> {
        self.state.lock().bytes.clone()
    }

    fn file(&self, number: u32, is_new: bool) -> io::Result<Arc<File>> {
        let mut open = self.open.lock();
        if let Some(file) = open.get(&number) {
            return Ok(Arc::clone(file));
        }
        let path = values_path(&self.directory, number);
        let file = File::options().read(true).write(true).create(is_new).truncate(false).mode(0o600).open(path);
        let file = Arc::new(file?);
        open.insert(number, Arc::clone(&file));
        Ok(file)
    }

    /// Writes a record to its place. Records come in the order of their places.
    pub fn write(&self, spot: Spot, record: &[u8]) -> io::Result<()> {
        self.file(spot.file, true)?.write_all_at(record, spot.at.into())?;
        let mut state = self.state.lock();
        let end = spot.at.saturating_add(record.len() as u32);
        state.written = Spot { file: spot.file, at: end };
        state.unsynced.insert(spot.file);
        state.bytes.insert(spot.file, end.into());
        drop(state);
        self.has_written.notify_all();
        Ok(())
    }

    /// Writes a record again elsewhere.
    pub fn copy(&self, from: Spot, to: Spot, bytes: usize) -> io::Result<()> {
        let mut record = vec![0; bytes];
        self.file(from.file, false)?.read_exact_at(&mut record, from.at.into())?;
        self.write(to, &record)
    }

    pub fn is_written(&self, spot: Spot) -> bool {
        spot < self.state.lock().written
    }

    /// Waits until a record is written. False if that takes too long.
    pub fn wait_for(&self, spot: Spot, patience: Duration) -> bool {
        let mut state = self.state.lock();
        !self.has_written.wait_while_for(&mut state, |state| spot >= state.written, patience).timed_out()
    }

    /// Syncs all records written so far. An error is final: the kernel may have dropped the pages, and a second sync would succeed.
    pub fn sync(&self) -> io::Result<()> {
        let unsynced = std::mem::take(&mut self.state.lock().unsynced);
        for number in &unsynced {
            // A file that was removed meanwhile needs no sync.
            let file = self.open.lock().get(number).cloned();
            file.map_or(Ok(()), |file| file.sync_all())?;
        }
        if unsynced.is_empty() { Ok(()) } else { sync_directory(&self.directory) }
    }

    /// Reads a value, and makes sure that it is this one.
    pub fn read(&self, key: &Key, version: Version, encoding: Encoding, stored: Stored) -> Result<Vec<u8>, String> {
        let number = stored.spot.file;
        let failed = |what: &dyn std::fmt::Display| {
            format!("the value of {key:?} in {} cannot be read: {what}", values_path(&self.directory, number).display())
        };
        let mut bytes = vec![0; stored.record_bytes(key.len())];
        let file = self.file(number, false).map_err(|error| failed(&error))?;
        file.read_exact_at(&mut bytes, stored.spot.at.into()).map_err(|error| failed(&error))?;
        let value = bytes.split_off(key.len());
        let object = Object { value: &value, encoding, version };
        if object.digest() != stored.digest || bytes != key.as_str().as_bytes() {
            return Err(failed(&"its checksum is wrong"));
        }
        Ok(value)
    }

    /// Removes a file that nothing needs, if it is still there.
    pub fn remove(&self, number: u32) -> io::Result<()> {
        self.open.lock().remove(&number);
        let mut state = self.state.lock();
        state.unsynced.remove(&number);
        if state.bytes.remove(&number).is_none() {
            return Ok(());
        }
        drop(state);
        remove(values_path(&self.directory, number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_read_as_it_was_written_or_not_at_all() {
        let directory = tempfile::tempdir().unwrap();
        let files = ValueLog::new(directory.path(), &[]).unwrap();
        let (key, mut cursor) = (Key::new("key"), Cursor::after(files.last()));
        let object = Object { value: &[7; 5_000], encoding: Encoding::Json, version: Version(3) };
        let record = [b"key", object.value].concat();
        let digest = object.digest();
        let store = |cursor: &mut Cursor| Stored { spot: cursor.take(record.len()), value_bytes: 5_000, digest };
        let (first, second) = (store(&mut cursor), store(&mut cursor));
        files.write(first.spot, &record).unwrap();
        assert!(files.is_written(first.spot) && !files.is_written(second.spot));
        files.copy(first.spot, second.spot, record.len()).unwrap();
        assert_eq!(Stored::from_bytes(&second.to_bytes()), Some(second));
        let read = |key: &Key, stored| files.read(key, Version(3), Encoding::Json, stored);
        assert_eq!(read(&key, second).as_deref(), Ok(object.value));
        assert!(read(&Key::new("yek"), second).is_err());
        files.file(1, false).unwrap().write_all_at(&[8], u64::from(second.spot.at) + 100).unwrap();
        assert!(read(&key, second).unwrap_err().contains("checksum"));
        assert_eq!(read(&key, first).as_deref(), Ok(object.value));
        files.sync().unwrap();
        files.remove(1).unwrap();
        assert!(read(&key, first).is_err());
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
