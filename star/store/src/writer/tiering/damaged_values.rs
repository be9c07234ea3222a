//! Tracks the values whose copy on disk is damaged or inaccessible, and repairs them from memory or with another server's copy.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

use compact_str::CompactString;
use star_core::{
    Clock, Key, StarId, Time, Version,
    storage::{DiskState, DiskStatus},
    store::{Modified, NoSpace, Object, StoredEncoding, Summary, ValueFault},
};
use tracing::{info, warn};

use super::{
    Reach, Step, Walk,
    census::{Census, CorruptRecords},
};
use crate::{
    block::Block,
    journal::{Stored, VALUE_BYTES_MIN, ValueLog},
    writer::{MappedStore, is_dirty},
};

/// How long reads of a value fail at once after its file could not be opened.
const INACCESSIBLE_FOR: Duration = Duration::from_secs(1);

/// The shortest time between two log lines about one file.
const WARN_EVERY: Duration = Duration::from_mins(1);

/// The most keys that one turn visits to find the values of lost files.
const KEYS_PER_TURN: usize = 2048;

/// While more values than this are damaged, their repairs share one round of snapshots in each interval.
const MANY_DAMAGED: u64 = 1024;
const SNAPSHOT_INTERVAL: Duration = Duration::from_mins(5);

/// A damaged value keeps its key in memory. So no cold key is marked while there are this many marks.
const MARKED_KEYS_MAX: usize = 16 << 10;

/// The marks make way for others if less than this fraction of them is repaired in a period.
const STALLED_DIVISOR: usize = 16;

/// The marks of evicted values that cannot be read.
#[derive(Debug, Default)]
pub(in crate::writer) struct Faults {
    damaged: BTreeSet<CompactString>,
    /// The cause, and when the mark ends.
    inaccessible: BTreeMap<CompactString, (String, Time)>,
    /// Files that were named in a warning, and when the next one may follow.
    warned: BTreeMap<u32, Time>,
    /// Stars whose snapshots may still reference the damaged copy of a repaired value.
    pub(in crate::writer) outdated_snapshots: BTreeSet<StarId>,
    next_snapshots: Time,
    /// The walk that marks the values of lost files.
    marking: Option<Walk>,
    /// Whether a key has lost its mark since that walk began.
    needs_another_walk: bool,
    /// When the marks last stopped the walk, and the number of repairs until then.
    paused: Option<(Time, u64)>,
    /// Set while marked keys may leave memory.
    is_releasing: bool,
    /// Counts the lost values without marks, until that walk has ended.
    pub(super) census: Option<Census>,
    pub(super) corrupt: CorruptRecords,
    pub(in crate::writer) repairs: u64,
}

impl Faults {
    pub(in crate::writer) fn of(&self, key: &Key) -> Option<ValueFault> {
        if self.is_damaged(key) {
            return Some(ValueFault::Damaged);
        }
        self.inaccessible.get(key.as_str()).map(|(cause, _)| ValueFault::Inaccessible(cause.clone()))
    }

    pub(in crate::writer) fn is_damaged(&self, key: &Key) -> bool {
        self.damaged.contains(key.as_str())
    }

    /// Returns the number of damaged values. While they are being counted it is a lower bound, and not 0.
    pub(in crate::writer) fn damaged_count(&self) -> u64 {
        let unmarked = self.census.as_ref().map_or(0, Census::count);
        (self.damaged.len() as u64 + unmarked).max(self.marking.is_some().into())
    }

    /// Logs what a start knows of the values in missing or short files.
    pub(in crate::writer) fn log_start(&self) {
        let at_least = self.damaged.len();
        if at_least > 0 {
            warn!(at_least, "values are damaged, because their files are missing or too short. Follow `star status`");
        } else if self.marking.is_some() {
            info!("value files are missing or have become shorter. The server checks whether that affects any object");
        }
    }

    /// Adds to the failed disks whether their values are still being counted.
    pub(in crate::writer) fn describe(&self, disks: &mut [DiskStatus]) {
        let is_counting = self.census.as_ref().is_some_and(|census| !census.is_complete());
        disks.iter_mut().for_each(|disk| disk.is_counting = is_counting && disk.state == DiskState::Failed);
    }

    /// Returns whether all damage of a star is marked, and a snapshot is requested for all its repairs.
    pub(super) fn is_current(&self, star: StarId) -> bool {
        self.marking.is_none() && !self.outdated_snapshots.contains(&star)
    }

    /// Returns whether to request the outdated snapshots now.
    pub(in crate::writer) fn are_snapshots_due(&mut self, now: Time) -> bool {
        let is_due = self.damaged_count() <= MANY_DAMAGED || now >= self.next_snapshots;
        if is_due && !self.outdated_snapshots.is_empty() {
            self.next_snapshots = now + SNAPSHOT_INTERVAL;
        }
        is_due
    }

