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
use star_journal::{JournalOptions, ValueLog};

use super::{copies::Copies, file_table::FileTable, in_flight::InFlight, walk::Walk};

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

/// How long a file that a round could not empty is left alone.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// What a review needs to know of the store and its journal.
pub(crate) struct Conditions<'a> {
    /// Whether the disk is nearly full, or close to that.
    pub(crate) is_disk_low: bool,
    /// The most bytes that a round may move.
    pub(crate) space_bytes: u64,
    /// The store's memory in use.
    pub(crate) used_bytes: u64,
    /// Returns the bytes of all snapshots and indexes.
    pub(crate) key_bytes: &'a dyn Fn() -> u64,
    /// Returns whether a file must stay, so that compacting it would free nothing.
    pub(crate) is_held: &'a dyn Fn(u32) -> bool,
}

#[derive(Debug, Default)]
pub(crate) struct Compaction {
    /// The garbage that the value log may hold, beside a share of its live values.
    slack_bytes: u64,
    pub(super) idle_after: Duration,
    /// When a value file or its live records last changed.
    changed_at: Time,
    /// Whether the lowest limit of garbage applies, until it is reached.
    pub(crate) is_thorough: bool,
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
    pub(crate) fn empties(&self, file: u32) -> bool {
        self.sources.contains(&file)
    }

    /// Adds files to the current round, whose walk starts again.
    pub(super) fn add_sources(&mut self, files: &BTreeSet<u32>) {
        self.sources.extend(files);
        self.walk = Some(Walk::default());
    }

    /// Returns the files that only snapshots keep from being removed.
    pub(crate) fn emptied_files(&self) -> &BTreeSet<u32> {
        &self.emptied
    }

    /// Takes the round's walk for one turn. The walk ends unless it is [resumed](Self::resume), or once no value is left to move.
    #[inline]
    pub(crate) fn take_walk(&mut self, copies: &Copies) -> Option<Walk> {
        self.walk.take().filter(|_| self.sources.iter().any(|file| copies.file_table.live_bytes_of(*file) > 0))
    }

    pub(crate) fn resume(&mut self, walk: Walk) {
        self.walk = Some(walk);
    }

    /// Updates the table of files. Returns some that have no live records, and can be removed unless the journal references them.
    pub(crate) fn unused_files(&mut self, now: Time, copies: &mut Copies) -> Vec<u32> {
        for (file, length) in copies.files().map_or_default(ValueLog::take_changed) {
            copies.file_table.set_length(file, length);
        }
        if copies.file_table.update() {
            self.changed_at = now;
        }
        let mut unused = copies.file_table.next_unused(REMOVALS_MAX);
        unused.retain(|file| copies.stripes.files().all(|current| current != *file));
        unused
    }

    /// Ends a round that is complete, and begins the next one if there is too much garbage.
    pub(crate) fn review(&mut self, now: Time, copies: &mut Copies, reads: &InFlight, conditions: &Conditions<'_>) {
        let current: Vec<u32> = copies.stripes.files().collect();
        self.shrink_round(&current, &copies.file_table, conditions.space_bytes);
        self.emptied.retain(|file| !current.contains(file) && copies.file_table.length_of(*file).is_some());
        if self.walk.is_some() || reads.is_reading_from(&self.sources) {
            return;
        }
        for file in std::mem::take(&mut self.sources) {
            if copies.file_table.live_bytes_of(file) > 0 {
                self.postponed.insert(file, now + RETRY_AFTER);
            } else {
                self.emptied.insert(file);
            }
        }
        self.postponed.retain(|_, until| *until > now);

        let is_low = conditions.is_disk_low;
        for file in current.iter().copied().filter(|_| is_low || self.is_thorough) {
            let bytes = copies.file_table.length_of(file).unwrap_or_default();
            if bytes.saturating_sub(copies.file_table.live_bytes_of(file)) > bytes / 2 {
                // A later round can then select this file.
                copies.stripes.skip_past(file);
            }
        }
        // On a low disk, the last round's space comes back first.
        let awaits_space = is_low && self.emptied.iter().any(|file| !(conditions.is_held)(*file));
        if awaits_space || now < self.next_selection {
            return;
        }
        let allowed = if is_low { 0 } else { self.allowed_garbage(now, copies, conditions) };
        let mut sources = self.select_sources(&current, allowed, copies, conditions);
        let is_done =
            sources.is_empty() && !(conditions.is_held)(0) && copies.stripes.files().eq(current.iter().copied());
        self.add_draining_files(&mut sources, &current, copies, conditions.space_bytes);
        self.is_thorough &= !is_done;
        self.next_selection = now + SELECTION_PAUSE * copies.file_table.candidates().len() as u32;
        self.walk = (!sources.is_empty()).then(Walk::default);
        self.sources = sources;
    }

