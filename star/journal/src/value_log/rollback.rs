//! Keeps an older copy of a journal from changing the files that a newer one needs on the data disks, and the reverse.
//!
//! A start compares the [generations](super::generation) of the journal and of each data directory. The running journal advances them.
//! Because they cannot prove that no newer journal exists, a [`FileHold`] also keeps all old files until the cluster has confirmed it.

use std::{
    io,
    os::unix::ffi::OsStrExt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use star_core::planted::is_planted;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Disk, ValueLog,
    generation::{Found, Generation, Order, Progress, Rollback},
};
use crate::{
    Damage, DamageKind, DiskList, Journal, JournalError,
    batch::NUMBER_MAX,
    directory::{Directory, Name},
    fs::{File, Mode},
};

/// Why a data directory is not used.
pub(super) const OLDER_DISK: &str = "it is an older copy, or another copy of the journal has written to it. Mount the right disk and \
     restart the server. If that is gone, other servers repair its values, or one start with --lose-objects uses this copy";

/// What an operator is told about an older copy of a journal.
pub(crate) const OLDER_JOURNAL: &str = "it is an older copy: a newer journal has written to its data disks. Their files are kept. \
     Mount the newest journal and restart the server. If that is gone, other servers repair this one, or one start with \
     --lose-objects continues from this copy";

/// The same, if it has batches that the other copy lacks.
pub(crate) const DIVERGED_JOURNAL: &str = "two copies of the journal have each had writes: this one, and another that has used the data \
     disks since. Keep both, because neither has all writes. To continue with this one, start the server once with --lose-objects. To \
     continue with the other, mount it and restart the server. Stars that other servers hold are repaired from those";

/// Keeps all value files from before a start, until it is released.
#[derive(Clone, Debug, Default)]
pub struct FileHold(Arc<AtomicBool>);

impl FileHold {
    pub(crate) fn set(&self, is_held: bool) {
        self.0.store(is_held, Relaxed);
    }

    /// Lets the journal remove the files that it does not need.
    pub fn release(&self) {
        self.set(false);
    }

    /// Returns whether the files are kept.
    pub fn is_held(&self) -> bool {
        self.0.load(Relaxed)
    }
}

/// The state of one data directory's generation.
#[derive(Debug, Default)]
pub(super) struct DiskGeneration {
    /// The generation that this start continues, if there is a readable one.
    pub(super) base: Option<Generation>,
    /// Whether its files may belong to a newer journal, although nothing shows that.
    is_unproven: bool,
    /// Once both files name this start: the batch in the directory's file, and the one that is durable there.
    batches: Option<(u64, u64)>,
}

/// What the generations of all data directories show at a start.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    /// What an earlier start has found.
    pub(crate) rollback: Option<Rollback>,
    /// Whether a directory has a start that the journal lacks.
    pub(crate) has_later_start: bool,
    /// The batch after which the first such start began.
    pub(crate) continued_after: Option<u64>,
    /// The highest batch that a directory has beyond the journal's own record. The log must reach it.
    pub(crate) batch: u64,
    /// Whether a directory has files that may belong to a newer journal, although nothing shows that.
    pub(crate) is_unproven: bool,
    /// The highest file number that any generation has.
    pub(super) last_file: u32,
    /// The generations in the journal whose directories are older.
    pub(crate) older_disks: Vec<Name>,
    pub(super) damage: Vec<Damage>,
}

/// Returns the name of a data directory's generation, both there and in the journal.
pub(crate) fn generation_name(directory: &Path) -> Name {
    Name::Generation(xxh3_64(directory.file_name().unwrap_or_default().as_bytes()) % NUMBER_MAX)
}

impl Comparison {
    /// Reads the journal's generation of a data directory, which may be missing.
    pub(super) fn read_own(&mut self, journal: &Directory, path: &Path) -> Result<Found, JournalError> {
        let name = generation_name(path);
        let own = self.read(journal, name).map_err(JournalError::io("read", &journal.path_of(name)))?;
        self.rollback = self.rollback.max(own.intact().and_then(|own| own.rollback));
        Ok(own)
    }

    fn read(&mut self, directory: &Directory, name: Name) -> io::Result<Found> {
        let found = if is_planted("generation-ignored") { Found::Missing } else { Found::read(directory, name)? };
        if matches!(found, Found::Damaged) {
            let what = "the generation is unreadable, and is written again";
            self.damage.push(Damage::new(DamageKind::Corrected, directory.path_of(name), 0, what));
        }
        self.last_file = self.last_file.max(found.progress().unwrap_or_default().last_file);
        Ok(found)
    }

