//! Finds value files that another program has removed or changed, and saves those that are still open.

use std::collections::BTreeSet;

use tracing::warn;

use super::ValueLog;
use crate::{directory::Name, fs::if_found};

/// How many closed files one call of [`ValueLog::check_files`] visits.
const CHECKED_FILES: usize = 128;

impl ValueLog {
    /// Finds files that were removed, replaced or truncated, and re-creates those that are still open. Returns how many it re-created.
    ///
    /// It visits all open files, because only those can be saved, and a bounded number of the others.
    pub(crate) fn check_files(&self) -> u64 {
        let mut saved = 0;
        let mut state = self.state.lock();
        let mut numbers = BTreeSet::from_iter(state.files.next_to_check(CHECKED_FILES));
        numbers.extend(state.unsynced.keys().chain(state.readers.iter().map(|(number, _)| number)));
        drop(state);
        for number in numbers.into_iter().filter(|number| self.is_changed(*number)) {
            let disk = self.disk_of(number);
            let _writing = disk.writing.lock();
            if self.check_disk(&disk, false) && self.is_changed(number) {
                saved += u64::from(self.restore(number));
            }
        }
        saved
    }

    fn is_changed(&self, number: u32) -> bool {
        let Some(known) = self.state.lock().files.get(number) else { return false };
        let Ok(directory) = self.disk_of(number).directory() else { return false };
        let found = if_found(directory.fs.stat(&directory.path_of(Name::Values(number))));
        found.is_ok_and(|found| found.is_none_or(|found| !found.is_same_file(&known) || found.bytes < known.bytes))
    }

    fn restore(&self, number: u32) -> bool {
        let name = Name::Values(number);
        let disk = self.disk_of(number);
        let Ok(directory) = disk.directory() else { return false };
        let mut state = self.state.lock();
        let open = state.open_file(number);
        let bytes = state.files.get(number).map_or(0, |known| known.bytes);
        drop(state);
        let open = open.filter(|open| open.stat().is_ok_and(|stat| stat.bytes >= bytes));
        let is_saved = open.is_some_and(|open| directory.restore(name, &*open).is_ok());
        let path = directory.path_of(name);
        let found = directory.fs.stat(&path).ok();
        let mut state = self.state.lock();
        state.readers.retain(|(open, _)| *open != number);
        // A file that was not replaced may hold unsynced records, so its descriptor stays until the sync.
        if !found.zip(state.files.get(number)).is_some_and(|(found, known)| known.is_same_file(&found)) {
            state.unsynced.remove(&number);
        }
        match found.filter(|_| disk.is_open()) {
            Some(found) => state.files.insert(number, disk.index, found),
            None => state.files.remove(number),
        };
        if !is_saved {
            self.report_lost(&mut state, number);
        }
        drop(state);
        warn!(file = %path.display(), is_saved, "a value file was removed or changed while the server runs; keep other programs out of the journal");
        is_saved
    }
}
