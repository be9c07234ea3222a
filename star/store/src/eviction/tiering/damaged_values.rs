//! Tracks the values whose copy on disk is damaged or inaccessible, and decides which of them keep their keys in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

use compact_str::CompactString;
use star_core::{
    Clock, Key, StarId, Time,
    storage::{DiskState, DiskStatus},
    store::ValueFault,
};
use tracing::{info, warn};

use super::{
    census::{Census, CorruptRecords},
    walk::Walk,
};

/// How long reads of a value fail at once after its file could not be opened.
const INACCESSIBLE_FOR: Duration = Duration::from_secs(1);

/// The shortest time between two log lines about one file.
const WARN_EVERY: Duration = Duration::from_mins(1);

/// While more values than this are damaged, their repairs share one round of snapshots in each interval.
const MANY_DAMAGED: u64 = 1024;
const SNAPSHOT_INTERVAL: Duration = Duration::from_mins(5);

/// A damaged value keeps its key in memory. So no cold key is marked while there are this many marks.
const MARKED_KEYS_MAX: usize = 16 << 10;

/// Returns the number of marks from which no cold key is marked. They must leave entries for other keys.
pub(crate) fn marks_max(entries_limit: u64) -> usize {
    MARKED_KEYS_MAX.min(entries_limit.div_ceil(8) as usize)
}

/// The marks of evicted values that cannot be read.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    pub(super) damaged: BTreeSet<CompactString>,
    /// The cause, and when the mark ends.
    inaccessible: BTreeMap<CompactString, (String, Time)>,
    /// Files that were named in a warning, and when the next one may follow.
    warned: BTreeMap<u32, Time>,
    /// Stars whose snapshots may still reference the damaged copy of a repaired value.
    pub(super) outdated_snapshots: BTreeSet<StarId>,
    /// Those whose new snapshot is requested, and may not be durable yet.
    pub(crate) requested_snapshots: BTreeSet<StarId>,
    pub(super) next_snapshots: Time,
    /// The walk that marks the values of lost files.
    marking: Option<Walk>,
    /// Whether a key has lost its mark since that walk began.
    needs_another_walk: bool,
    /// When the marks last stopped the walk, and the number of repairs until then.
    pub(super) paused: Option<(Time, u64)>,
    /// Set while marked keys may leave memory.
    pub(super) is_releasing: bool,
    /// Counts the lost values without marks, until that walk has ended.
    pub(crate) census: Census,
    pub(super) corrupt: CorruptRecords,
    pub(crate) repairs: u64,
    /// Keys that became readable since the server last asked for fetched keys.
    repaired: Vec<Key>,
}

impl Faults {
    pub(crate) fn of(&self, key: &Key) -> Option<ValueFault> {
        if self.is_damaged(key) {
            return Some(ValueFault::Damaged);
        }
        self.inaccessible.get(key.as_str()).map(|(cause, _)| ValueFault::Inaccessible(cause.clone()))
    }

    pub(crate) fn is_damaged(&self, key: &Key) -> bool {
        self.damaged.contains(key.as_str())
    }

    /// Returns the number of damaged values. While they are being counted it is a lower bound, and not 0.
    pub(crate) fn damaged_count(&self) -> u64 {
        (self.damaged.len() as u64 + self.census.count()).max(self.marking.is_some().into())
    }

    /// Logs what a start knows of the values in missing or short files.
    pub(crate) fn log_start(&self) {
        let at_least = self.damaged.len();
        if at_least > 0 {
            warn!(at_least, "values are damaged, because their files are missing or too short. Follow `star status`");
        } else if self.marking.is_some() {
            info!("value files are missing or have become shorter. The server checks whether that affects any object");
        }
    }

    /// Adds to the failed disks whether their values are still being counted.
    pub(crate) fn describe(&self, disks: &mut [DiskStatus]) {
        for disk in disks {
            disk.is_counting = self.census.is_counting() && disk.state == DiskState::Failed;
        }
    }

    /// Returns whether all damage of a star is marked, and a snapshot is requested for all its repairs.
    pub(crate) fn is_current(&self, star: StarId) -> bool {
        self.marking.is_none() && !self.needs_snapshot(star)
    }

    /// Returns whether a star has repairs for which no snapshot is requested yet.
    pub(crate) fn needs_snapshot(&self, star: StarId) -> bool {
        self.outdated_snapshots.contains(&star)
    }

