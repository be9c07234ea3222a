//! Opens a journal at startup: locks its directory, loads the write-ahead log, checkpoints, snapshots and value files, and gives
//! recovery their contents and a list of the damage found.
//!
//! It also marks a journal as incomplete when the import of an existing store begins, and deletes what an unfinished import left.

use std::{collections::BTreeMap, fs::TryLockError, path::PathBuf, sync::Arc};

use star_core::{StarId, object::Catalog};

use crate::{
    DiskList, JournalOptions,
    checkpoint::{Checkpoint, Records},
    directory::{Directory, Listing, Name},
    error::{Damage, DamageKind, JournalError},
    format,
    fs::{File, FileSystem, Mode, Os},
    key_index::{IndexTree, OpenIndex, attach_indexes, open_replaced_indexes},
    migrate,
    short_files::short_files,
    snapshot::{DamagedSnapshot, Entry, SnapshotFile},
    value_log::{DIVERGED_JOURNAL, FileHold, OLDER_JOURNAL, Rollback, ValueLog},
    wal::recovery::{Evidence, Recovered},
};

/// A journal that is open for recovery, with everything in it that is readable.
#[derive(Debug)]
pub struct Journal {
    pub(crate) options: JournalOptions,
    pub(crate) directory: Directory,
    pub(crate) lock: Option<Arc<dyn File>>,
    pub(crate) listing: Listing,
    pub(crate) is_incomplete: bool,
    /// Files of an incomplete journal that were not read, and that are removed before anything is written.
    pub(crate) obsolete: Vec<PathBuf>,
    /// The numbers of such files on data disks.
    obsolete_values: Vec<u32>,
    pub(crate) is_on_disk: bool,
    pub(crate) lacks_end: bool,
    /// The snapshots, sorted by star, including those that parity cannot correct.
    pub(crate) snapshots: Vec<SnapshotFile>,
    /// The damaged key indexes that are no snapshots any more. A server does not open them.
    replaced_indexes: Vec<OpenIndex>,
    pub(crate) values: Arc<ValueLog>,
    pub(crate) log: Recovered,
    pub(crate) checkpoint: Checkpoint,
    pub(crate) damage: Vec<Damage>,
    /// Set if the data disks show that this is an older copy. The log then has a gap where the newer one continued.
    pub(crate) rollback: Option<Rollback>,
    /// The generations of the data disks that are older copies.
    pub(crate) older_disks: Vec<Name>,
    pub(crate) hold: FileHold,
}

/// Whether a journal is opened by its server, or by a tool that only reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Write,
    Read,
}

/// Locks an open lock file, or fails if another process holds the lock.
pub(crate) fn lock(directory: &Directory, file: &dyn File, is_shared: bool) -> Result<(), JournalError> {
    file.try_lock(is_shared).map_err(|error| match error {
        TryLockError::WouldBlock => JournalError::InUse { path: directory.path.clone() },
        TryLockError::Error(source) => JournalError::io("lock", &directory.path_of(Name::Lock))(source),
    })
}

impl Journal {
    /// Opens and locks a journal. It creates a missing directory and lock file. In key indexes, it removes unused tables, and
    /// replaces a damaged manifest or its copy. It records the new paths of data disks. A journal of a newer format stays unchanged.
    ///
    /// Corrupt data is not an error here: see [`Journal::damage`] and [`Journal::log`]. A file that cannot be opened gives
    /// [`JournalError::Io`]. Only a journal that was [given up](crate::give_up) gives [`JournalError::Damaged`].
    pub fn open(options: JournalOptions) -> Result<Self, JournalError> {
        Self::open_on(Arc::new(Os), options)
    }

