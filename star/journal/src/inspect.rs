//! A journal for people to look at: read as a whole, and never changed.

use std::{
    borrow::Cow,
    fs::{self, File, TryLockError},
    path::Path,
    sync::Arc,
};

use star_core::{StarId, store::Store};

use crate::{
    Body, Entry, Journal, JournalOptions, ValueLog,
    error::JournalError,
    files::{self, INCOMPLETE, Kind},
    lacks_end,
    snapshot::SnapshotFile,
    wal::{self, Part},
};

impl Journal {
    /// Opens a journal for reading only, and says what is damaged in it. With damage, the journal lacks the damaged files. While it
    /// is open, no server can start with it.
    pub fn open_to_read(directory: &Path) -> Result<(Self, Vec<JournalError>), JournalError> {
        let lock = lock(directory)?;
        let (mut snapshots, mut numbers, mut values, mut damage) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        damage.extend(files::damage(directory).map(|what| JournalError::Damaged { path: directory.to_owned(), what }));
        for entry in fs::read_dir(directory).map_err(JournalError::io("read", directory))? {
            let path = entry.map_err(JournalError::io("read", directory))?.path();
            match Kind::of(&path) {
                Some(Kind::Log(number)) => numbers.push(number),
                Some(Kind::Snapshot(star)) => snapshots.extend(sound(SnapshotFile::open(&path, star), &mut damage)?),
                Some(Kind::Values(number)) => values.push(number),
                Some(Kind::Leftover) | None => {}
            }
        }
        numbers.sort_unstable();
        snapshots.sort_unstable_by_key(|snapshot| snapshot.star);
        let lacks_end = lacks_end(directory)?;
        let log = match wal::read_all(directory, &numbers, lacks_end) {
            Err(JournalError::Damaged { .. }) => read_sound(directory, &numbers, &mut damage)?,
            read => read?,
        };
        let oldest = numbers.first().copied().unwrap_or_default();
        if let Some(early) = snapshots.iter().find(|snapshot| snapshot.needed_from < oldest) {
            let what = format!("file {} of the log is missing", early.needed_from);
            damage.push(JournalError::Damaged { path: directory.to_owned(), what });
        }
        let is_incomplete = directory.join(INCOMPLETE).exists();
        let options = JournalOptions::new(directory.to_owned());
        let values = ValueLog::new(directory, &values).map_err(JournalError::io("read", directory))?;
        Ok((
            Self { options, lock, is_incomplete, lacks_end, snapshots, objects: 0, values: Arc::new(values), log },
            damage,
        ))
    }

    /// Whether a start ignores it, because it does not have everything.
    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    /// Bytes of the log.
    pub fn log_bytes(&self) -> u64 {
        self.log.iter().map(Part::bytes).sum()
    }

    /// Bytes of values that snapshots name.
    pub fn value_bytes(&self) -> u64 {
        self.values.bytes()
    }

    /// The stars that have a snapshot, and its bytes.
    pub fn snapshots(&self) -> impl Iterator<Item = (StarId, u64)> {
        self.snapshots.iter().map(|snapshot| (snapshot.star, snapshot.bytes()))
    }

    /// Refuses a journal without the snapshot of a star that needs one: the log no longer has what that star held.
    pub fn check_snapshots(&self, stars: u16) -> Result<(), JournalError> {
        let is_whole = self.log.first().is_none_or(|part| part.number == 1);
        let lacks = |star: &StarId| self.snapshots.iter().all(|snapshot| snapshot.star != *star);
        match (0..stars).map(StarId).find(lacks) {
            Some(star) if !is_whole => {
                let what = format!("the snapshot of star {star} is missing");
                Err(JournalError::Damaged { path: self.options.directory.clone(), what })
            }
            _ => Ok(()),
        }
    }

    /// Puts the objects of the snapshots into a store that is empty.
    pub fn restore_to(&self, store: &mut impl Store) -> Result<(), JournalError> {
        for entry in self.objects().flat_map(|(_, objects)| objects) {
            let Entry { key, encoding, version, body } = entry?;
            let value = match body {
                Body::Here(value) => Cow::Borrowed(value),
                Body::Stored(stored) => {
                    let read = self.values.read(&key, version, encoding, stored);
                    let path = &self.options.directory;
                    Cow::Owned(read.map_err(|what| JournalError::Damaged { path: path.clone(), what })?)
                }
            };
            let place = store.place(&key, encoding, value.len());
            let place = place.map_err(|_| self.no_room(store.usage().capacity_bytes))?;
            store.fill(place, 0, &value);
            store.publish(&key, place, version, false);
        }
        Ok(())
    }
}

/// Keeps servers away. Makes no file.
fn lock(directory: &Path) -> Result<File, JournalError> {
    let path = directory.join("lock");
    let file = File::open(&path).map_err(JournalError::io("open", &path))?;
    match file.try_lock_shared() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(JournalError::InUse { path: directory.to_owned() }),
        Err(TryLockError::Error(source)) => Err(JournalError::io("lock", &path)(source)),
    }
}

/// What could be read. Damage is noted; any other error stands for all files.
fn sound<T>(read: Result<T, JournalError>, damage: &mut Vec<JournalError>) -> Result<Option<T>, JournalError> {
    match read {
        Err(error @ JournalError::Damaged { .. }) => {
            damage.push(error);
            Ok(None)
        }
        read => read.map(Some),
    }
}

/// Reads a damaged log file by file, so that all damage is named.
fn read_sound(directory: &Path, numbers: &[u64], damage: &mut Vec<JournalError>) -> Result<Vec<Part>, JournalError> {
    let mut parts: Vec<Part> = Vec::new();
    let mut follows_damage = false;
    for number in numbers {
        let part = sound(wal::read_all(directory, &[*number], false), damage)?;
        if let (Some(before), Some(_), false) = (parts.last(), &part, follows_damage) {
            // The two may be sound, and something between them missing.
            sound(wal::read_all(directory, &[before.number, *number], false), damage)?;
        }
        follows_damage = part.is_none();
        parts.extend(part.into_iter().flatten());
    }
    Ok(parts)
}
