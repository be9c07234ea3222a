//! Manages the disks of the value log: opens the listed ones, takes a failed one out of use, and measures their space.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::Relaxed},
};

use star_core::{
    planted::is_planted,
    storage::{DiskState, DiskStatus, StorageStatus},
};
use tracing::{error, info, warn};

use super::{
    Disk, FILE_NUMBER_MAX, JOURNAL_DISK, State, ValueLog,
    rollback::{Comparison, OLDER_DISK},
};
use crate::{
    Damage, DamageKind, DiskEntry, DiskList, DiskRole, JournalError,
    directory::Name,
    fs::{Stat, Volume, is_shortage},
    shared::neighbours,
};

/// While a disk is missing, new files get numbers this far above the known ones. The log may still reference later files on that disk.
const NUMBER_GAP: u32 = 1 << 16;

/// The same for every start with data disks. It covers the files that were created after the generations were last written.
const RECENT_NUMBER_GAP: u32 = 1 << 10;

impl State {
    /// Decides which disks take new values. The journal's own directory does if no other works.
    fn choose_disks(&self) {
        let is_active = |disk: &Disk| disk.is_open() && disk.has_role(DiskRole::Active);
        let has_active = self.disks.iter().any(|disk| is_active(disk));
        for disk in &self.disks {
            disk.takes_values.store(if has_active { is_active(disk) } else { disk.is_journal() }, Relaxed);
        }
    }

    fn draining(&self) -> impl Iterator<Item = &Arc<Disk>> {
        self.disks
            .iter()
            .filter(|disk| disk.has_role(DiskRole::Draining) && disk.is_open() && !disk.takes_values.load(Relaxed))
    }
}

/// Syncs the directories of those disks that are open.
fn sync_directories(disks: &[Arc<Disk>]) -> io::Result<()> {
    disks.iter().filter_map(|disk| disk.directory().ok()).try_for_each(|directory| directory.sync())
}

impl ValueLog {
    /// Takes over the files on the listed disks, without changing any. Returns the damage, with one entry for each disk that cannot be
    /// used, and what the generations show. `is_shared`: a tool only reads the disks, and so it uses older copies too.
    pub(crate) fn load_disks(
        &self,
        list: &DiskList,
        configured: &[PathBuf],
        is_shared: bool,
    ) -> Result<(Vec<Damage>, Comparison), JournalError> {
        let mut damage = Vec::new();
        let mut comparison = Comparison::default();
        let mut last_files = Vec::new();
        let mut copies = list.unused_copies(configured);
        if list.is_unreadable {
            let path = self.directory.path_of(Name::DiskList);
            damage.push(Damage::new(
                DamageKind::Values,
                path,
                0,
                "the list of disks is unreadable, so values on other disks are missing",
            ));
        }
        for DiskEntry { root, directory, role } in list.entries.iter().filter(|entry| entry.role != DiskRole::Removed) {
            let Some(path) = directory else {
                *self.state.lock().disks[JOURNAL_DISK].role.lock() = *role;
                continue;
            };
            let index = self.state.lock().disks.len();
            let own = comparison.read_own(&self.directory, path)?;
            let found = self.read_disk(index, (root, path), is_shared).and_then(|(disk, files)| {
                let is_usable = comparison.compare(&own, &disk, !files.is_empty())? || is_shared;
                Ok(is_usable.then_some((disk, files)))
            });
            let mut close = |cause: String| {
                damage.push(Damage::new(DamageKind::Values, path.clone(), 0, cause.clone()));
                (Disk::closed(index, root, path, cause), Vec::new())
            };
            let (disk, files) = match found {
                Ok(Some(found)) => found,
                Ok(None) => close(OLDER_DISK.to_owned()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Err(JournalError::InUse { path: path.clone() });
                }
                Err(error) if is_shortage(&error) => return Err(JournalError::io("read", path)(error)),
                Err(error) => {
                    let older = copies.iter().find(|copy| copy.of == *path).map(|copy| {
                        let [root, older] = [root, &copy.root].map(|path| path.display());
                        format!(
                            ". {older} has only an older copy, so mount {root}. If that is gone, run `star disk move {root} {older}`, \
                             and start once with --lose-objects"
                        )
                    });
                    close(format!(
                        "its directory cannot be read, so it may not be mounted: {error}{}",
                        older.unwrap_or_default()
                    ))
                }
            };
            // A disk that is only unmounted must not be copied onto the others.
            copies.retain(|copy| disk.is_open() || copy.of != *path);
            last_files.push(files.last().map_or(0, |(number, _)| *number));
            *disk.role.lock() = *role;
            self.adopt(disk, files);
        }
        let mut state = self.state.lock();
        state.choose_disks();
        state.lacks_disks = !damage.is_empty();
        state.unused_copies = copies;
        state.first_recent_file = last_files.into_iter().min();
        let gap = if state.lacks_disks || comparison.is_unproven {
            NUMBER_GAP
        } else {
            state.first_recent_file.map_or(0, |_| RECENT_NUMBER_GAP)
        };
        let reserved = state.last.max(comparison.last_file).saturating_add(gap).min(FILE_NUMBER_MAX);
        drop(state);
        self.reserve(reserved);
        damage.append(&mut comparison.damage);
        Ok((damage, comparison))
    }

