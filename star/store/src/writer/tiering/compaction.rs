//! Compaction of the value log: live values move out of the emptiest files and those of draining disks, which are then removed.
//!
//! A round selects files and walks over all keys. It reads each evicted value of those files, which verifies its digest, and only then
//! gives the value a new location. So an unreadable value keeps its location, and its file stays. An emptied file is removed once new
//! snapshots have replaced the snapshots and log records that reference it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use star_core::Time;

use super::{Disk, Purpose, Reach, Step, Walk, append::LOG_RESERVE_BYTES};
use crate::{
    journal::{Job, JournalOptions, pause::Point},
    writer::MappedStore,
};

/// The most files that one round empties, and the most unused files that one review tries to remove.
const SOURCES_MAX: usize = 4096;
const REMOVALS_MAX: usize = 1024;

/// A round drains this fraction of all values, or this many bytes. Each costs a walk and snapshots, and only then frees the disk.
const DRAIN_ROUNDS: u64 = 32;
const DRAINED_BYTES_MIN: u64 = 256 << 20;

/// A round frees space only at its end, and takes more until then. So it moves about this fraction of the live values at most.
const COMPACTION_ROUNDS: u64 = 8;

/// A round may always move one byte for this many of the snapshots and indexes.
const KEY_BYTES_PER_MOVED: u64 = 4;

/// The pause between two selections, for each candidate. A selection may visit them all.
const SELECTION_PAUSE: Duration = Duration::from_micros(100);

/// The most keys that the walk visits in one turn.
const KEYS_PER_TURN: usize = 512;

