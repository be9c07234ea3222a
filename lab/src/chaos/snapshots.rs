//! Counts the snapshots that servers write during a chaos run, by scanning their journal directories.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

/// The finished snapshots seen so far. One that is replaced between two scans is missed, so the count is a lower bound.
#[derive(Debug)]
pub(super) struct Snapshots {
    journals: PathBuf,
    seen: BTreeSet<(PathBuf, SystemTime)>,
}

impl Snapshots {
    pub(super) fn new(journals: PathBuf) -> Self {
        Self { journals, seen: BTreeSet::new() }
    }

    /// Records the snapshots that are on disk now.
    pub(super) fn scan(&mut self) {
        scan(&self.journals, &mut self.seen);
    }

    pub(super) fn count(&self) -> usize {
        self.seen.len()
    }
}

fn scan(directory: &Path, seen: &mut BTreeSet<(PathBuf, SystemTime)>) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            scan(&path, seen);
        } else if entry.file_name().to_string_lossy().starts_with("star-") && path.extension().is_none() {
            seen.extend(entry.metadata().and_then(|found| found.modified()).map(|time| (path, time)));
        }
    }
}