    fn read_disk(&self, index: usize, paths: (&Path, &Path), is_shared: bool) -> io::Result<(Disk, Vec<(u32, Stat)>)> {
        let disk = Disk::open(&self.directory.fs, index, paths, is_shared)?;
        let directory = disk.directory()?;
        let with_stat = |number: u32| Ok((number, directory.fs.stat(&directory.path_of(Name::Values(number)))?));
        let files = directory.list()?.value_files().map(with_stat).collect::<io::Result<_>>()?;
        Ok((disk, files))
    }

    fn adopt(&self, disk: Disk, files: Vec<(u32, Stat)>) {
        self.is_in_memory.store(false, Relaxed);
        let mut state = self.state.lock();
        for (number, stat) in files {
            state.last = state.last.max(number);
            let other = state.files.get(number);
            if other.is_some() {
                warn!(number, directory = %disk.path.display(), "two disks have a value file of this number; the older one is ignored");
            }
            if other.is_none_or(|other| other.modified < stat.modified) {
                state.files.insert(number, disk.index, stat);
            }
        }
        state.disks.push(Arc::new(disk));
    }

    /// Opens the disks that are new in the list, gives each its role, and closes those that are removed.
    pub(crate) fn use_disks(&self, entries: &[DiskEntry]) -> io::Result<()> {
        let listed = || entries.iter().filter(|entry| entry.role != DiskRole::Removed);
        for DiskEntry { root, directory, .. } in listed() {
            let disks = self.disks();
            let Some(path) = directory.as_ref().filter(|path| !disks.iter().any(|disk| disk.is(Some(path)))) else {
                continue;
            };
            let disk = match Disk::open(&self.directory.fs, disks.len(), (root, path), false) {
                Err(error) if is_shortage(&error) => return Err(error),
                Err(error) => Disk::closed(disks.len(), root, path, format!("its directory cannot be read: {error}")),
                Ok(disk) => disk,
            };
            info!(disk = %root.display(), is_usable = disk.is_open(), "a disk is added");
            self.adopt(disk, Vec::new());
        }
        for disk in self.disks() {
            let directory = (!disk.is_journal()).then_some(&disk.path);
            let entry = listed().find(|entry| disk.is(entry.directory.as_deref()));
            let role = entry.map_or(DiskRole::Removed, |entry| entry.role);
            // Only a start can compare its generation with the log.
            if let Some(moved) = entry.filter(|entry| directory.is_some() && entry.root != disk.root) {
                disk.replace_cause(format!("it has moved to {}, where a restart finds it", moved.root.display()));
            }
            if role == DiskRole::Active && directory.is_some() {
                match disk.check_writable() {
                    Err(error) if is_shortage(&error) => return Err(error),
                    Err(error) => self.fail_disk(&disk, &format!("it cannot be written: {error}")),
                    Ok(()) => {}
                }
            }
            *disk.role.lock() = role;
            if role == DiskRole::Removed && directory.is_some() {
                self.close_disk(&disk, "it was removed");
            }
        }
        self.state.lock().choose_disks();
        Ok(())
    }

