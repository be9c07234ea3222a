//! Tracks the values whose copy on disk is damaged or inaccessible, and decides which of them keep their keys in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

use compact_str::CompactString;
use star_core::{
    Clock, Key, StarId, Time,
    note::Note,
    storage::{DiskState, DiskStatus},
    store::{REFERENCED_BYTES_MIN, ValueFault},
};
use star_journal::{Stored, VALUE_BYTES_MIN, ValueRead};
use tracing::{info, warn};

use super::scrub::{Reach, Step, Walk};
use crate::{eviction::cold::ColdKeys, layout::Geometry, memory::Memory, notes::Notes, table::SortedKeys};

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
    /// Stars whose snapshots may still reference a damaged value that was repaired, replaced or removed since.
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
        self.outdate_snapshot(star);
    }

    /// Records that a damaged value was repaired, replaced or removed, and that the shard's snapshot may still reference it.
    pub(crate) fn outdate_snapshot(&mut self, star: StarId) {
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

// Counts the cold keys whose values are lost. Marks would keep all those keys in memory, and a count needs one number per star.
//
// One walk visits all keys. Behind it, each such key that enters or leaves memory adjusts the count.

/// The most words of [`CorruptRecords`]. They take about 8 MiB, and cover up to 16 GiB of files.
const WORDS_MAX: usize = 256 << 10;

/// The corrupt records of cold keys, in files that exist. A sparse bitmap has one bit for each place where a record may begin.
#[derive(Debug, Default)]
pub(super) struct CorruptRecords(BTreeMap<(u32, u32), u64>);

impl CorruptRecords {
    fn position(stored: Stored) -> ((u32, u32), u64) {
        let place = ((stored.end(0) - stored.record_bytes(0) as u64) / VALUE_BYTES_MIN as u64) as u32;
        ((stored.spot.file, place / u64::BITS), 1 << (place % u64::BITS))
    }

    /// A record that does not fit is found again by the scrubber.
    pub(super) fn insert(&mut self, stored: Stored) {
        let (word, bit) = Self::position(stored);
        if self.0.len() < WORDS_MAX || self.0.contains_key(&word) {
            *self.0.entry(word).or_default() |= bit;
        }
    }

    pub(super) fn contains(&self, stored: Stored) -> bool {
        let (word, bit) = Self::position(stored);
        self.0.get(&word).is_some_and(|bits| bits & bit != 0)
    }

    pub(super) fn remove(&mut self, stored: Stored) {
        let (word, bit) = Self::position(stored);
        let rest = self.0.remove(&word).unwrap_or_default() & !bit;
        self.0.extend((rest != 0).then_some((word, rest)));
    }
}

#[derive(Debug, Default)]
pub(crate) struct Census {
    /// Whether it counts. If it is set without [`Self::begin`], all keys count as visited, and none as lost.
    pub(super) is_active: bool,
    /// `None` once all keys are visited.
    walk: Option<Walk>,
    /// The cold keys with lost values, among those that are visited.
    counts: BTreeMap<StarId, u64>,
}

impl Census {
    /// Returns a census that has visited no key.
    pub(super) fn begin() -> Self {
        Self { is_active: true, walk: Some(Walk::default()), counts: BTreeMap::new() }
    }

    #[inline]
    pub(crate) fn is_counting(&self) -> bool {
        self.walk.is_some()
    }

    pub(super) fn count(&self) -> u64 {
        self.counts.values().sum()
    }

    /// Returns the next key to visit.
    pub(crate) fn next(&mut self, keys: &SortedKeys, cold: &ColdKeys) -> Step {
        let step = self.walk.as_mut().map_or(Step::End, |walk| walk.next(keys, cold, Reach::Values));
        self.walk.take_if(|_| matches!(step, Step::End));
        step
    }

    /// Changes a star's count, if the walk has visited this key.
    pub(crate) fn adjust(&mut self, star: StarId, key: &Key, change: i64) {
        if self.is_active && self.walk.as_ref().is_none_or(|walk| walk.has_passed(star, key)) {
            let count = self.counts.entry(star).or_default();
            *count = count.saturating_add_signed(change);
        }
    }

    /// Records that a star has no cold keys any more.
    pub(super) fn clear(&mut self, star: StarId) {
        self.counts.remove(&star);
    }
}

// Recovers a damaged value from this server's own files, by searching them for its checksum.
//
// The write-ahead log may still have the value. An object without a location may also be in a value file, if this server has lost the
// snapshot that referenced it. An unused copy of a data disk may have it too. No value file is removed until the search has ended.

/// One search returns about this many bytes of values that are too large for the log.
const LARGE_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Default)]
pub(crate) struct Search {
    queued: BTreeSet<Key>,
    in_flight: BTreeSet<Key>,
}