    /// Drops the fullest files from the current round while its remainder does not fit. A round that runs out of space frees nothing.
    fn shrink_round(&mut self, current: &[u32], files: &FileTable, space: u64) {
        let mut sources: Vec<_> = self.sources.iter().map(|file| (files.live_bytes_of(*file), *file)).collect();
        // A missing file stays, because the round marks its values as damaged.
        let exists = |file: u32| !current.contains(&file) && files.length_of(file).is_some();
        sources.retain(|(needed, file)| *needed > 0 && exists(*file));
        sources.sort_unstable();
        let mut remainder: u64 = sources.iter().map(|(needed, _)| needed).sum();
        for (needed, file) in sources.into_iter().skip(1).rev() {
            if remainder <= space {
                break;
            }
            self.sources.remove(&file);
            remainder -= needed;
        }
    }

    /// Returns the garbage above which a round begins, unless the disk is low.
    fn allowed_garbage(&self, now: Time, copies: &Copies, conditions: &Conditions<'_>) -> u64 {
        let Self { slack_bytes, idle_after, changed_at, is_thorough, .. } = *self;
        let live_bytes = copies.live_total_bytes();
        if is_thorough {
            return live_bytes / 50;
        }
        if now.since(changed_at) >= idle_after {
            return slack_bytes / 4 + live_bytes / 20;
        }
        // More garbage means less copying. With the log, these shares keep the journal below 1.5 times its objects.
        let evicted_bytes = live_bytes.saturating_sub(conditions.used_bytes);
        slack_bytes + live_bytes / 8 + evicted_bytes / 6
    }

    /// Adds files of draining disks to a round, as far as their live values fit on the other disks.
    fn add_draining_files(&self, sources: &mut BTreeSet<u32>, current: &[u32], copies: &Copies, space: u64) {
        let Some(files) = copies.files().filter(|files| files.has_data_disks()) else { return };
        let Self { emptied, postponed, .. } = self;
        let is_wanted =
            |file: u32| !(emptied.contains(&file) || postponed.contains_key(&file) || current.contains(&file));
        let mut moved: u64 = sources.iter().map(|file| copies.file_table.live_bytes_of(*file)).sum();
        for file in files.draining_files(SOURCES_MAX - sources.len(), is_wanted) {
            let bytes = copies.file_table.live_bytes_of(file);
            if moved + bytes <= space / 2
                && moved < DRAINED_BYTES_MIN.max(copies.live_total_bytes() / DRAIN_ROUNDS)
                && sources.insert(file)
            {
                moved += bytes;
            }
        }
    }

    /// Selects the emptiest files but `current`, as far as their live values fit on the disk, if there is more garbage than `allowed`.
    fn select_sources(
        &self,
        current: &[u32],
        allowed: u64,
        copies: &Copies,
        conditions: &Conditions<'_>,
    ) -> BTreeSet<u32> {
        let files = &copies.file_table;
        let Self { emptied, postponed, .. } = self;
        let excluded: BTreeSet<u32> = emptied.iter().chain(postponed.keys()).chain(current).copied().collect();
        // If any file is held, then all older ones are.
        let holds_any = (conditions.is_held)(0);
        let is_free = |file: &u32| !(excluded.contains(file) || holds_any && (conditions.is_held)(*file));
        let mut garbage = if holds_any {
            files.candidates().filter(is_free).map(|file| files.garbage_of(file)).sum()
        } else {
            files.garbage_bytes() - excluded.iter().map(|file| files.garbage_of(*file)).sum::<u64>()
        };
        let mut sources = BTreeSet::new();
        if garbage <= allowed {
            return sources;
        }
        let space = conditions.space_bytes;
        // Many keys make a round longer, because each round visits them all.
        let bytes_min = self.slack_bytes.max((conditions.key_bytes)() / KEY_BYTES_PER_MOVED);
        let enough = bytes_min.max(files.live_bytes() / COMPACTION_ROUNDS);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_takes_the_files_with_garbage_that_are_not_held_and_ends_with_its_walk() {
        for (held_up_to, selected) in [(0, 1), (1, 2)] {
            let mut copies = Copies::default();
            for file in [1, 2] {
                copies.file_table.set_length(file, Some(1000));
            }
            copies.file_table.set_length(3, Some(100));
            copies.file_table.add_live(3, 100);
            let mut compaction = Compaction::default();
            assert_eq!(compaction.unused_files(Time::ZERO, &mut copies), [1, 2]);
            let is_held = |file| file <= held_up_to;
            let conditions =
                Conditions { is_disk_low: false, space_bytes: 0, used_bytes: 0, key_bytes: &|| 0, is_held: &is_held };
            compaction.review(Time::ZERO, &mut copies, &InFlight::default(), &conditions);
            assert_eq!(compaction.sources, (selected..=2).collect());
            assert!(compaction.take_walk(&copies).is_none(), "no live value is left");
            compaction.review(Time::ZERO, &mut copies, &InFlight::default(), &conditions);
            assert_eq!(*compaction.emptied_files(), (selected..=2).collect());
        }
    }
}
