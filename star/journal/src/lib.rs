#![allow(missing_docs, reason = "the interface to the store is documented with the next format")]
//! The journal of a server, on disk: what it has acknowledged, so that a start goes on from there.
//!
//! A directory of the server's own holds the *log*, all batches of records in files of a bounded size, and the latest *snapshot* of
//! each star. The log is needed from the oldest of these on. One thread writes the log and one the snapshots, so that a client
//! waits for a sync and for nothing else.
//!
//! Formats and their reasons stand in `DESIGN/durable.md`.

mod batch;
mod disk_health;
mod engine;
mod error;
mod files;
mod inspect;
mod io_pool;
mod snapshot;
mod snapshot_writer;
mod value_log;
mod wal;
mod wal_writer;

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    io,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

pub use batch::{Batches, Chain, Damaged, read};
pub use engine::Event;
pub use engine::{Engine, Piece};
pub use error::JournalError;
pub use io_pool::{IoPool, Job, ValueRead};
use snapshot::SnapshotFile;
pub use snapshot::{Body, Entry};
use star_core::StarId;
pub use value_log::{Cursor, Spot, Stored, VALUE_BYTES_MIN, ValueLog};
use wal::Part;

/// How a journal is kept.
#[derive(Clone, Debug)]
pub struct JournalOptions {
    /// The server's own directory for it.
    pub directory: PathBuf,
    /// About how long a file of the log is.
    pub segment_bytes: u64,
    /// How long the log may get beside a third of the objects' bytes, before snapshots make it shorter.
    pub slack_bytes: u64,
    /// How long what is acknowledged may wait for its sync. `None`: it is synced first.
    pub sync_within: Option<Duration>,
}

impl JournalOptions {
    /// The defaults for this directory.
    pub fn new(directory: PathBuf) -> Self {
        Self { directory, segment_bytes: 32 << 20, slack_bytes: 96 << 20, sync_within: None }
    }
}

/// A journal as a server left it.
#[derive(Debug)]
pub struct Journal {
    options: JournalOptions,
    lock: File,
    is_incomplete: bool,
    lacks_end: bool,
    snapshots: Vec<SnapshotFile>,
    /// How many objects these have; 0 where it is only read.
    objects: u64,
    values: Arc<ValueLog>,
    log: Vec<Part>,
}

impl Journal {
    /// Opens the journal in a directory, which is made if there is none. Nothing that counts is changed.
    pub fn open(options: JournalOptions) -> Result<Self, JournalError> {
        let directory = options.directory.as_path();
        make_directory(directory).map_err(JournalError::io("make", directory))?;
        let lock = lock(directory)?;
        if let Some(what) = files::damage(directory) {
            return Err(JournalError::Damaged { path: directory.to_owned(), what });
        }
        let is_incomplete = directory.join(files::INCOMPLETE).exists();
        let lacks_end = !is_incomplete && lacks_end(directory)?;
        let (mut snapshots, mut numbers, mut values) = (Vec::new(), Vec::new(), Vec::new());
        for entry in fs::read_dir(directory).map_err(JournalError::io("read", directory))? {
            let path = entry.map_err(JournalError::io("read", directory))?.path();
            match files::Kind::of(&path) {
                Some(_) if is_incomplete => fs::remove_file(&path).map_err(JournalError::io("remove", &path))?,
                Some(files::Kind::Log(number)) => numbers.push(number),
                Some(files::Kind::Snapshot(star)) => snapshots.push(SnapshotFile::open(&path, star)?),
                Some(files::Kind::Values(number)) => values.push(number),
                Some(files::Kind::Leftover) => fs::remove_file(&path).map_err(JournalError::io("remove", &path))?,
                None => {}
            }
        }
        numbers.sort_unstable();
        let log = wal::read_all(directory, &numbers, lacks_end)?;
        let oldest = log.first().map_or(0, |part| part.number);
        if let Some(early) = snapshots.iter().find(|snapshot| snapshot.needed_from < oldest) {
            let what = format!("file {} of the log is missing", early.needed_from);
            return Err(JournalError::Damaged { path: directory.to_owned(), what });
        }
        snapshots.sort_unstable_by_key(|snapshot| snapshot.star);
        let values = ValueLog::new(directory, &values).map_err(JournalError::io("read", directory))?;
        let count = |snapshot: &SnapshotFile| {
            snapshot.count(&values).ok_or_else(|| {
                let what = format!("a value of star {} is missing", snapshot.star);
                JournalError::Damaged { path: directory.to_owned(), what }
            })
        };
        let objects = snapshots.iter().map(count).sum::<Result<_, _>>()?;
        Ok(Self { options, lock, is_incomplete, lacks_end, snapshots, objects, values: Arc::new(values), log })
    }