    /// Returns the stars that are to get a snapshot now, because theirs is outdated. Only those that are `is_free` do.
    pub(crate) fn take_outdated_snapshots(&mut self, now: Time, is_free: impl FnMut(&StarId) -> bool) -> Vec<StarId> {
        if self.outdated_snapshots.is_empty() || self.damaged_count() > MANY_DAMAGED && now < self.next_snapshots {
            return Vec::new();
        }
        self.next_snapshots = now + SNAPSHOT_INTERVAL;
        self.outdated_snapshots.extract_if(.., is_free).collect()
    }

    pub(crate) fn damaged_keys(&self, after: Option<&Key>, count: usize) -> Vec<Key> {
        let begin = after.map_or(Bound::Unbounded, |key| Bound::Excluded(key.as_str()));
        self.damaged.range::<str, _>((begin, Bound::Unbounded)).take(count).map(|key| Key::new(key.as_str())).collect()
    }

    pub(crate) fn mark_inaccessible(&mut self, key: &Key, cause: &str) {
        self.inaccessible.insert(key.as_str().into(), (cause.to_owned(), Clock.now() + INACCESSIBLE_FOR));
    }

    pub(crate) fn clear(&mut self, key: &Key) {
        self.damaged.remove(key.as_str());
        self.inaccessible.remove(key.as_str());
    }

    /// Begins to count and to mark the values of lost files.
    pub(super) fn start_marking(&mut self) {
        self.census = Census::begin();
        self.restart_marking();
    }

    pub(crate) fn restart_marking(&mut self) {
        self.marking = Some(Walk::default());
        self.needs_another_walk = false;
        self.census.is_active = true;
    }

    /// Returns whether a key may leave memory. If its mark must make way, it loses that, and a later walk finds it again.
    pub(super) fn release(&mut self, key: &Key, marks_max: usize) -> bool {
        if (self.is_releasing || self.damaged.len() > 2 * marks_max) && self.damaged.remove(key.as_str()) {
            if self.marking.is_some() {
                self.needs_another_walk = true;
            } else {
                self.restart_marking();
            }
        }
        self.of(key).is_none()
    }

    pub(super) fn expire(&mut self, now: Time) {
        self.inaccessible.retain(|_, (_, until)| *until > now);
        self.warned.retain(|_, until| *until > now);
    }

    /// Returns whether to log a fault of this file now. One bad file may have thousands of values.
    pub(crate) fn should_warn(&mut self, file: u32) -> bool {
        let should_warn = !self.warned.contains_key(&file);
        if should_warn {
            self.warned.insert(file, Clock.now() + WARN_EVERY);
        }
        should_warn
    }

    /// Clears the marks of a value that was repaired or could be read, for example because its file is back.
    pub(crate) fn found_intact(&mut self, key: &Key) {
        if self.is_damaged(key) {
            self.repaired.push(key.clone());
        }
        self.clear(key);
    }

    #[inline]
    pub(crate) fn take_repaired(&mut self) -> Vec<Key> {
        std::mem::take(&mut self.repaired)
    }

    /// Counts a repair, which needs a new snapshot of its star.
    pub(crate) fn count_repair(&mut self, star: StarId) {
        self.repairs += 1;
        self.outdated_snapshots.insert(star);
    }

    #[inline]
    pub(crate) fn is_marking(&self) -> bool {
        self.marking.is_some()
    }

    pub(crate) fn is_full(&self, marks_max: usize) -> bool {
        self.damaged.len() >= marks_max
    }

    /// Takes the walk that marks values, for one turn. Another one may begin meanwhile, and then replaces it.
    pub(crate) fn take_marking(&mut self) -> Option<Walk> {
        self.marking.take()
    }

    pub(crate) fn resume_marking(&mut self, walk: Walk) {
        self.marking.get_or_insert(walk);
    }

    /// Records that the walk has visited all keys.
    pub(crate) fn end_marking(&mut self) {
        if self.needs_another_walk {
            self.restart_marking();
        } else if self.marking.is_none() {
            self.census = Census::default();
            self.corrupt = CorruptRecords::default();
        }
    }

    pub(crate) fn end_release(&mut self) {
        self.is_releasing = false;
    }
}