impl Search {
    /// Queues a key whose value is damaged, unless only another server can have a copy.
    pub(crate) fn add(&mut self, key: &Key, stored: Stored, has_unused_copies: bool) {
        let may_be_logged = (stored.value_bytes as usize) < REFERENCED_BYTES_MIN;
        self.queued.extend((may_be_logged || has_unused_copies || stored.spot.file == 0).then(|| key.clone()));
    }

    pub(crate) fn is_pending(&self) -> bool {
        !self.in_flight.is_empty() || !self.queued.is_empty()
    }

    pub(crate) fn contains(&self, key: &Key) -> bool {
        self.queued.contains(key) || self.in_flight.contains(key)
    }

    pub(crate) fn is_running(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub(crate) fn end(&mut self) {
        self.in_flight.clear();
    }

    /// Returns the values for the next search, and the state once that runs. `request` describes a value that is still damaged.
    pub(crate) fn next(&self, request: impl Fn(&Key) -> Option<ValueRead>) -> (Vec<ValueRead>, Self) {
        let mut wanted = Vec::new();
        let mut queued = BTreeSet::new();
        let mut large_bytes = 0;
        for read in self.queued.iter().filter_map(request) {
            let bytes = read.stored.value_bytes as usize;
            if bytes >= REFERENCED_BYTES_MIN && read.stored.spot.file > 0 {
                if large_bytes >= LARGE_BYTES_MAX {
                    queued.insert(read.key);
                    continue;
                }
                large_bytes += bytes;
            }
            wanted.push(read);
        }
        let in_flight = wanted.iter().map(|read| read.key.clone()).collect();
        (wanted, Self { queued, in_flight })
    }
}

// Keeps the `whole` flag of each star's progress record off while the store file lacks hidden objects.

/// The stars that the server has recorded as complete.
#[derive(Debug, Default)]
pub(crate) struct CompleteStars(BTreeSet<StarId>);

impl CompleteStars {
    /// Writes a star's progress record. While objects are hidden, the file's `whole` flag stays off: a program without journal
    /// support must not treat the file as complete.
    pub(crate) fn write(&mut self, notes: Notes<'_>, star: StarId, note: &Note, has_hidden: bool) {
        if note.whole {
            self.0.insert(star);
        } else {
            self.0.remove(&star);
        }
        notes.write(star, &Note { whole: note.whole && !has_hidden, ..*note });
    }

    /// Returns what the server recorded of a star. The file's own flag is off while values are hidden.
    pub(crate) fn read(&self, notes: Notes<'_>, star: StarId) -> Option<Note> {
        let note = notes.read(star)?;
        Some(Note { whole: note.whole || self.0.contains(&star), ..note })
    }

    /// Sets the flag in the file for all stars that the server recorded as complete, also in an earlier incarnation.
    pub(crate) fn set_flags(&mut self, memory: &Memory, geometry: &Geometry, is_complete: bool) {
        let notes = Notes::new(memory, geometry);
        for star in (0..geometry.stars).map(StarId) {
            if let Some(note) = self.read(notes, star).filter(|note| note.whole) {
                self.0.insert(star);
                notes.write(star, &Note { whole: is_complete, ..note });
            }
        }
    }
}