/// How long a file that a round could not empty is left alone.
const RETRY_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Compaction {
    /// The garbage that the value log may hold, beside a share of its live values.
    slack_bytes: u64,
    pub(super) idle_after: Duration,
    /// When a value file or its live records last changed.
    changed_at: Time,
    /// Whether the lowest limit of garbage applies, until it is reached.
    pub(super) is_thorough: bool,
    next_selection: Time,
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
    pub(super) fn configure(&mut self, options: &JournalOptions) {
        self.slack_bytes = options.slack_bytes;
        self.idle_after = options.idle_after;
    }

    /// Returns whether the current round moves values out of this file.
    pub(super) fn empties(&self, file: u32) -> bool {
        self.sources.contains(&file)
    }

    /// Adds files to the current round, whose walk starts again.
    pub(super) fn add_sources(&mut self, files: &BTreeSet<u32>) {
        self.sources.extend(files);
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
        if !self.tiering.compaction.sources.iter().any(|file| self.tiering.live_bytes_of(*file) > 0) {
            return;
        }
        let is_paused = self.tiering.pause_points.is_paused(Point::ValueCompaction);
        let mut visited = 0;
        while !is_paused && self.tiering.accepts_background_reads() && !self.tiering.is_behind() && !self.awaits_flush()
        {
            if visited == KEYS_PER_TURN {
                self.request_turn();
                break;
            }
            visited += 1;
            let key = match walk.next(self, Reach::Values) {
                Step::Resident(key) => key,
                Step::Cold(key, record) => {
                    let is_moved = record.stored().is_some_and(|stored| {
                        self.tiering.compaction.empties(stored.spot.file) && self.has_record(&key, stored)
                    });
                    if !is_moved || !self.load_key(&key, &record) {
                        continue;
                    }
                    key
                }
                Step::Pending => break,
                Step::End => return,
            };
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
        for (file, length) in io_pool.files().take_changed() {
            self.tiering.file_table.set_length(file, length);
        }
        if self.tiering.file_table.update() {
            self.tiering.compaction.changed_at = now;
        }
        self.remove_unused_files();

        self.shrink_round();
        let current: Vec<u32> = self.tiering.stripes.files().collect();
        let is_moving = self.tiering.is_reading_from(&self.tiering.compaction.sources);
        let files = &self.tiering.file_table;
        let Compaction { sources, walk, emptied, postponed, .. } = &mut self.tiering.compaction;
        emptied.retain(|file| !current.contains(file) && files.length_of(*file).is_some());
        if walk.is_some() || is_moving {
            return;
        }
        for file in std::mem::take(sources) {
            if files.live_bytes_of(file) > 0 {
                postponed.insert(file, now + RETRY_AFTER);
            } else {
                emptied.insert(file);
            }
        }
        postponed.retain(|_, until| *until > now);

        let is_low = self.is_disk_low();
        for file in current.iter().copied().filter(|_| is_low || self.tiering.compaction.is_thorough) {
            let bytes = files.length_of(file).unwrap_or_default();
            if bytes.saturating_sub(files.live_bytes_of(file)) > bytes / 2 {
                // A later round can then select this file.
                self.tiering.stripes.skip_past(file);
            }
        }
        // On a low disk, the last round's space comes back first.
        let awaits_space = is_low && self.emptied_files().iter().any(|file| !self.holds_value_file(*file));
        if awaits_space || now < self.tiering.compaction.next_selection {
            return;
        }
        let mut sources = self.select_sources(&current, if is_low { 0 } else { self.allowed_garbage(now) });
        let is_done =
            sources.is_empty() && !self.holds_value_file(0) && self.tiering.stripes.files().eq(current.iter().copied());
        self.add_draining_files(&mut sources, &current);
        let compaction = &mut self.tiering.compaction;
        compaction.is_thorough &= !is_done;
        compaction.next_selection = now + SELECTION_PAUSE * self.tiering.file_table.candidates().len() as u32;
        compaction.walk = (!sources.is_empty()).then(Walk::default);
        compaction.sources = sources;
    }

    /// Removes some of the files that have no live records, if no snapshot or log record references them.
    fn remove_unused_files(&mut self) {
        let unused = self.tiering.file_table.next_unused(REMOVALS_MAX).into_iter();
        for file in self.unreferenced_value_files(unused.filter(|file| !self.is_appended_to(*file))) {
            self.tiering.submit(Job::Remove(file));
            self.tiering.file_table.set_length(file, None);
        }
        self.tiering.file_table.update();
    }

    fn is_appended_to(&self, file: u32) -> bool {
        self.tiering.stripes.files().any(|current| current == file)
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

    /// Returns how many moved bytes make a round long enough. Many keys make it longer, because each round visits them all.
    fn bytes_per_round(&self) -> u64 {
        let key_bytes = self.journaling.as_ref().map_or(0, |journaling| journaling.engine.usage().snapshot_bytes);
        let bytes_min = self.tiering.compaction.slack_bytes.max(key_bytes / KEY_BYTES_PER_MOVED);
        bytes_min.max(self.tiering.live_total_bytes() / COMPACTION_ROUNDS)
    }

    /// Drops the fullest files from the current round while its remainder does not fit. A round that runs out of space frees nothing.
    fn shrink_round(&mut self) {
        let mut sources: Vec<_> =
            self.tiering.compaction.sources.iter().map(|file| (self.tiering.live_bytes_of(*file), *file)).collect();
        // A missing file stays, because the round marks its values as damaged.
        let exists = |file: u32| !self.is_appended_to(file) && self.tiering.file_table.length_of(file).is_some();
        sources.retain(|(needed, file)| *needed > 0 && exists(*file));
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

    /// Returns the garbage above which a round begins, unless the disk is low.
    fn allowed_garbage(&self, now: Time) -> u64 {
        let Compaction { slack_bytes, idle_after, changed_at, is_thorough, .. } = self.tiering.compaction;
        let live_bytes = self.tiering.live_total_bytes();
        if is_thorough {
            return live_bytes / 50;
        }
        if now.since(changed_at) >= idle_after {
            return slack_bytes / 4 + live_bytes / 20;
        }
        // More garbage means less copying. With the log, these shares keep the journal below 1.5 times its objects.
        let evicted_bytes = live_bytes.saturating_sub(self.allocator.used_bytes());
        slack_bytes + live_bytes / 8 + evicted_bytes / 6
    }

    /// Adds files of draining disks to a round, as far as their live values fit on the other disks.
    fn add_draining_files(&self, sources: &mut BTreeSet<u32>, current: &[u32]) {
        let Some(files) = self.tiering.files().filter(|files| files.has_data_disks()) else { return };
        let Compaction { emptied, postponed, .. } = &self.tiering.compaction;
        let is_wanted =
            |file: u32| !(emptied.contains(&file) || postponed.contains_key(&file) || current.contains(&file));
        let space = self.space_for_round();
        let mut moved: u64 = sources.iter().map(|file| self.tiering.live_bytes_of(*file)).sum();
        for file in files.draining_files(SOURCES_MAX - sources.len(), is_wanted) {
            let bytes = self.tiering.live_bytes_of(file);
            if moved + bytes <= space / 2
                && moved < DRAINED_BYTES_MIN.max(self.tiering.live_total_bytes() / DRAIN_ROUNDS)
                && sources.insert(file)
            {
                moved += bytes;
            }
        }
    }

    /// Selects the emptiest files but `current`, as far as their live values fit on the disk, if there is more garbage than `allowed`.
    fn select_sources(&self, current: &[u32], allowed: u64) -> BTreeSet<u32> {
        let files = &self.tiering.file_table;
        let Compaction { emptied, postponed, .. } = &self.tiering.compaction;
        let excluded: BTreeSet<u32> = emptied.iter().chain(postponed.keys()).chain(current).copied().collect();
        // If any file is held, then all older ones are.
        let holds_any = self.holds_value_file(0);
        let is_free = |file: &u32| !(excluded.contains(file) || holds_any && self.holds_value_file(*file));
        let mut garbage = if holds_any {
            files.candidates().filter(is_free).map(|file| files.garbage_of(file)).sum()
        } else {
            files.garbage_bytes() - excluded.iter().map(|file| files.garbage_of(*file)).sum::<u64>()
        };
        let mut sources = BTreeSet::new();
        if garbage <= allowed {
            return sources;
        }
        let space = self.space_for_round();
        let enough = self.bytes_per_round();
        let mut moved = 0;
        for file in files.candidates().filter(is_free) {
            // Only a single file may take all of it, because writes continue meanwhile.
            if moved + files.live_bytes_of(file) > if sources.is_empty() { space } else { space / 2 } {
                continue;
            }
            moved += files.live_bytes_of(file);
            sources.insert(file);
            garbage -= files.garbage_of(file);
            // Each round costs a snapshot of every star, so it goes well below the limit.
            if garbage <= allowed - allowed / 4 || moved > enough || sources.len() == SOURCES_MAX {
                break;
            }
        }
        sources
    }
}