    pub(in crate::writer) fn damaged_keys(&self, after: Option<&Key>, count: usize) -> Vec<Key> {
        let begin = after.map_or(Bound::Unbounded, |key| Bound::Excluded(key.as_str()));
        self.damaged.range::<str, _>((begin, Bound::Unbounded)).take(count).map(|key| Key::new(key.as_str())).collect()
    }

    pub(in crate::writer) fn mark_inaccessible(&mut self, key: &Key, cause: &str) {
        self.inaccessible.insert(key.as_str().into(), (cause.to_owned(), Clock.now() + INACCESSIBLE_FOR));
    }

    pub(super) fn clear(&mut self, key: &Key) {
        self.damaged.remove(key.as_str());
        self.inaccessible.remove(key.as_str());
    }

    /// Begins to count and to mark the values of lost files.
    pub(super) fn start_marking(&mut self) {
        self.census = Some(Census::begin());
        self.restart_marking();
    }

    fn restart_marking(&mut self) {
        self.marking = Some(Walk::default());
        self.needs_another_walk = false;
        self.census.get_or_insert_default();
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
    pub(super) fn should_warn(&mut self, file: u32) -> bool {
        let should_warn = !self.warned.contains_key(&file);
        if should_warn {
            self.warned.insert(file, Clock.now() + WARN_EVERY);
        }
        should_warn
    }
}

impl MappedStore {
    /// Returns the number of marks from which no cold key is marked. They must leave entries for other keys.
    pub(super) fn marks_max(&self) -> usize {
        MARKED_KEYS_MAX.min(self.index.entries_limit().div_ceil(8) as usize)
    }

    /// Marks an evicted value as damaged, and searches this server's files for another copy.
    pub(super) fn mark_damaged(&mut self, key: &Key, stored: Stored) {
        self.tiering.faults.damaged.insert(key.as_str().into());
        let has_unused_copies = self.tiering.files().is_some_and(ValueLog::has_unused_copies);
        self.tiering.search.add(key, stored, has_unused_copies);
    }

    /// Handles a damaged disk copy: it is rewritten if the value is in memory, and marked otherwise.
    pub(super) fn found_damaged(&mut self, key: &Key, block: Block) {
        if self.tiering.faults.is_damaged(key) {
            return;
        }
        if !block.is_evicted() {
            // Without a disk copy the value is not evicted, so nothing is lost if the new one cannot be written yet.
            self.forget_copy(block);
            self.store_value(block);
            return self.count_repair(key);
        }
        self.mark_damaged(key, self.location_of(block));
        let version = block.version(&self.memory);
        if let Some(value) = self.tiering.fetch_cache.get(key, version).map(<[u8]>::to_vec) {
            self.repair(key, version, &value);
        }
    }

    /// Clears the marks of a value that could be read, for example because its file is back.
    pub(super) fn found_intact(&mut self, key: &Key) {
        if self.tiering.faults.is_damaged(key) {
            self.tiering.repaired.push(key.clone());
        }
        self.tiering.faults.clear(key);
    }

    /// Handles the value files that another program has removed, replaced or truncated, and those of a failed disk.
    #[inline]
    pub(super) fn handle_lost_files(&mut self) {
        if let Some(files) = self.tiering.files().filter(|files| files.has_lost()) {
            self.found_lost(&files.take_lost().into_iter().collect());
        }
    }

    /// Marks some more evicted values whose files are gone. It reads nothing, so no other work delays it.
    #[inline]
    pub(super) fn continue_marking(&mut self) {
        let is_paused = |store: &Self| {
            let is_full = store.tiering.faults.damaged.len() >= store.marks_max() || store.awaits_flush();
            is_full && !store.cold.is_unused()
        };
        if self.tiering.faults.marking.is_none() {
            return;
        }
        if is_paused(self) {
            return self.release_stalled_marks();
        }
        let Some(mut walk) = self.tiering.faults.marking.take() else { return };
        let mut has_missed = false;
        for _ in 0..KEYS_PER_TURN {
            let key = match walk.next(self, Reach::Values) {
                Step::Resident(key) => key,
                Step::Cold(key, record) => {
                    // Loading marks it.
                    has_missed = record.stored().is_some_and(|stored| self.is_lost(&key, stored))
                        && !self.load_key(&key, &record);
                    if has_missed || is_paused(self) {
                        break;
                    }
                    continue;
                }
                Step::Pending => {
                    self.tiering.faults.marking.get_or_insert(walk);
                    return;
                }
                Step::End => {
                    let faults = &mut self.tiering.faults;
                    if faults.needs_another_walk {
                        faults.restart_marking();
                    } else if faults.marking.is_none() {
                        faults.census = None;
                        faults.corrupt = CorruptRecords::default();
                    }
                    return;
                }
            };
            self.mark_if_lost(&key);
        }
        if has_missed {
            return self.tiering.faults.restart_marking();
        }
        self.tiering.faults.marking.get_or_insert(walk);
        self.request_turn();
    }

