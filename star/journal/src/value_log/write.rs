//! Appends records to the value files, and makes them durable.
//!
//! An error of a data disk fails only that disk. Its remaining records are discarded, and their files are reported as lost.

use std::{
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    thread,
    time::Duration,
};

use super::{Disk, Spot, Unsynced, ValueLog};
use crate::{
    directory::{Directory, Name},
    fs::{File, Mode, Stat, is_shortage},
};

/// The most files of a disk that stay open until their sync. Only a descriptor that stays open is sure to report a failed write-back.
const UNSYNCED_MAX: usize = 4;

impl ValueLog {
    /// Writes a record. The records of a disk must come in the order of their locations. After a full disk the call can be repeated.
    pub fn write(&self, spot: Spot, record: &[u8]) -> io::Result<()> {
        let at = u64::from(spot.at);
        self.extend(spot.file, at + record.len() as u64, |_, file| file.write_all_at(record, at))
    }

    /// Calls `write` to extend a file to `end` bytes.
    pub(super) fn extend(
        &self,
        number: u32,
        end: u64,
        write: impl FnOnce(&Disk, &dyn File) -> io::Result<()>,
    ) -> io::Result<()> {
        let disk = self.disk_of(number);
        let _writing = disk.writing.lock();
        let open = self.state.lock().unsynced.get(&number).map(|unsynced| Arc::clone(&unsynced.file));
        let file = open.map_or_else(|| self.open_to_write(&disk, number), Ok);
        let file = match file.and_then(|file| write(&disk, &*file).map(|()| file)) {
            Ok(file) => Some(file),
            Err(error) if disk.is_journal() || is_shortage(&error) => return Err(error),
            Err(error) => {
                self.fail_disk(&disk, &format!("a write has failed: {error}"));
                None
            }
        };
        let mut state = self.state.lock();
        let at = end.try_into().unwrap_or(u32::MAX);
        state.written = state.written.max(Spot { file: number, at });
        state.appending.retain(|other, appending| appending.disk != disk.index || *other >= number);
        state.appending.entry(number).and_modify(|appending| appending.end = at);
        if let Some(file) = file.filter(|_| disk.is_open()) {
            state.writes += 1;
            let write = state.writes;
            state.unsynced.insert(number, Unsynced { disk: disk.index, file, write });
            let stat = Stat { bytes: end, ..state.files.get(number).unwrap_or_default() };
            state.files.insert(number, disk.index, stat);
        }
        drop(state);
        self.has_written.notify_all();
        Ok(())
    }

    fn open_to_write(&self, disk: &Disk, number: u32) -> io::Result<Arc<dyn File>> {
        if self.unsynced_on(disk).len() >= UNSYNCED_MAX {
            self.sync_disk(disk, 1)?;
        }
        let directory = disk.directory()?;
        let path = directory.path_of(Name::Values(number));
        let open = || self.open_with(|| directory.fs.open(&path, Mode::Write));
        let file = if disk.is_journal() && number > self.last() { self.open_new(number, open)? } else { open()? };
        file.disable_readahead();
        let stat = file.stat()?;
        let mut state = self.state.lock();
        state.last = state.last.max(number);
        if !disk.is_open() {
            return Ok(file);
        }
        // A reused file is longer than its records.
        let bytes = state.files.get(number).map_or(0, |known| known.bytes.min(stat.bytes));
        let before = state.files.insert(number, disk.index, Stat { bytes, ..stat });
        if before.is_none_or(|before| !before.is_same_file(&stat) || stat.bytes == 0) {
            disk.has_new_file.store(true, Relaxed);
        }
        if before.is_some_and(|before| !before.is_same_file(&stat) || stat.bytes < before.bytes) {
            self.report_lost(&mut state, number);
        }
        Ok(file)
    }

    /// Returns whether the record at this location is written, or was discarded because its file [is lost](ValueLog::take_lost).
    pub fn is_written(&self, spot: Spot) -> bool {
        self.state.lock().is_written(spot)
    }

