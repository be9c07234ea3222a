//! The file: how a new one is made, how one that is there is opened, and what counts as damaged.
//!
//! A member that takes a damaged file for a new one forgets its votes, and might vote again. So a file gets its name only when it
//! says whose it is. A file under that name which does not say so is damaged, even if it is empty.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
};

use redb::{Builder, Database, DatabaseError, StorageError};
use star_core::durable_file::sync_directory;

use super::{
    FORMAT,
    backend::{Backend, SlowDisk},
    decoded, encoded, encoded_fact, fact,
    identity::write_facts,
    store_fact, text,
};
use crate::{
    migrate,
    options::StartError,
    types::{self, StoreId},
};

/// What the name of a file ends in until the file is complete.
const UNFINISHED: &str = "new";

pub(crate) fn random() -> io::Result<u64> {
    let mut bytes = [0; 8];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

/// What a store says about itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub(super) format: u8,
    pub(super) store: StoreId,
    pub(super) plane: u64,
}

/// Where a member's file is.
#[derive(Clone, Debug)]
pub struct Place {
    pub path: PathBuf,
    /// For tests.
    pub disk: SlowDisk,
}

impl Place {
    /// An error that may pass: nothing says that the file is damaged.
    pub fn unusable(&self, why: impl std::fmt::Display) -> StartError {
        StartError::Store { path: self.path.clone(), why: why.to_string() }
    }

    pub fn damaged(&self, why: impl std::fmt::Display) -> StartError {
        StartError::Damaged { path: self.path.clone(), why: why.to_string() }
    }

    /// Opens the file; `None` if there is none. A damaged one is left as it is.
    pub fn open(&self) -> Result<Option<Database>, StartError> {
        let file = match self.file() {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(self.unusable(error)),
        };
        if file.metadata().map_err(|error| self.unusable(error))?.len() == 0 {
            return Err(self.damaged("it is empty"));
        }
        self.check(file)?;
        let file = self.file().map_err(|error| self.unusable(error))?;
        self.database(Backend::new(file, self.disk.clone()), false).map(Some)
    }

    fn file(&self) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).open(&self.path)
    }

    /// Looks at the checksums of all pages, also after a clean end: the file is small. The library writes while it looks, so
    /// these writes are kept in memory.
    fn check(&self, file: File) -> Result<(), StartError> {
        let database = self.database(Backend::trial(file), true)?;
        self.header(&database).map(drop)
    }

    /// Opens the file in such a way that it does not change.
    pub(super) fn open_read_only(&self) -> Result<Database, StartError> {
        self.database(self.file().and_then(Backend::trial), true)
    }

    /// Reads the facts that every store has, and refuses a format that this program does not know.
    pub(super) fn header(&self, database: &Database) -> Result<Header, StartError> {
        let missing = || self.damaged("it has no store id or group id");
        let bytes = encoded_fact(database, "store").map_err(|why| self.damaged(why))?.ok_or_else(missing)?;
        let (format, store) = match (migrate::format_and_store(&bytes), bytes.first()) {
            (Some(found), _) => found,
            (None, Some(&format)) if format > FORMAT => {
                return Err(StartError::UnknownFormat { path: self.path.clone(), format });
            }
            (None, _) => decoded(&bytes).map_err(|why| self.damaged(format!("its store: {why}")))?,
        };
        let plane = fact(database, "plane").map_err(|why| self.damaged(why))?.ok_or_else(missing)?;
        Ok(Header { format, store, plane })
    }

    fn database(&self, backend: io::Result<Backend>, is_checked: bool) -> Result<Database, StartError> {
        let backend = backend.map_err(|error| self.unusable(error))?;
        // Some mistakes in a file make the library panic.
        let open = || Builder::new().set_check_integrity_on_open(is_checked).create_with_backend(backend);
        match catch_unwind(AssertUnwindSafe(open)) {
            Ok(Ok(database)) => Ok(database),
            Ok(Err(DatabaseError::DatabaseAlreadyOpen)) => {
                Err(self.unusable("another process has locked it: stop that process"))
            }
            // What the system says; the library's own words have no number.
            Ok(Err(DatabaseError::Storage(StorageError::Io(error)))) if error.raw_os_error().is_some() => {
                Err(self.unusable(error))
            }
            Ok(Err(error)) => Err(self.damaged(error)),
            Err(_) => Err(self.damaged("redb panicked while reading it")),
        }
    }

    /// Makes the file for the member of this index.
    pub fn found(&self, plane: u64, mine: usize) -> Result<Database, StartError> {
        let store = types::store_id(mine, random().map_err(|error| self.unusable(error))?);
        self.make_with_facts(&[store_fact(store), ("plane", encoded(&plane))])
    }

    /// Makes a file that has only these facts.
    pub(super) fn make_with_facts(&self, facts: &[(&str, Vec<u8>)]) -> Result<Database, StartError> {
        self.make(|database| write_facts(database, facts).map_err(text)).map_err(|why| self.unusable(why))
    }

    /// Makes the file, and gives it its name when it is filled and on disk.
    pub fn make(&self, write: impl FnOnce(&Database) -> Result<(), String>) -> Result<Database, String> {
        let directory = self.path.parent().unwrap_or(Path::new("."));
        directory.parent().map_or(Ok(()), fs::create_dir_all).map_err(text)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(text)?;
        let unfinished = self.path.with_added_extension(UNFINISHED);
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(0o600).open(&unfinished);
        let backend = Backend::new(file.map_err(text)?, self.disk.clone()).map_err(text)?;
        let database = Builder::new().create_with_backend(backend).map_err(text)?;
        write(&database)?;
        fs::rename(&unfinished, &self.path).map_err(text)?;
        // The names must be found again after a power loss, too.
        for directory in directory.ancestors().take(2).filter(|directory| !directory.as_os_str().is_empty()) {
            sync_directory(directory).map_err(text)?;
        }
        Ok(database)
    }

    /// Forgets what the system remembers of the file after a failed write: it may take for written what is not on disk.
    pub fn read_anew(&self) -> Result<(), StartError> {
        let forget = || {
            let file = self.file()?;
            file.sync_all()?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
            io::Result::Ok(())
        };
        match forget() {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.unusable(error)),
            _ => Ok(()),
        }
    }
}
