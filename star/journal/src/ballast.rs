//! The ballast: disk space and inodes that the journal holds in unused files, and gives back when other programs fill the disk.

use std::{io, path::PathBuf, sync::atomic::Ordering::Relaxed};

use crate::{
    directory::{Directory, Name},
    fs::{Mode, Volume},
    shared::Shared,
    space::KEPT_FREE_BYTES,
};

/// The file that holds the bytes. The others are empty.
const BYTES_FILE: Name = Name::Ballast(0);

/// The ballast grows and shrinks in steps of this fraction of a log file.
const STEP_DIVISOR: u64 = 32;

/// In steps: what is taken back on a full disk, the ballast for log records, and the most for snapshots. Each start on a full disk
/// costs a step, and the log must still take a chunk afterwards.
const STEPS_MIN: u64 = 4;
const STEPS_FOR_LOG: u64 = 8;
const STEPS_MAX: u64 = 64;

/// The inodes for a log file, a value file and snapshots that replace others. A star's first snapshot needs one more.
const INODES_MIN: u64 = 4;
const INODES_MAX: u64 = 20;

/// The ballast leaves this many inodes free for each journal.
const FREE_INODES_MIN: u64 = 6;

/// The space that a start frees for its own files and those of the control plane, unless the disk has it.
const START_BYTES: u64 = 1 << 20;

/// What the ballast holds now.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Ballast {
    pub(crate) bytes: u64,
    /// The number of empty files.
    pub(crate) inodes: u64,
}

impl Ballast {
    /// Removes the temporary and spare files of an earlier run, and returns what is kept of its ballast.
    ///
    /// The inodes are all freed, and taken again later. Most bytes stay, because the other program may still be writing.
    pub(crate) fn adopt(directory: &Directory, leftovers: &[PathBuf]) -> io::Result<Self> {
        let path = directory.path_of(BYTES_FILE);
        leftovers.iter().filter(|leftover| **leftover != path).try_for_each(|leftover| directory.remove(leftover))?;
        if !leftovers.contains(&path) {
            return Ok(Self::default());
        }
        let shrink = || {
            let missing_bytes = START_BYTES.saturating_sub(directory.fs.volume(&directory.path)?.free_bytes);
            let file = directory.fs.open(&path, Mode::Write)?;
            let bytes = file.stat()?.bytes.saturating_sub(missing_bytes);
            file.set_len(bytes)?;
            // A copy of the journal may have holes.
            file.allocate(0, bytes).map(|()| bytes)
        };
        match shrink() {
            Ok(bytes) if bytes > 0 => Ok(Self { bytes, inodes: 0 }),
            _ => directory.remove(&path).map(|()| Self::default()),
        }
    }
}

impl Shared {
    fn ballast_step(&self) -> u64 {
        (self.options.segment_bytes / STEP_DIVISOR).max(1)
    }

    fn inode_file(&self, number: u64) -> PathBuf {
        self.directory.path_of(Name::Ballast(number))
    }

    /// Adapts the ballast to the journal's size. On a full disk, it only takes back what snapshots have freed.
    pub(crate) fn keep_ballast(&self) {
        let Some(volume) = self.volume().filter(|volume| volume.free_bytes < u64::MAX) else { return };
        self.keep_bytes(volume);
        self.keep_inodes(volume);
    }

    fn keep_bytes(&self, volume: Volume) {
        let step = self.ballast_step();
        let for_snapshots = (STEPS_MIN / 2 + self.gauges.expected_snapshot_bytes.load(Relaxed) / step).min(STEPS_MAX);
        let for_indexes = self.gauges.merge_bytes.load(Relaxed) / step;
        let wanted = (STEPS_FOR_LOG.max(for_snapshots) + for_indexes) * step;
        let excess = self.ballast.lock().bytes.saturating_sub(wanted);
        if excess > 0 {
            self.shrink_ballast(excess);
        }
        let mut ballast = self.ballast.lock();
        let leaving = |free_bytes: u64| (ballast.bytes + volume.free_bytes).saturating_sub(free_bytes) / step * step;
        let least =
            if self.is_taking_snapshot() { 0 } else { leaving(step * self.journals_on_disk()).min(STEPS_MIN * step) };
        let wanted = wanted.min(leaving(KEPT_FREE_BYTES / 2)).max(least);
        if wanted <= ballast.bytes {
            return;
        }
        let Ok(file) = self.directory.fs.open(&self.directory.path_of(BYTES_FILE), Mode::Write) else { return };
        match file.allocate(ballast.bytes, wanted) {
            Ok(()) => ballast.bytes = wanted,
            Err(_) => drop(file.set_len(ballast.bytes)),
        }
    }

    fn keep_inodes(&self, volume: Volume) {
        if volume.free_inodes == u64::MAX {
            return;
        }
        let wanted = (INODES_MIN + self.retention.lock().stars_without_snapshot()).min(INODES_MAX);
        let mut ballast = self.ballast.lock();
        let wanted =
            wanted.min(ballast.inodes + volume.free_inodes.saturating_sub(FREE_INODES_MIN * self.journals_on_disk()));
        while ballast.inodes < wanted
            && self.directory.fs.open(&self.inode_file(ballast.inodes + 1), Mode::Write).is_ok()
        {
            ballast.inodes += 1;
        }
    }

    /// Gives back what a write has lacked: an inode if none is free, and otherwise some bytes. Returns false if nothing is left.
    ///
    /// It gives back little at a time, because the other program may still be writing.
    pub(crate) fn release_some_ballast(&self) -> bool {
        let lacks_inodes = self.volume().is_some_and(|volume| volume.free_inodes == 0);
        lacks_inodes && self.release_inode() || self.shrink_ballast(1)
    }

    pub(crate) fn release_inode(&self) -> bool {
        let mut ballast = self.ballast.lock();
        let is_released = ballast.inodes > 0 && self.directory.remove(&self.inode_file(ballast.inodes)).is_ok();
        ballast.inodes -= u64::from(is_released);
        is_released
    }

    /// Gives back at least `bytes`, or all that is left. Returns false if that is nothing.
    pub(crate) fn shrink_ballast(&self, bytes: u64) -> bool {
        let mut ballast = self.ballast.lock();
        if ballast.bytes == 0 {
            return false;
        }
        let step = self.ballast_step();
        let left = ballast.bytes.saturating_sub(bytes) / step * step;
        let path = self.directory.path_of(BYTES_FILE);
        let is_shrunk =
            left > 0 && self.directory.fs.open(&path, Mode::Write).and_then(|file| file.set_len(left)).is_ok();
        ballast.bytes = if is_shrunk { left } else { 0 };
        is_shrunk || self.directory.remove(&path).is_ok()
    }
}
