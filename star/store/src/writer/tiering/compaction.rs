//! Compaction of the value log: live values move out of the emptiest files, which are then removed.
//!
//! A round selects files and walks over all keys. It reads each evicted value of those files, which verifies its digest, and only then
//! gives the value a new location. So an unreadable value keeps its location, and its file stays. An emptied file is removed once new
//! snapshots have replaced the snapshots and log records that reference it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use star_core::Time;

use super::{Disk, Purpose, append::LOG_RESERVE_BYTES, walk::Walk};
use crate::{journal::Job, writer::MappedStore};

/// On a nearly full disk, a file is compacted once this fraction of it is garbage.
const GARBAGE_DIVISOR: u64 = 16;

/// The most keys that the walk visits in one turn.
const KEYS_PER_TURN: usize = 512;

/// How long a file that a round could not empty is left alone.
const RETRY_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Compaction {
    /// The files that the current round empties.
    sources: BTreeSet<u32>,
    /// `None` once the round has visited all keys.
    walk: Option<Walk>,
    /// Files without live values that wait for new snapshots.
    emptied: BTreeSet<u32>,
    /// Files that a round could not empty, and when to try again.
    postponed: BTreeMap<u32, Time>,
}

impl Compaction {
    /// Returns whether the current round moves values out of this file.
    pub(super) fn empties(&self, file: u32) -> bool {
        self.sources.contains(&file)
    }

    /// Adds a file to the current round, whose walk starts again.
    pub(super) fn add_source(&mut self, file: u32) {
        self.sources.insert(file);
        self.walk = Some(Walk::default());
    }
}

impl MappedStore {
    /// Returns the files that only snapshots keep from being removed.
    pub(in crate::writer) fn emptied_files(&self) -> &BTreeSet<u32> {
        &self.tiering.compaction.emptied
    }

    /// Moves some more values of the current round.
    pub(super) fn compact(&mut self) {
        let Some(mut walk) = self.tiering.compaction.walk.take() else { return };
        if !self.tiering.compaction.sources.iter().any(|file| self.tiering.live_bytes.contains_key(file)) {
            return;
        }
        let mut visited = 0;
        while self.tiering.accepts_background_reads() && !self.tiering.is_behind() {
            if visited == KEYS_PER_TURN {
                self.request_turn();
                break;
            }
            visited += 1;
            let Some(key) = walk.next(&self.keys) else { return };
            let copy = self.disk_copy(&key).filter(|(_, stored)| self.tiering.compaction.empties(stored.spot.file));
            match copy {
                Some((block, _)) if !block.is_evicted() => drop(self.store_value(block)),
                Some((block, stored)) if !self.tiering.faults.is_damaged(&key) => {
                    self.read_value(&key, block, stored, Purpose::Background);
                }
                _ => {}
            }
        }
        self.tiering.compaction.walk = Some(walk);
    }

    /// Removes files that nothing needs, ends a round that is complete, and begins the next one if there is too much garbage.
    pub(super) fn review_files(&mut self, now: Time) {
        let Disk::IoPool(io_pool) = &self.tiering.disk else { return };
        let mut files = io_pool.files().lengths();
        let current = self.tiering.cursor.file();
        let current_bytes = files.remove(&current).unwrap_or_default();
        let unneeded = files.keys().copied().filter(|file| !self.tiering.live_bytes.contains_key(file));
        for file in self.unreferenced_value_files(unneeded) {
            io_pool.submit(Job::Remove(file));
            files.remove(&file);
        }

        self.shrink_round(&files);
        let is_moving = self.tiering.is_reading_from(&self.tiering.compaction.sources);
        let Compaction { sources, walk, emptied, postponed } = &mut self.tiering.compaction;
        emptied.retain(|file| files.contains_key(file));
        if walk.is_some() || is_moving {
            return;
        }
        for file in std::mem::take(sources) {
            if self.tiering.live_bytes.contains_key(&file) {
                postponed.insert(file, now + RETRY_AFTER);
            } else {
                emptied.insert(file);
            }
        }
        postponed.retain(|_, until| *until > now);
        files.retain(|file, _| !emptied.contains(file) && !postponed.contains_key(file));
        files.retain(|file, _| !self.holds_value_file(*file));

        let is_low = self.is_disk_low();
        let current_garbage = current_bytes.saturating_sub(self.tiering.live_bytes_of(current));
        if is_low && current_garbage > current_bytes / 2 {
            // A later round can then select this file.
            self.tiering.cursor.skip_past(current);
        }
        if is_low && self.emptied_files().iter().any(|file| !self.holds_value_file(*file)) {
            // The last round's space comes back first.
            return;
        }
        let sources = self.select_sources(&files, is_low);
        self.tiering.compaction.walk = (!sources.is_empty()).then(Walk::default);
        self.tiering.compaction.sources = sources;
    }