    /// The server goes on with what is in its store, of which the journal has nothing. Until it has a snapshot of each star, it counts
    /// for nothing.
    pub fn import(&mut self) -> Result<(), JournalError> {
        let directory = &self.options.directory;
        files::mark_incomplete(directory).map_err(JournalError::io("write to", directory))?;
        self.is_incomplete = true;
        Ok(())
    }

    /// The server begins with nothing.
    pub fn begin(&mut self) -> Result<(), JournalError> {
        if std::mem::take(&mut self.is_incomplete) {
            let path = self.options.directory.join(files::INCOMPLETE);
            fs::remove_file(&path).map_err(JournalError::io("remove", &path))?;
        }
        Ok(())
    }

    /// Whether the machine has failed since something was acknowledged that may not have been synced. Then the last writes may be
    /// missing, until [`MappedStore::settle_journal`](star_core::store::Store::settle_journal).
    pub fn lacks_end(&self) -> bool {
        self.lacks_end
    }

    /// Whether no server has written to it.
    pub fn is_empty(&self) -> bool {
        self.batches().next().is_none()
    }

    /// What servers knew of their stars when snapshots were taken.
    pub fn states(&self) -> impl Iterator<Item = &[u8]> {
        self.snapshots.iter().map(SnapshotFile::state)
    }

    /// How many objects the snapshots have.
    pub fn count(&self) -> u64 {
        self.objects
    }

    /// The objects in the snapshots, star by star.
    pub fn objects(&self) -> impl Iterator<Item = (StarId, impl Iterator<Item = Result<Entry<'_>, JournalError>>)> {
        self.snapshots.iter().map(|snapshot| (snapshot.star, snapshot.objects()))
    }

    /// The values that the snapshots name.
    pub fn values(&self) -> &Arc<ValueLog> {
        &self.values
    }

    /// The batches of the log, in order.
    pub fn batches(&self) -> impl Iterator<Item = &[u8]> {
        self.log.iter().flat_map(Part::batches)
    }

    /// What to say where a store has too little room for it.
    pub fn no_room(&self, capacity_bytes: u64) -> JournalError {
        JournalError::NoRoom { path: self.options.directory.clone(), capacity_bytes }
    }

    /// Goes on with it. `named`: the files with the values that each star's snapshot names. `tell` hears of what happens, on a
    /// thread of the journal.
    pub fn start(
        self,
        stars: u16,
        named: Vec<BTreeSet<u32>>,
        tell: impl Fn(Event) + Send + Sync + 'static,
    ) -> Result<Engine, JournalError> {
        Engine::start(self, stars, named, Box::new(tell))
    }
}

/// Has the next start put a journal aside, and says why.
pub fn give_up(directory: &Path, why: &str) -> io::Result<()> {
    files::mark_damaged(directory, why)
}

/// Whether the next start puts a journal aside.
pub fn is_given_up(directory: &Path) -> bool {
    files::damage(directory).is_some()
}

/// Whether a start would go on from what is in a directory.
pub fn counts(directory: &Path) -> bool {
    let has_log = || {
        fs::read_dir(directory)
            .into_iter()
            .flatten()
            .flatten()
            .any(|entry| matches!(files::Kind::of(&entry.path()), Some(files::Kind::Log(_))))
    };
    !directory.join(files::INCOMPLETE).exists() && has_log()
}

/// Whether something was acknowledged and perhaps not synced before the machine failed.
fn lacks_end(directory: &Path) -> Result<bool, JournalError> {
    let boot = files::boot_name().map_err(JournalError::io("name the machine's run for", directory))?;
    Ok(files::unsynced(directory).is_some_and(|unsynced| unsynced != boot))
}

/// Puts a journal that cannot be used out of the way, and says where it is now.
pub fn put_aside(directory: &Path) -> io::Result<PathBuf> {
    let name = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let free = (1..).map(|number| directory.with_file_name(format!("{name}.damaged-{number}")));
    let to = free.into_iter().find(|path| !path.exists()).unwrap_or_else(|| directory.to_owned());
    fs::rename(directory, &to)?;
    Ok(to)
}

/// Makes a directory that only this user reads: it holds all objects.
fn make_directory(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    directory.ancestors().skip(1).take(2).try_for_each(files::sync_directory)
}

fn lock(directory: &Path) -> Result<File, JournalError> {
    let path = directory.join("lock");
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
    let file = file.map_err(JournalError::io("open", &path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(JournalError::InUse { path: directory.to_owned() }),
        Err(TryLockError::Error(source)) => Err(JournalError::io("lock", &path)(source)),
    }
}