    pub(crate) fn open_on(fs: Arc<dyn FileSystem>, options: JournalOptions) -> Result<Self, JournalError> {
        let path = options.directory.clone();
        fs.create_directory(&path).map_err(JournalError::io("create", &path))?;
        let directory = Directory::open(fs, &path).map_err(JournalError::io("open", &path))?;
        format::check(&directory)?;
        let lock_path = directory.path_of(Name::Lock);
        let file = directory.fs.open(&lock_path, Mode::Write).map_err(JournalError::io("open", &lock_path))?;
        lock(&directory, &*file, false)?;
        let given_up = directory.read_text(Name::DamagedMarker);
        if let Some(what) = given_up.map_err(JournalError::io("read", &directory.path_of(Name::DamagedMarker)))? {
            return Err(JournalError::Damaged { path, what });
        }
        DiskList::record_locations(&directory, &options.data_directories)?;
        let mut listing = directory.list().map_err(JournalError::io("read", &path))?;
        let mut obsolete = Vec::new();
        if listing.names.contains(&Name::Incomplete) {
            let is_obsolete = |name: &mut Name| name.holds_data() || *name == Name::Unsynced;
            obsolete.extend(listing.names.extract_if(.., is_obsolete).map(|name| directory.path_of(name)));
        }
        let journal = Self::load(options, directory, Some(file), listing, Access::Write)?;
        if journal.is_incomplete && journal.rollback.is_some() {
            return Err(JournalError::Unusable { path, what: OLDER_JOURNAL.to_owned() });
        }
        Ok(Self { obsolete, ..journal })
    }

    /// Reads the listed files, and lists those on the data disks.
    pub(crate) fn load(
        options: JournalOptions,
        directory: Directory,
        lock: Option<Arc<dyn File>>,
        listing: Listing,
        access: Access,
    ) -> Result<Self, JournalError> {
        let mut logs = Vec::new();
        let mut snapshots = Vec::new();
        let mut value_files = Vec::new();
        let mut checkpoint = Checkpoint::default();
        let mut checkpoints = Vec::new();
        let mut progress = crate::Progress::new("verifying the snapshots", listing.names.len() as u64, "files");
        for name in &listing.names {
            let path = directory.path_of(*name);
            let failed = JournalError::io("read", &path);
            match *name {
                Name::Log(number) => logs.push(number),
                Name::Snapshot(star) => snapshots.push(SnapshotFile::open(&directory, star)?),
                Name::Values(number) => value_files.push(number),
                Name::Checkpoint => checkpoint = Checkpoint::load(&directory).map_err(failed)?,
                Name::SavedCheckpoint(file) => checkpoints.extend(Records::load(&directory, file).map_err(failed)?),
                _ => {}
            }
            progress.advance(1);
        }
        attach_indexes(&directory, &listing, access, &mut snapshots)?;
        checkpoints.extend(checkpoint.records.clone());
        checkpoints.sort_by_key(|records| records.batch);
        checkpoints.dedup();
        let failed = || JournalError::io("read", &directory.path);
        let mut ends = BTreeMap::<u32, u64>::new();
        for (file, end) in snapshots.iter().flat_map(|snapshot| &snapshot.value_ends).filter(|(file, _)| **file > 0) {
            ends.entry(*file).and_modify(|known| *known = (*known).max(*end)).or_insert(*end);
        }
        let referenced = ends.keys().next_back().copied().unwrap_or_default();
        let values = ValueLog::open(directory.clone(), &value_files, referenced).map_err(failed())?;
        let mut list = DiskList::load(&directory)?;
        if access == Access::Read {
            list.locate_any(&options.data_directories)?;
        }
        let (disk_damage, disks) = values.load_disks(&list, &options.data_directories, access == Access::Read)?;
        let is_incomplete = listing.names.contains(&Name::Incomplete);
        let has_values = !value_files.is_empty() || (values.bytes() > 0 && !is_incomplete);
        let evidence = Evidence {
            watermark: checkpoint.watermark,
            checkpoints,
            needed: snapshots.iter().filter_map(|snapshot| snapshot.needed_from).collect(),
            has_other_files: !snapshots.is_empty() || has_values,
        };
        let mut log = Recovered::load(&directory, &logs)?;
        let lacks_end = listing.names.contains(&Name::Unsynced)
            && directory.may_have_lost_tail(!migrate::records_no_mount(&log)).map_err(failed())?;
        log.assemble(&evidence, lacks_end);
        // The log of an incomplete journal was not read.
        let rollback = if disks.has_later_start || disks.batch > log.last && !is_incomplete {
            // The batches since an earlier finding are no writes of clients.
            let has_own_batches = disks.continued_after.is_some_and(|batch| log.last > batch);
            let has_diverged = disks.rollback.map_or(has_own_batches, |earlier| earlier.has_diverged);
            Some(Rollback { batch: disks.batch.max(log.last + 1), incarnation: 0, has_diverged })
        } else {
            disks.rollback.filter(|_| !is_incomplete)
        };
        let watermark = rollback.unwrap_or_default().batch;
        log.require_watermark(&Evidence { watermark, ..evidence });
        let owns_values = !disks.is_unproven && disks.batch == 0;

        let mut damage = std::mem::take(&mut log.damage);
        if let Some(rollback) = rollback.filter(|_| !damage.is_empty()) {
            let what = if rollback.has_diverged { DIVERGED_JOURNAL } else { OLDER_JOURNAL };
            damage.insert(0, Damage::new(DamageKind::Log, directory.path.clone(), 0, what));
        }
        damage.extend(snapshots.iter().filter_map(|snapshot| snapshot.damage.clone()));
        damage.extend(disk_damage);
        let lengths = values.lengths();
        let short = short_files(&snapshots, &lengths, access);
        damage.extend(ends.into_iter().filter_map(|(file, end)| {
            let (at, what) = match lengths.get(&file) {
                // A missing disk is reported once, and not for each of its files.
                None if values.lacks_disks() => return None,
                None => (0, "the file is missing, and a snapshot needs it".to_owned()),
                Some(bytes) if *bytes < end && short.contains(&file) => {
                    (*bytes, format!("the file ends there, and a snapshot needs {end} bytes"))
                }
                Some(_) => return None,
            };
            Some(Damage::new(DamageKind::Values, values.path_of(file), at as usize, what))
        }));
        Ok(Self {
            is_on_disk: !directory.fs.volume(&directory.path).map_err(failed())?.is_memory,
            is_incomplete,
            obsolete: Vec::new(),
            obsolete_values: if is_incomplete && owns_values { values.files_on_data_disks() } else { Vec::new() },
            replaced_indexes: if access == Access::Read {
                open_replaced_indexes(&directory, &listing)
            } else {
                Vec::new()
            },
            values: Arc::new(values),
            options,
            directory,
            lock,
            listing,
            lacks_end,
            snapshots,
            log,
            checkpoint,
            damage,
            rollback,
            older_disks: disks.older_disks,
            hold: FileHold::default(),
        })
    }

