//! Reserves disk space and inodes, so that deletes and snapshots still work on a nearly full disk. It computes how much the journal's own
//! writes must leave free, and detects when less is.

use std::{path::Path, sync::atomic::Ordering::Relaxed};

use star_core::Clock;
use tracing::{info, warn};

use crate::{
    fs::{FileSystem, Volume},
    shared::Shared,
};

/// The disk space that is kept free for deletes and compaction.
pub(crate) const KEPT_FREE_BYTES: u64 = 64 << 20;

/// The free inodes, for each journal, below which the disk is nearly full, and from which it is usable again.
const KEPT_FREE_INODES: u64 = 3;
const RECOVERED_INODES: u64 = 4;

impl Shared {
    /// Returns the free space below which the disk is nearly full.
    pub(crate) fn reserved_bytes(&self) -> u64 {
        let largest = self.gauges.largest_snapshot.load(Relaxed).max(self.gauges.compaction_bytes.load(Relaxed));
        let for_snapshots = largest + self.gauges.unstored_bytes.load(Relaxed);
        // Replicas on one disk get the same writes, so they all take snapshots and compact a value file at the same time.
        let for_compaction = self.values.bytes().min(self.options.segment_bytes) * (self.journals_on_disk() - 1);
        let segment_bytes = self.options.segment_bytes;
        let for_long_files = self.values.file_bytes(segment_bytes).saturating_sub(segment_bytes);
        KEPT_FREE_BYTES + (for_snapshots + for_long_files) * self.journals_on_disk() + for_compaction
    }

    /// Returns the free space from which a nearly full disk counts as usable again. The margin keeps the state from flapping.
    pub(crate) fn recovered_bytes(&self) -> u64 {
        self.reserved_bytes() * 5 / 4
    }

    /// Removes the spare log files if another journal may be waiting for their space.
    pub(crate) fn release_spares_for_neighbours(&self) {
        if self.journals_on_disk() > 1 && self.log_free_bytes() < self.recovered_bytes() {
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

    /// Measures the disk.
    pub(crate) fn volume(&self) -> Option<Volume> {
        self.directory.fs.volume(&self.directory.path).ok()
    }

    pub(crate) fn log_free_bytes(&self) -> u64 {
        self.volume().map_or(u64::MAX, |volume| volume.free_bytes)
    }

    /// Measures the log's disk. The free bytes are those of the data disks if they have fewer.
    fn scarcest_volume(&self) -> Option<Volume> {
        let log = self.volume()?;
        let for_values = if self.values.has_data_disks() { self.values.free_bytes() } else { u64::MAX };
        Some(Volume { free_bytes: log.free_bytes.min(for_values), ..log })
    }

    /// Returns the free space for further objects. Data disks take the values, so the log's disk counts only once it is nearly full.
    pub(crate) fn free_bytes_for_objects(&self) -> u64 {
        let for_log = self.log_free_bytes();
        if !self.values.has_data_disks() {
            return for_log;
        }
        let for_values = self.values.free_bytes();
        if for_log < self.recovered_bytes() { for_log.min(for_values) } else { for_values }
    }

    /// Returns this journal's share of the free space, with its ballast.
    pub(crate) fn usable_bytes(&self) -> u64 {
        let free_bytes = self.scarcest_volume().map_or(u64::MAX, |volume| volume.free_bytes);
        (free_bytes / self.journals_on_disk()).saturating_add(self.ballast.lock().bytes)
    }

    /// Returns whether the disk has a free inode, or the ballast has one.
    pub(crate) fn can_create_file(&self) -> bool {
        self.ballast.lock().inodes > 0 || self.volume().is_none_or(|volume| volume.free_inodes > 0)
    }

    /// Returns whether a disk has less than the journal needs. A disk that is nearly full needs a margin to count as usable again.
    pub(crate) fn is_short(&self, volume: Volume) -> bool {
        let (bytes, inodes) = if self.health.is_nearly_full() {
            (self.recovered_bytes(), RECOVERED_INODES)
        } else {
            (self.reserved_bytes(), KEPT_FREE_INODES)
        };
        volume.free_bytes < bytes || volume.free_inodes < inodes * self.journals_on_disk()
    }

    /// Updates whether the disk is nearly full. The remaining space is then reserved for deletes, and for snapshots, which shorten the log.
    pub(crate) fn check_free_space(&self) {
        let Some(mut volume) = self.scarcest_volume() else { return };
        if self.is_short(volume) && self.remove_spare().is_ok_and(|removed| removed) {
            volume = self.scarcest_volume().unwrap_or(volume);
        }
        if self.is_short(volume) {
            self.record_nearly_full(volume);
        } else if self.health.is_nearly_full() {
            self.health.set_nearly_full(None);
            info!(directory = %self.directory.path.display(), free = volume.free_bytes, "the journal's disk has enough free space again");
        }
    }

    /// Marks the disk as nearly full if it is, without removing a file. Only [`Self::check_free_space`] ends that state.
    pub(crate) fn notice_full_disk(&self) {
        if self.health.is_nearly_full() {
            return;
        }
        let Some(volume) = self.scarcest_volume().filter(|volume| self.is_short(*volume)) else { return };
        // Removing spare files may be enough, unless the disk has lost much space at once.
        if volume.free_bytes < KEPT_FREE_BYTES / 2 || volume.free_inodes < KEPT_FREE_INODES {
            self.record_nearly_full(volume);
            // The log's thread then measures the disk at intervals.
            drop(self.waiting.lock());
            self.has_work.notify_all();
        }
    }

    fn record_nearly_full(&self, volume: Volume) {
        if self.health.is_nearly_full() {
            return;
        }
        self.health.set_nearly_full(Some(Clock.now()));
        self.warn_of_archives();
        let directory = self.directory.path.display();
        let lacks = if volume.free_inodes < KEPT_FREE_INODES * self.journals_on_disk() {
            "inodes"
        } else if self.values.has_data_disks() && self.log_free_bytes() >= self.reserved_bytes() {
            "bytes on its data disks"
        } else {
            "bytes"
        };
        warn!(%directory, lacks, free = volume.free_bytes, needed = self.reserved_bytes(), "the journal's disk is nearly full: free space on it. \
               The other servers continue without this one where they can; otherwise writes that need space are refused, but deletes still work");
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