    pub(super) fn disks(&self) -> Vec<Arc<Disk>> {
        self.state.lock().disks.clone()
    }

    /// Returns the directories of the open disks, including the journal's own.
    pub(crate) fn directories(&self) -> Vec<PathBuf> {
        self.disks().iter().filter(|disk| disk.is_open()).map(|disk| disk.path.clone()).collect()
    }

    /// Finds the data disks that have failed. `reads`: also read a block from each.
    pub(crate) fn check_disks(&self, reads: bool) {
        for disk in self.disks() {
            self.check_disk(&disk, reads);
        }
    }

    /// Returns false if a data disk has failed, now or earlier.
    pub(super) fn check_disk(&self, disk: &Disk, reads: bool) -> bool {
        if let Some(cause) = (!disk.is_journal()).then(|| disk.find_failure(reads)).flatten() {
            self.fail_disk(disk, &cause);
        }
        disk.is_open()
    }

    pub(super) fn fail_disk(&self, disk: &Disk, cause: &str) {
        if self.close_disk(disk, cause) {
            error!(disk = %disk.root.display(), cause, "a data disk has failed. Its values are fetched from other servers, and its files \
                    stay as they are. Mount it and restart the server. If it has a new path, run `star disk move`. If it is broken, \
                    run `star disk remove`");
        }
    }

    /// Stops using a data disk, and reports its files as lost. Returns false if it was closed already.
    fn close_disk(&self, disk: &Disk, cause: &str) -> bool {
        let mut state = self.state.lock();
        if !disk.close(cause) {
            return false;
        }
        state.choose_disks();
        let appending = state.appending.iter().filter(|(_, appending)| appending.disk == disk.index);
        let numbers: Vec<u32> = state.files.on_disk(disk.index).chain(appending.map(|(number, _)| *number)).collect();
        for number in numbers {
            state.forget(number);
            self.report_lost(&mut state, number);
        }
        drop(state);
        self.has_written.notify_all();
        true
    }

    /// Lets another process open the data disks.
    pub(crate) fn unlock_disks(&self) {
        self.disks().iter().for_each(|disk| drop(disk.lock.lock().take()));
    }

    pub(super) fn has_failed_disks(&self) -> bool {
        self.state.lock().disks.iter().any(|disk| disk.has_failed())
    }

    /// Returns whether a disk could not be read at the start. A missing file may then be back at the next one.
    pub fn lacks_disks(&self) -> bool {
        self.state.lock().lacks_disks
    }

    /// Returns whether the missing records of a file may be back at the next start, because a disk is missing or may be an older copy.
    pub fn may_return(&self, file: u32) -> bool {
        let state = self.state.lock();
        state.lacks_disks || state.first_recent_file.is_some_and(|first| file >= first)
    }

    /// Returns whether a data disk was ever in use since the start.
    pub fn has_data_disks(&self) -> bool {
        self.state.lock().disks.len() > 1
    }

    /// Returns the position of a file's disk.
    pub(crate) fn disk_index_of(&self, number: u32) -> usize {
        self.state.lock().disk_of(number).index
    }

    /// Returns up to `count` of the files on draining disks that `is_wanted` accepts.
    pub fn draining_files(&self, count: usize, is_wanted: impl Fn(u32) -> bool) -> Vec<u32> {
        let state = self.state.lock();
        let files = state.draining().flat_map(|disk| state.files.on_disk(disk.index));
        files.filter(|number| is_wanted(*number)).take(count).collect()
    }

    /// Returns the draining disks without files that are in use.
    fn emptied_disks(&self) -> Vec<Arc<Disk>> {
        let state = self.state.lock();
        let is_empty = |disk: &&Arc<Disk>| {
            state.files.on_disk(disk.index).next().is_none()
                && state.appending.values().all(|appending| appending.disk != disk.index)
        };
        state.draining().filter(is_empty).cloned().collect()
    }

    pub(crate) fn has_emptied_disks(&self) -> bool {
        !self.emptied_disks().is_empty()
    }