    /// Compares a data directory with the journal's generation of it. Returns false if the directory is older.
    pub(super) fn compare(&mut self, own: &Found, disk: &Disk, has_values: bool) -> io::Result<bool> {
        let name = generation_name(&disk.path);
        let other = self.read(&*disk.directory()?, name)?;
        let order = Order::of(own, &other, has_values);
        if order == Order::DiskIsOlder {
            self.older_disks.push(name);
            return Ok(false);
        }
        let [own_batch, batch] = [own, &other].map(|found| found.progress().unwrap_or_default().batch);
        if batch > own_batch {
            self.batch = self.batch.max(batch);
        }
        self.has_later_start |= order == Order::JournalIsOlder;
        if let (Order::JournalIsOlder, Some(older), Some(newer)) = (order, own.intact(), other.intact()) {
            self.continued_after = self.continued_after.into_iter().chain(newer.continued_after(older)).min();
        }
        let is_unproven = order == Order::Unknown && has_values;
        self.is_unproven |= is_unproven;
        let base = other.intact().or(own.intact()).cloned();
        *disk.generation.lock() = DiskGeneration { base, is_unproven, batches: None };
        Ok(true)
    }
}

fn write_progress(directory: &Directory, name: Name, progress: Progress) -> io::Result<Arc<dyn File>> {
    let file = directory.fs.open(&directory.path_of(name), Mode::Write)?;
    file.write_all_at(&progress.encode(), 0)?;
    Ok(file)
}

pub(super) fn record_batch(disk: &Disk, progress: Progress) -> io::Result<Option<Arc<dyn File>>> {
    let mut generation = disk.generation.lock();
    let is_due = |(written, synced): &&mut (u64, u64)| *written <= progress.batch && *synced < progress.batch;
    let Some((written, _)) = generation.batches.as_mut().filter(is_due) else { return Ok(None) };
    let file = write_progress(&*disk.directory()?, generation_name(&disk.path), progress)?;
    *written = progress.batch;
    Ok(Some(file))
}

/// Adds this start to a generation: first in the journal, so that a crash never makes the journal look older.
pub(super) fn record_start(files: &ValueLog, disk: &Disk, progress: Progress, is_confirmed: bool) -> io::Result<()> {
    let mut state = disk.generation.lock();
    if state.batches.is_some() || !is_confirmed && (state.is_unproven || files.is_rolled_back.load(Relaxed)) {
        return Ok(());
    }
    let name = generation_name(&disk.path);
    let directory = disk.directory()?;
    // An attempt that has failed may still have replaced the file.
    let current = Found::read(&directory, name)?;
    let unused = || Generation::unused(files.last_incarnation.load(Relaxed));
    let mut next = current.intact().or(state.base.as_ref()).cloned().unwrap_or_else(unused).next(progress.batch);
    next.progress = Some(Progress { is_pending: true, ..next.progress.unwrap_or_default() });
    next.write(&files.directory, name)?;
    next.progress = Some(progress);
    next.write(&directory, name)?;
    write_progress(&files.directory, name, progress)?;
    state.batches = Some((progress.batch, progress.batch));
    Ok(())
}

/// Makes a batch durable in a directory's generation, and then records in the journal that it is.
pub(super) fn sync_batch(files: &ValueLog, disk: &Disk, progress: Progress) -> io::Result<()> {
    let Some(file) = record_batch(disk, progress)? else { return Ok(()) };
    file.sync_data()?;
    let mut generation = disk.generation.lock();
    if let Some((_, synced)) = generation.batches.as_mut().filter(|(_, synced)| *synced < progress.batch) {
        write_progress(&files.directory, generation_name(&disk.path), progress)?;
        *synced = progress.batch;
    }
    Ok(())
}

/// Implements [`Journal::check_unlisted_disks`].
pub(crate) fn check_unlisted_disks(journal: &Journal) -> Result<(), JournalError> {
    let latest = journal.values.last_incarnation.load(Relaxed);
    if latest == 0 {
        return Ok(());
    }
    let (list, fs) = (DiskList::load(&journal.directory)?, &journal.directory.fs);
    let is_successor = |path: &Path| {
        let name = generation_name(path);
        let found = Directory::open(Arc::clone(fs), path).and_then(|directory| Found::read(&directory, name));
        !journal.listing.names.contains(&name)
            && found.is_ok_and(|found| found.intact().is_some_and(|other| other.predecessor >= latest))
    };
    // What is unreadable proves nothing. The start reports a disk that it cannot add.
    let unlisted = journal.options.data_directories.iter().filter(|root| !list.has_disk_at(root));
    let mut paths = unlisted.flat_map(|root| fs.list(&list.parent_under(root)).unwrap_or_default());
    let Some(path) = paths.find(|path| is_successor(path)) else { return Ok(()) };
    let what = format!(
        "it is an older copy, from before a newer journal created {}. Mount the newest journal and restart the server. If that \
         is gone, one start with --lose-objects continues from this copy",
        path.display()
    );
    Err(JournalError::Unusable { path: journal.directory.path.clone(), what })
}