    /// Waits until a record is written, or its disk has failed. Returns false after the timeout.
    pub fn wait_for(&self, spot: Spot, timeout: Duration) -> bool {
        let mut state = self.state.lock();
        let is_pending = |state: &mut super::State| !state.is_written(spot) && state.disk_of(spot.file).is_open();
        !self.has_written.wait_while_for(&mut state, is_pending, timeout).timed_out()
    }

    /// Records that a record is queued, and returns the position of its disk.
    pub(crate) fn record_queued(&self, spot: Spot) -> usize {
        let state = self.state.lock();
        let disk = state.disk_of(spot.file);
        *disk.last_queued.lock() = spot;
        disk.index
    }

    /// Returns the records to wait for, so that all that were queued up to `last` are written: it, and the latest of each other disk.
    pub(crate) fn barrier(&self, last: Spot) -> Vec<Spot> {
        let state = self.state.lock();
        let covered = state.appending.get(&last.file).map(|appending| appending.disk);
        let others = state.disks.iter().filter(|disk| Some(disk.index) != covered && state.disks.len() > 1);
        others.map(|disk| *disk.last_queued.lock()).chain([last]).collect()
    }

    /// Makes all written records durable, on all disks at once. An error of the journal's disk is final, and every later call repeats it.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let disks = self.disks();
        let busy = disks.iter().filter(|disk| !self.unsynced_on(disk).is_empty());
        let parallel: Vec<&Arc<Disk>> = busy.skip(1).collect();
        thread::scope(|scope| {
            // These are data disks, whose syncs return no errors.
            let has_thread = |disk: &Arc<Disk>| {
                let disk = parallel.iter().find(|other| other.index == disk.index);
                disk.is_some_and(|disk| {
                    thread::Builder::new().spawn_scoped(scope, || self.sync_disk(disk, usize::MAX)).is_ok()
                })
            };
            // Disks without unsynced files count too: another thread may still be syncing their directories.
            let rest: Vec<&Arc<Disk>> = disks.iter().filter(|disk| !has_thread(disk)).collect();
            rest.into_iter().try_for_each(|disk| self.sync_disk(disk, usize::MAX))
        })
    }

    fn unsynced_on(&self, disk: &Disk) -> Vec<(u32, Unsynced)> {
        let state = self.state.lock();
        let unsynced = state.unsynced.iter().filter(|(_, unsynced)| unsynced.disk == disk.index);
        unsynced.map(|(number, unsynced)| (*number, unsynced.clone())).collect()
    }

    /// Syncs the `count` oldest unsynced files of a disk.
    fn sync_disk(&self, disk: &Disk, count: usize) -> io::Result<()> {
        let Ok(directory) = disk.directory() else { return Ok(()) };
        let mut sync_error = disk.sync_error.lock();
        if sync_error.is_none() {
            *sync_error =
                self.sync_files(disk, &directory, count).err().map(|error| format!("a sync of values failed: {error}"));
        }
        match sync_error.as_deref() {
            Some(error) if disk.is_journal() => return Err(io::Error::other(error)),
            Some(error) => self.fail_disk(disk, error),
            None => {}
        }
        Ok(())
    }

    fn sync_files(&self, disk: &Disk, directory: &Directory, count: usize) -> io::Result<()> {
        let unsynced = self.unsynced_on(disk);
        let has_new_file = !unsynced.is_empty() && disk.has_new_file.swap(false, Relaxed);
        for (number, Unsynced { file, write, .. }) in unsynced.into_iter().take(count) {
            file.sync_all()?;
            let mut state = self.state.lock();
            if state.unsynced.get(&number).is_some_and(|latest| latest.write == write) {
                state.unsynced.remove(&number);
                state.keep_open(number, file);
            }
        }
        if has_new_file { directory.sync() } else { Ok(()) }
    }
}
