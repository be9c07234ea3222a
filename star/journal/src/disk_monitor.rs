//! Keeps a running journal in step with its list of disks: applies the operator's changes, repairs the list's files, and ends drains.

use std::sync::Arc;

use tracing::{info, warn};

use crate::{
    DiskEntry, DiskList, DiskRole, JournalError, JournalOptions,
    directory::{Directory, Name},
    fs::Stat,
    value_log::{ValueLog, generation_name},
};

/// The disks are read, and the list's checksums verified, at every tenth check.
const THOROUGH_EVERY: u64 = 10;

#[derive(Debug)]
pub(crate) struct DiskMonitor {
    /// The list in effect, from which lost files are written again.
    generation: u64,
    entries: Vec<DiskEntry>,
    /// The list's files as they were last read.
    files: [Option<Stat>; 2],
    checks: u64,
    has_warned: bool,
}

impl DiskMonitor {
    /// Adds the configured disks to the list, and starts to use them.
    pub(crate) fn start(
        options: &JournalOptions,
        journal: &Directory,
        values: &ValueLog,
    ) -> Result<Self, JournalError> {
        let mut list = DiskList::lock(Arc::clone(&journal.fs), &journal.path)?;
        for root in &options.data_directories {
            if list.has_disk_at(root) {
                continue;
            }
            if let Some(disk) = list.found_under(root) {
                let [path, disk] = [root, &disk.root].map(|path| path.display());
                warn!(%path, %disk, "a configured path has a copy of a data disk, or is a second name of it. It is not used");
            } else if list.find(root).is_none() {
                list.add(root).map_err(|error| JournalError::Unusable {
                    path: journal.path.clone(),
                    what: format!(
                        "cannot add the data directory {}: {error}. Mount or create it, or remove it from [journal] data_directories",
                        root.display()
                    ),
                })?;
            }
        }
        list.save().map_err(JournalError::io("write to", &journal.path))?;
        values.use_disks(&list.entries).map_err(JournalError::io("open a disk of", &journal.path))?;
        Ok(Self { generation: list.generation, entries: list.entries, files: [None; 2], checks: 0, has_warned: false })
    }

    /// Call it once a second.
    pub(crate) fn check(&mut self, journal: &Directory, values: &ValueLog) {
        self.checks += 1;
        let is_thorough = self.checks.is_multiple_of(THOROUGH_EVERY) && !self.entries.is_empty();
        values.check_disks(is_thorough);
        let files = [Name::DiskList, Name::DiskListCopy].map(|name| journal.fs.stat(&journal.path_of(name)).ok());
        if files == self.files && !is_thorough && !values.has_emptied_disks() || journal.is_gone() {
            return;
        }
        match self.update(journal, values) {
            Ok(()) => {
                self.files = files;
                self.has_warned = false;
            }
            Err(error) if !std::mem::replace(&mut self.has_warned, true) => {
                warn!(%error, "the list of disks cannot be updated; trying again each second");
            }
            Err(_) => {}
        }
    }

    fn update(&mut self, journal: &Directory, values: &ValueLog) -> Result<(), JournalError> {
        let mut list = DiskList::lock(Arc::clone(&journal.fs), &journal.path)?;
        if list.generation < self.generation {
            list.generation = self.generation;
            list.entries.clone_from(&self.entries);
            list.needs_saving = true;
        }
        let mut removed = Vec::new();
        for entry in list.entries.iter_mut().filter(|entry| entry.role == DiskRole::Draining) {
            if values.finish_drain(entry).map_err(JournalError::io("empty a disk of", &journal.path))? {
                entry.role = DiskRole::Removed;
                list.needs_saving = true;
                removed.push(entry.clone());
            }
        }
        list.save().map_err(JournalError::io("write to", &journal.path))?;
        values.use_disks(&list.entries).map_err(JournalError::io("open a disk of", &journal.path))?;
        let unused = list.entries.iter().filter(|entry| entry.role == DiskRole::Removed);
        for path in unused.filter_map(|entry| entry.directory.as_ref()) {
            // A generation that stays is never read.
            let _ = journal.remove(&journal.path_of(generation_name(path)));
        }
        for entry in removed {
            if let Some(path) = values.path_in_use(&entry) {
                // What remains is empty, or was put there by another program.
                for name in [Name::Probe, generation_name(&path)] {
                    let _ = journal.fs.remove(&path.join(name.text()));
                }
                let _ = journal.fs.remove_directory(&path);
            }
            info!(disk = %entry.root.display(), "the disk is drained, and no longer takes values");
        }
        self.generation = list.generation;
        self.entries = list.entries;
        Ok(())
    }
}