    /// Starts to import the objects of an existing memory-mapped store into this empty journal.
    /// Recovery ignores the journal until it has a snapshot of each star, and its log always begins with a gap.
    pub fn import(&mut self) -> Result<(), JournalError> {
        self.directory.mark_incomplete().map_err(JournalError::io("write to", &self.directory.path))?;
        self.is_incomplete = true;
        Ok(())
    }

    /// Makes this journal the source of the server's state. An incomplete journal is emptied.
    pub fn begin(&mut self) -> Result<(), JournalError> {
        if self.is_incomplete {
            // The log begins again with its first batch, so the data disks must not have a later one.
            self.values.advance_generations(false);
            self.remove_obsolete()?;
            self.directory.mark_complete().map_err(JournalError::io("write to", &self.directory.path))?;
            self.is_incomplete = false;
        }
        Ok(())
    }

    pub(crate) fn remove_obsolete(&mut self) -> Result<(), JournalError> {
        if !self.obsolete_values.is_empty() {
            let removed =
                std::mem::take(&mut self.obsolete_values).into_iter().try_for_each(|file| self.values.remove(file));
            let synced = removed.and_then(|()| self.values.sync_data_directories());
            synced.map_err(JournalError::io("empty a data disk of", &self.directory.path))?;
        }
        if self.obsolete.is_empty() {
            return Ok(());
        }
        for path in std::mem::take(&mut self.obsolete) {
            self.directory.remove(&path).map_err(JournalError::io("remove", &path))?;
        }
        self.directory.sync().map_err(JournalError::io("sync", &self.directory.path))
    }

    /// Returns whether acknowledged writes may be missing at the end, because the machine, the mount or a sync failed
    /// while they were unsynced. That lasts until [`star_core::store::Journal::settle_journal`].
    pub fn lacks_end(&self) -> bool {
        self.lacks_end
    }

    /// Returns the options with which it was opened.
    pub fn options(&self) -> &JournalOptions {
        &self.options
    }

    /// Returns whether no server appears to have written to it. A damaged journal is not empty.
    pub fn is_empty(&self) -> bool {
        self.log().next().is_none() && self.snapshots.is_empty() && self.damage.is_empty()
    }