    /// Returns whether a file must stay, so that compacting it would free nothing.
    fn holds_value_file(&self, file: u32) -> bool {
        self.journaling.as_ref().is_none_or(|journaling| journaling.engine.holds_value_file(file))
    }

    /// Returns the most bytes that a round may move. The snapshots that end it also write the values that have no disk copy yet.
    fn space_for_round(&self) -> u64 {
        let reserved = LOG_RESERVE_BYTES + self.snapshot_bytes_estimate() + self.tiering.unstored_bytes();
        self.tiering.disk_free_bytes.saturating_sub(reserved)
    }

    /// Drops the fullest files from the current round while its remainder does not fit. A round that runs out of space frees nothing.
    fn shrink_round(&mut self, files: &BTreeMap<u32, u64>) {
        let mut sources: Vec<_> =
            self.tiering.compaction.sources.iter().map(|file| (self.tiering.live_bytes_of(*file), *file)).collect();
        // A missing file stays, because the round marks its values as damaged.
        sources.retain(|(needed, file)| *needed > 0 && files.contains_key(file));
        sources.sort_unstable();
        let mut remainder: u64 = sources.iter().map(|(needed, _)| needed).sum();
        for (needed, file) in sources.into_iter().skip(1).rev() {
            if remainder <= self.space_for_round() {
                break;
            }
            self.tiering.compaction.sources.remove(&file);
            remainder -= needed;
        }
    }

    /// Selects the emptiest of `files`, which maps numbers to lengths, as far as their live values fit on the disk.
    fn select_sources(&self, files: &BTreeMap<u32, u64>, is_low: bool) -> BTreeSet<u32> {
        let garbage_of = |file: &u32| files[file].saturating_sub(self.tiering.live_bytes_of(*file));
        let mut candidates: Vec<u32> = files.keys().copied().collect();
        candidates.retain(|file| garbage_of(file) > files[file] / GARBAGE_DIVISOR);
        // More garbage means less copying. With the log, these shares keep the journal below 1.5 times its objects.
        let live_bytes: u64 = self.tiering.live_bytes.values().sum();
        let evicted_bytes = live_bytes.saturating_sub(self.allocator.used_bytes());
        let allowed = if is_low { 0 } else { self.tiering.slack_bytes + live_bytes / 8 + evicted_bytes / 6 };
        let mut garbage: u64 = candidates.iter().map(garbage_of).sum();
        let mut sources = BTreeSet::new();
        if garbage <= allowed {
            return sources;
        }
        candidates.sort_by_key(|file| self.tiering.live_bytes_of(*file) * 1024 / files[file]);
        let space = self.space_for_round();
        let mut moved = 0;
        for file in candidates {
            // Only a single file may take all of it, because writes continue meanwhile.
            if moved + self.tiering.live_bytes_of(file) > if sources.is_empty() { space } else { space / 2 } {
                continue;
            }
            moved += self.tiering.live_bytes_of(file);
            sources.insert(file);
            garbage -= garbage_of(&file);
            // Each round costs a snapshot of every star, so it goes well below the limit.
            if garbage <= allowed - allowed / 4 {
                break;
            }
        }
        sources
    }
}
