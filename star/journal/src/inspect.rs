//! Opens a stopped server's journal (write-ahead log and snapshots) read-only, for offline tools: reports sizes and damage, and reads
//! objects, also from damaged snapshots.

use std::{
    borrow::Cow,
    path::{Path, PathBuf},
    sync::Arc,
};

use star_core::{
    Key, StarId,
    store::{Hint, Store, ValueFault},
};

use crate::{
    Body, Entry, Journal, JournalError, JournalOptions, KeyRange,
    directory::{Directory, Name},
    fs::{Mode, Os},
    journal::{Access, lock},
};

/// The number of objects that are read from a key index at a time.
const RESTORED_AT_ONCE: usize = 1024;

impl Journal {
    /// Opens a journal without changing it, even one that is incomplete or given up. No server can start with it meanwhile.
    ///
    /// The returned errors list [`Journal::damage`], and the reason if the journal was [given up](crate::give_up).
    pub fn open_to_read(path: &Path) -> Result<(Self, Vec<JournalError>), JournalError> {
        Self::open_to_read_with(path, &[])
    }

    /// Like [`Journal::open_to_read`], and also looks for its data disks at these paths.
    pub fn open_to_read_with(path: &Path, disks: &[PathBuf]) -> Result<(Self, Vec<JournalError>), JournalError> {
        let directory = Directory::open(Arc::new(Os), path).map_err(JournalError::io("open", path))?;
        let list = || directory.list().map_err(JournalError::io("read", path));
        let lock_path = directory.path_of(Name::Lock);
        let file = match directory.fs.open(&lock_path, Mode::Read) {
            // A copy of a journal may have no lock file.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !list()?.names.is_empty() => None,
            file => Some(file.map_err(JournalError::io("open", &lock_path))?),
        };
        file.iter().try_for_each(|file| lock(&directory, &**file, true))?;
        let given_up = directory.read_text(Name::DamagedMarker).map_err(JournalError::io("read", path))?;
        let listing = list()?;
        let options = JournalOptions { data_directories: disks.to_vec(), ..JournalOptions::new(path.to_owned()) };
        let journal = Self::load(options, directory, file, listing, Access::Read)?;
        let damage = journal.damage.iter().map(|damage| JournalError::Damaged {
            path: damage.path.clone(),
            what: format!("at byte {}, {}", damage.offset, damage.what),
        });
        let errors = given_up
            .map(|what| JournalError::Damaged { path: path.to_owned(), what })
            .into_iter()
            .chain(damage)
            .collect();
        Ok((journal, errors))
    }

    /// Returns whether recovery ignores this journal, because some objects are only in the memory-mapped store.
    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    /// Returns the bytes of the log.
    pub fn log_bytes(&self) -> u64 {
        self.log.segments.iter().map(|segment| segment.contents.stat.bytes).sum()
    }

    /// Returns the bytes of the value files.
    pub fn value_bytes(&self) -> u64 {
        self.values.bytes()
    }

    /// Returns the stars that have a usable snapshot, and its bytes.
    pub fn snapshots(&self) -> impl Iterator<Item = (StarId, u64)> {
        self.usable_snapshots().map(|snapshot| {
            (snapshot.star, snapshot.stat().bytes + snapshot.index.as_ref().map_or(0, |index| index.tree.bytes()))
        })
    }

    /// Returns what is readable of each snapshot that parity cannot correct: its star, its state, and some of its objects.
    pub fn salvage(&self) -> impl Iterator<Item = (StarId, Option<&[u8]>, impl Iterator<Item = Entry<'_>>)> {
        let unusable = self.snapshots.iter().filter(|snapshot| snapshot.needed_from.is_none());
        unusable.map(|snapshot| (snapshot.star, snapshot.state(), snapshot.objects().flatten()))
    }

    /// Returns the value of an object in a snapshot, from a value file if necessary.
    pub fn value_of<'j>(&self, entry: &Entry<'j>) -> Result<Cow<'j, [u8]>, ValueFault> {
        match entry.body {
            Body::Here(value) => Ok(Cow::Borrowed(value)),
            Body::Stored(stored) => self.values.read(&entry.key, entry.version, entry.encoding, stored).map(Cow::Owned),
        }
    }

    /// Fails if one of the first `stars` stars has no usable snapshot, although the log does not begin with its first batch.
    pub fn check_snapshots(&self, stars: u16) -> Result<(), JournalError> {
        let lacks = |star: &StarId| self.usable_snapshots().all(|snapshot| snapshot.star != *star);
        match (0..stars).map(StarId).find(lacks) {
            Some(star) if matches!(self.log().next(), Some(None)) => {
                let what = format!("the snapshot of star {star} is missing");
                Err(JournalError::Damaged { path: self.options.directory.clone(), what })
            }
            _ => Ok(()),
        }
    }

    /// Puts the objects of the usable snapshots into an empty store. Fails at the first unreadable value.
    pub fn restore_to(&self, store: &mut impl Store) -> Result<(), JournalError> {
        for entry in self.objects_outside_indexes().flat_map(|(_, objects)| objects) {
            self.restore_object(store, &entry?)?;
        }
        for (index, _) in self.indexes() {
            let mut rest = KeyRange::new("", None);
            while rest.start < rest.end {
                let interval = index.read_interval(&rest, RESTORED_AT_ONCE);
                let interval =
                    interval.map_err(|fault| self.read_error(fault, &format!("the keys of star {}", index.star())))?;
                for (key, record) in interval.objects {
                    self.restore_object(store, &record.entry(Key::new(key)))?;
                }
                rest.start = interval.range.end;
            }
        }
        Ok(())
    }

    fn restore_object(&self, store: &mut impl Store, entry: &Entry<'_>) -> Result<(), JournalError> {
        let Entry { key, encoding, version, .. } = entry;
        let value = self.value_of(entry).map_err(|fault| self.read_error(fault, &format!("the value of {key:?}")))?;
        let place = store.place(key, *encoding, value.len());
        let place = place.map_err(|_| self.no_room(store.usage().capacity_bytes))?;
        store.fill(place, 0, &value);
        store.publish_with_time(key, Hint::default(), place, (*version, entry.modified()), false);
        Ok(())
    }

    /// Describes a failure to read `what` from this journal.
    pub fn read_error(&self, fault: ValueFault, what: &str) -> JournalError {
        let path = &self.options.directory;
        match fault {
            ValueFault::Inaccessible(why) => JournalError::io("read", path)(std::io::Error::other(why)),
            _ => JournalError::Damaged { path: path.clone(), what: format!("{what} cannot be read") },
        }
    }
}
