//! Reserves disk space so that deletes and snapshots still work on a nearly full disk. It computes how much the journal's own writes must
//! leave free, and keeps a ballast file to delete when other programs fill the disk.

use std::{path::Path, sync::atomic::Ordering::Relaxed};

use crate::{
    directory::Name,
    fs::{FileSystem, Mode},
    shared::Shared,
};

/// The disk space that is kept free for deletes and compaction.
const KEPT_FREE_BYTES: u64 = 64 << 20;

/// The ballast file's name; no log file has number 0. Like every spare file it is removed at startup, which frees space on a full disk.
const BALLAST: Name = Name::Spare(0);

/// The ballast is this fraction of a log file.
const BALLAST_DIVISOR: u64 = 4;

impl Shared {
    /// Returns the free space below which the disk is nearly full.
    pub(crate) fn reserved_bytes(&self) -> u64 {
        let for_snapshots = self.gauges.largest_snapshot.load(Relaxed) + self.gauges.unstored_bytes.load(Relaxed);
        // Replicas on one disk get the same writes, so they all take snapshots and compact a value file at the same time.
        let for_compaction = self.values.bytes().min(self.options.segment_bytes) * (self.journals_on_disk() - 1);
        KEPT_FREE_BYTES + for_snapshots * self.journals_on_disk() + for_compaction
    }

    /// Returns the free space from which a nearly full disk counts as usable again. The margin keeps the state from flapping.
    pub(crate) fn recovered_bytes(&self) -> u64 {
        self.reserved_bytes() * 5 / 4
    }

    /// Removes the spare log files if another journal may be waiting for their space.
    pub(crate) fn release_spares_for_neighbours(&self) {
        if self.journals_on_disk() > 1 && self.values.free_bytes() < self.recovered_bytes() {
            // If this fails, they are removed at the next startup.
            let _ = self.remove_spare();
        }
    }

    /// Returns how many journals share the disk, including this one.
    pub(crate) fn journals_on_disk(&self) -> u64 {
        1 + self.gauges.neighbours.load(Relaxed)
    }

    /// Updates how many journals share the reserve.
    pub(crate) fn count_neighbours(&self) {
        if let Some(count) = neighbours(&*self.directory.fs, &self.directory.path) {
            self.gauges.neighbours.store(count, Relaxed);
        }
    }

    /// Writes the ballast file if it is missing, the disk has space, and the journal is large enough for deletes to free some.
    pub(crate) fn keep_ballast(&self) {
        let segment_bytes = self.options.segment_bytes;
        let directory = &self.directory;
        let bytes = segment_bytes / BALLAST_DIVISOR;
        if self.gauges.has_ballast.load(Relaxed)
            || self.backlog() + self.values.bytes() < segment_bytes
            || self.values.free_bytes() < KEPT_FREE_BYTES / 2 + bytes
        {
            return;
        }
        let path = directory.path_of(BALLAST);
        match directory.fs.open(&path, Mode::Write).and_then(|file| file.write_all_at(&vec![0; bytes as usize], 0)) {
            Ok(()) => self.gauges.has_ballast.store(true, Relaxed),
            Err(_) => drop(directory.remove(&path)),
        }
    }

    /// Removes the ballast file, because the disk is full. Returns false if there is none.
    pub(crate) fn release_ballast(&self) -> bool {
        self.gauges.has_ballast.swap(false, Relaxed) && self.directory.remove(&self.directory.path_of(BALLAST)).is_ok()
    }
}

/// Counts the other journals in the parent directory of `own` that are on the same device.
pub(crate) fn neighbours(fs: &dyn FileSystem, own: &Path) -> Option<u64> {
    let device_of = |journal: &Path| fs.stat(&journal.join("lock")).ok().map(|lock| lock.device);
    let device = device_of(own)?;
    let all = fs.list(own.parent()?).ok()?;
    let is_archive = |path: &Path| path.extension().is_some_and(|end| end.as_encoded_bytes().starts_with(b"damaged-"));
    Some(all.iter().filter(|path| *path != own && !is_archive(path) && device_of(path) == Some(device)).count() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::Os;

    #[test]
    fn only_other_journals_count_as_neighbours() {
        let root = tempfile::tempdir().unwrap();
        for name in ["a", "a.1", "b", "b.damaged-1"] {
            std::fs::create_dir(root.path().join(name)).unwrap();
            std::fs::write(root.path().join(name).join("lock"), "").unwrap();
        }
        std::fs::create_dir(root.path().join("lost+found")).unwrap();
        assert_eq!(neighbours(&Os, &root.path().join("a")), Some(2));
    }
}