    /// Returns false if the journal is on a memory file system.
    pub fn is_on_disk(&self) -> bool {
        self.is_on_disk
    }

    /// Returns each damaged place. A torn write at the end of the log is not damage, and neither is a log that snapshots have shortened.
    pub fn damage(&self) -> &[Damage] {
        &self.damage
    }

    pub(crate) fn usable_snapshots(&self) -> impl Iterator<Item = &SnapshotFile> {
        self.snapshots.iter().filter(|snapshot| snapshot.needed_from.is_some())
    }

    /// Returns the server's state in each usable snapshot, by star.
    pub fn states(&self) -> impl Iterator<Item = &[u8]> {
        self.usable_snapshots().filter_map(SnapshotFile::state)
    }

    /// Returns how many objects the usable snapshots have.
    pub fn count(&self) -> u64 {
        self.usable_snapshots().map(|snapshot| snapshot.count).sum()
    }

    /// Returns the objects in the usable snapshots, by star. [`Journal::indexes`] has the stars with a key index.
    pub fn objects_outside_indexes(
        &self,
    ) -> impl Iterator<Item = (StarId, impl Iterator<Item = Result<Entry<'_>, JournalError>>)> {
        let plain = self.usable_snapshots().filter(|snapshot| snapshot.index.is_none());
        plain.map(|snapshot| (snapshot.star, snapshot.objects()))
    }

    /// Returns the key indexes that hold usable snapshots, each with the catalog of its objects.
    pub fn indexes(&self) -> impl Iterator<Item = (&Arc<IndexTree>, &Catalog)> {
        self.usable_snapshots()
            .filter_map(|snapshot| snapshot.index.as_ref())
            .map(|index| (&index.tree, &index.catalog))
    }

    /// Returns the damaged key indexes whose stars the server had begun to copy again. Their objects may be outdated.
    pub fn replaced_indexes(&self) -> impl Iterator<Item = &Arc<IndexTree>> {
        self.replaced_indexes.iter().map(|index| &index.tree)
    }

    /// Treats a star's snapshot as lost, because a replay needs a part of its key index that is unreadable.
    pub fn reject_index(&mut self, star: StarId) {
        for snapshot in self.snapshots.iter_mut().filter(|snapshot| snapshot.star == star) {
            let Some(index) = snapshot.index.take() else { continue };
            let what = "the replay needs keys that are unreadable";
            snapshot.needed_from = None;
            snapshot.damage = Some(Damage::new(DamageKind::Snapshot(star), index.tree.path().to_owned(), 0, what));
            self.damage.extend(snapshot.damage.clone());
        }
    }

    /// Returns what is readable of each snapshot that parity cannot correct, object by object.
    pub fn damaged_snapshots(&self) -> impl Iterator<Item = DamagedSnapshot<'_>> {
        let is_log_intact = self.damage.iter().all(|damage| damage.kind != DamageKind::Log);
        let log_from = self.log.segments.first().map(|first| first.number).filter(|_| is_log_intact);
        let unusable = self.snapshots.iter().filter(|snapshot| snapshot.needed_from.is_none());
        unusable.filter_map(move |snapshot| snapshot.readable_part(log_from))
    }

    /// Returns the value files.
    pub fn values(&self) -> &Arc<ValueLog> {
        &self.values
    }

    /// Returns the records of every readable batch in order, and `None` for each gap of lost batches.
    ///
    /// The first item is a gap unless the log has its very first batch. A torn last write is no gap. If a gap held the turn of
    /// a [checkpoint](crate::Engine::checkpoint), its records follow the gap. Another gap follows if later turns are lost, too.
    pub fn log(&self) -> impl Iterator<Item = Option<&[u8]>> {
        self.log.items()
    }

    /// Returns the readable batches in order. It hides gaps, so recovery must use [`Journal::log`].
    pub fn batches(&self) -> impl Iterator<Item = &[u8]> {
        self.log.batches()
    }

    /// Returns the error for a store of this capacity that cannot hold the journal's objects.
    pub fn no_room(&self, capacity_bytes: u64) -> JournalError {
        JournalError::NoRoom { path: self.options.directory.clone(), capacity_bytes }
    }
}