    /// Returns whether a draining disk has no value files, also after a crash. For that it ends their removal, and syncs its directory.
    pub(crate) fn finish_drain(&self, entry: &DiskEntry) -> io::Result<bool> {
        let is_meant = |disk: &Arc<Disk>| disk.is(entry.directory.as_deref());
        let Some(disk) = self.emptied_disks().into_iter().find(is_meant) else { return Ok(false) };
        let removing = self.state.lock().removing.clone();
        for (number, index) in removing {
            if index == disk.index && !is_planted("drained-before-removal") {
                self.unlink(&disk, number)?;
            }
        }
        sync_directories(&[disk]).map(|()| true)
    }

    /// Returns the directory in which this server has used a listed data disk.
    pub(crate) fn path_in_use(&self, entry: &DiskEntry) -> Option<PathBuf> {
        let disk = self.disks().into_iter().find(|disk| !disk.is_journal() && disk.is(entry.directory.as_deref()));
        disk.map(|disk| disk.path.clone())
    }

    /// Returns the numbers of the files on data disks.
    pub(crate) fn files_on_data_disks(&self) -> Vec<u32> {
        let state = self.state.lock();
        (JOURNAL_DISK + 1..state.disks.len()).flat_map(|disk| state.files.on_disk(disk)).collect()
    }

    /// Makes the removal of files on data disks durable.
    pub(crate) fn sync_data_directories(&self) -> io::Result<()> {
        sync_directories(&self.disks()[JOURNAL_DISK + 1..])
    }

    /// Measures the disks that take new values. This makes a system call for each.
    pub(super) fn writable_disks(&self) -> Vec<(Arc<Disk>, Option<Volume>)> {
        let writable = self.disks().into_iter().filter(|disk| disk.takes_values.load(Relaxed));
        writable.map(|disk| (Arc::clone(&disk), disk.volume())).collect()
    }

    /// Returns the free bytes for new values; `u64::MAX` if a file system has no limit or reports none. This makes system calls.
    pub fn free_bytes(&self) -> u64 {
        let disks = self.writable_disks();
        let by_device: BTreeMap<u64, u64> =
            disks.iter().map(|(disk, volume)| (disk.device, disk.free_bytes(*volume))).collect();
        by_device.into_values().fold(0, u64::saturating_add)
    }

    /// Returns this journal's equal share of [`ValueLog::free_bytes`], before its threads run. This lists the parent directory.
    pub fn available_bytes(&self) -> u64 {
        let journals = 1 + neighbours(&*self.directory.fs, &self.directory.path).unwrap_or_default();
        self.free_bytes() / journals
    }

    /// Describes the disks. This makes a system call for each.
    pub(crate) fn storage(&self) -> StorageStatus {
        let mut storage = StorageStatus::default();
        let mut devices = Vec::new();
        for disk in self.disks().iter().filter(|disk| disk.is_journal() || !disk.has_role(DiskRole::Removed)) {
            let mut status = DiskStatus {
                directory: disk.root.display().to_string(),
                has_log: disk.is_journal(),
                value_bytes: self.state.lock().files.bytes_on(disk.index),
                cause: disk.directory().err().map_or_default(|error| error.to_string()),
                ..DiskStatus::default()
            };
            if let Some(volume) = disk.volume().filter(|volume| volume.size_bytes > 0) {
                status.size_bytes = volume.size_bytes;
                status.free_bytes = volume.free_bytes;
            }
            status.state = if !disk.is_open() {
                DiskState::Failed
            } else if disk.takes_values.load(Relaxed) {
                DiskState::Active
            } else if disk.has_role(DiskRole::Draining) {
                DiskState::Draining
            } else {
                DiskState::LogOnly
            };
            // The log's disk stands in for failed ones only until they are replaced, so it must attract no stars.
            let is_substitute = !disk.has_role(DiskRole::Active) && self.has_failed_disks();
            if status.state == DiskState::Active && !is_substitute && !devices.contains(&disk.device) {
                devices.push(disk.device);
                storage.capacity_bytes += status.size_bytes;
                storage.free_bytes += status.free_bytes;
            }
            storage.disks.push(status);
        }
        storage
    }
}
