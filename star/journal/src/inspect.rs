//! Opens a stopped server's journal (write-ahead log and snapshots) read-only, for offline tools: reports sizes and damage, and reads
//! objects, also from damaged snapshots.

use std::{
    borrow::Cow,
    path::{Path, PathBuf},
    sync::Arc,
};

use star_core::{StarId, store::ValueFault};

use crate::{
    Body, Entry, Journal, JournalError, JournalOptions,
    directory::{Directory, Name},
    format,
    fs::{Mode, Os},
    journal::{Access, lock},
};

impl Journal {
    /// Opens a journal without changing it, even one that is incomplete or given up. No server can start with it meanwhile.
    ///
    /// `disks` has further paths at which to look for its data disks.
    /// The returned errors list [`Journal::damage`], and the reason if the journal was [given up](crate::give_up).
    pub fn open_to_read(path: &Path, disks: &[PathBuf]) -> Result<(Self, Vec<JournalError>), JournalError> {
        let directory = Directory::open(Arc::new(Os), path).map_err(JournalError::io("open", path))?;
        format::check(&directory)?;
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

    /// Describes a failure to read `what` from this journal.
    pub fn read_error(&self, fault: ValueFault, what: &str) -> JournalError {
        let path = &self.options.directory;
        match fault {
            ValueFault::Inaccessible(why) => JournalError::io("read", path)(std::io::Error::other(why)),
            ValueFault::Damaged => JournalError::Damaged { path: path.clone(), what: format!("{what} cannot be read") },
        }
    }
}