    /// Evicts the marked keys if hardly any is being repaired. Otherwise values without a copy would keep all later ones from their repair.
    #[cold]
    fn release_stalled_marks(&mut self) {
        let now = Clock.now();
        let marks_max = self.marks_max();
        let faults = &mut self.tiering.faults;
        if faults.damaged.len() < marks_max {
            return;
        }
        let (since, repairs) = *faults.paused.get_or_insert((now, faults.repairs));
        if now.since(since) < self.tiering.compaction.idle_after || self.tiering.search.is_pending() {
            return;
        }
        faults.paused = None;
        if faults.repairs - repairs > (marks_max / STALLED_DIVISOR) as u64 {
            return;
        }
        faults.is_releasing = true;
        for key in faults.damaged_keys(None, marks_max) {
            self.evict_stub(&key);
        }
        self.tiering.faults.is_releasing = false;
    }

    /// Marks a resident key if its value is evicted, and its file is gone or too short.
    pub(super) fn mark_if_lost(&mut self, key: &Key) {
        let Some((block, stored)) = self.disk_copy(key).filter(|(block, _)| block.is_evicted()) else { return };
        if self.tiering.files().is_some_and(|files| files.is_written(stored.spot) && !files.contains(stored, key.len()))
        {
            self.found_damaged(key, block);
        }
    }

    #[cold]
    fn found_lost(&mut self, files: &BTreeSet<u32>) {
        files.iter().for_each(|file| self.tiering.stripes.skip_past(*file));
        let resident = self.tiering.stored.iter().filter(|(_, stored)| files.contains(&stored.spot.file));
        let blocks: Vec<Block> =
            resident.filter_map(|(at, _)| Block::read(&self.memory, &self.geometry, *at)).collect();
        // The next snapshots write these values again.
        self.tiering.faults.repairs += blocks.len() as u64;
        blocks.into_iter().for_each(|block| self.forget_copy(block));
        self.tiering.faults.outdated_snapshots.extend((0..self.geometry.stars).map(StarId));
        self.tiering.faults.next_snapshots = Time::ZERO;
        self.tiering.faults.start_marking();
        self.tiering.verification.forget_all();
        // Compaction saves the evicted ones that are still readable.
        self.tiering.compaction.add_sources(files);
    }

    /// Replaces a damaged value, if version, length and digest match. This implements [`star_core::store::Store::repair_value`].
    pub(in crate::writer) fn repair(&mut self, key: &Key, version: Version, value: &[u8]) -> bool {
        let Some((block, stored)) = self.disk_copy(key).filter(|_| self.tiering.faults.is_damaged(key)) else {
            return false;
        };
        let digest = Object { value, encoding: block.told_encoding(), version }.digest();
        if (block.version(&self.memory), stored.value_bytes as usize, stored.digest) != (version, value.len(), digest) {
            return false;
        }
        if value.len() >= VALUE_BYTES_MIN && self.can_evict() && self.rewrite_evicted(key, block, value) {
            self.tiering.fetch_cache.put(key, version, value.to_vec());
        } else {
            let Some(loaded) = self.load(key, value) else { return false };
            self.forget_copy(loaded);
        }
        self.tiering.faults.clear(key);
        self.tiering.repaired.push(key.clone());
        self.count_repair(key);
        self.request_turn();
        if self.tiering.faults.damaged_count() == 0 {
            info!(repairs = self.tiering.faults.repairs, "all damaged values are repaired");
        }
        true
    }

    pub(super) fn count_repair(&mut self, key: &Key) {
        self.tiering.faults.repairs += 1;
        self.tiering.faults.outdated_snapshots.insert(key.star(self.geometry.stars));
    }

    /// Publishes an object without its value, marked as damaged. This implements [`star_core::store::Store::publish_damaged`].
    pub(in crate::writer) fn insert_damaged(
        &mut self,
        key: &Key,
        encoding: StoredEncoding,
        summary: Summary,
        trailer: &[u8],
    ) -> Result<(), NoSpace> {
        self.load_now(key);
        if self.find(key).is_some_and(|(_, slot, block)| self.summary_of(key, slot, block) == Some(summary)) {
            // This store has the same object, and its copy may be the last intact one.
            return Ok(());
        }
        let value_bytes = u32::try_from(summary.value_bytes).map_err(|_| self.no_space(summary.value_bytes))?;
        let stored = Stored::without_bytes(value_bytes, summary.digest);
        let (modified, trailer) = Modified::split_trailer(encoding, trailer);
        let block = self.new_stub(key, encoding, trailer.len())?;
        self.before_change(key);
        let is_changing = self.find(key).is_some_and(|(_, slot, block)| is_dirty(slot, block));
        self.publish_stub(key, block, (summary.version, modified), (stored, trailer), is_changing);
        self.mark_damaged(key, stored);
        Ok(())
    }
}
