//! Copies the objects of a star (shard) into a snapshot on disk while writes continue, and decides when to take snapshots and how fast.
//!
//! A snapshot has each object as it was at the end of one turn, but is copied in small steps. An object that changes meanwhile is copied
//! right before the change.

use std::{collections::BTreeSet, ops::Bound, time::Duration};

use compact_str::CompactString;
use star_core::{Clock, Key, StarId, Time, collections::Set, store::Modified};

use super::{MappedStore, tiering::LOG_RESERVE_BYTES};
use crate::journal::{Body, Entry, Piece, Spot};

/// The snapshot bytes to copy for each byte written to the log, so that the log does not outgrow the snapshots.
pub(super) const COPIED_PER_WRITTEN: u64 = 4;

/// The largest copy budget of one turn.
const COPY_BYTES_MAX: u64 = 512 << 10;

/// The number of keys that one range scan returns.
const KEYS_PER_SCAN: usize = 128;

/// The smallest copy budget of one turn while emptied value files wait for snapshots.
const COPY_BYTES_MIN: u64 = 32 << 10;

/// After this long without a write, a snapshot proceeds at full speed.
const IDLE_AFTER: Duration = Duration::from_millis(50);

/// A snapshot is abandoned when less than its own size is free on the disk, within these bounds.
const FREE_BYTES_MIN: u64 = 64 << 10;
const FREE_BYTES_MAX: u64 = LOG_RESERVE_BYTES / 4;

/// Copied objects are sent to the snapshot writer once they reach this size.
const PIECE_BYTES: usize = 256 << 10;

/// About how much longer an object's entry is than its block, because of the trailer with its time.
const ENTRY_EXTRA_BYTES: u64 = 16;

/// A snapshot that is being taken.
#[derive(Debug)]
pub(super) struct ActiveSnapshot {
    star: StarId,
    /// Every key up to this one is copied.
    after: Option<CompactString>,
    /// Later keys that were copied before a change, or that did not exist when the snapshot began.
    done: Set<CompactString>,
    objects: Vec<u8>,
    /// The value files that it references, and the last location in them.
    pub(super) values: BTreeSet<u32>,
    last: Option<Spot>,
    /// The log's last turn as this snapshot last saw it, and since when.
    seen: (u64, Time),
}

impl ActiveSnapshot {
    /// Returns whether this key has yet to be copied.
    fn lacks(&self, key: &str) -> bool {
        self.after.as_deref().is_none_or(|after| key > after) && !self.done.contains(key)
    }
}

impl MappedStore {
    /// Does the background work of a turn. Continues the current snapshot, or returns the star that needs one.
    pub(super) fn maintain_snapshots(&mut self) -> Option<StarId> {
        self.journaling.as_ref()?;
        let now = Clock.now();
        if self.maintain_values(now) {
            self.review_snapshots(now);
            self.review_disk_reserve();
        }
        let journaling = self.journaling.as_ref().filter(|journaling| !journaling.is_idle)?;
        if journaling.snapshot.is_none() {
            let wanted = journaling.engine.wants_snapshot(self.allocator.used_bytes(), self.emptied_files());
            let star = wanted.or_else(|| self.is_disk_low().then(|| journaling.engine.oldest_snapshot())?)?;
            let missing_bytes =
                (self.snapshot_space() + 2 * self.snapshot_margin()).saturating_sub(self.tiering.snapshot_free_bytes());
            // Only snapshots free space, and without writes nothing else would shrink the ballast.
            if missing_bytes > 0 && journaling.engine.shrink_ballast(missing_bytes) {
                self.tiering.measure_disk();
            }
            return (missing_bytes == 0).then_some(star);
        }
        if !journaling.engine.is_behind() && !self.tiering.is_behind() {
            self.copy_objects(now);
        }
        None
    }

    /// Tells the journal what snapshots need, and requests those that make repairs durable.
    fn review_snapshots(&mut self, now: Time) {
        let margin = self.snapshot_margin();
        let Some(journaling) = self.journaling.as_mut().filter(|journaling| !journaling.is_idle) else { return };
        journaling.engine.reserve_for_values(self.tiering.unstored_bytes());
        if self.tiering.snapshot_free_bytes() < margin && journaling.snapshot.take().is_some() {
            journaling.engine.add_to_snapshot(Piece::Abandoned);
        }
        self.requested.retain(|star| !journaling.engine.has_requested_snapshot(*star));
        if !self.tiering.faults.are_snapshots_due(now) {
            return;
        }
        // A request would end a suspension, or prolong the wait for the server's own request.
        let is_free = |star: &StarId| !self.suspended.contains(star) && !self.requested.contains(star);
        for star in self.tiering.faults.outdated_snapshots.extract_if(.., is_free) {
            journaling.engine.request_snapshot(star);
        }
    }

    /// Estimates the file size of one star's snapshot.
    pub(super) fn snapshot_bytes_estimate(&self) -> u64 {
        let block_bytes = self.allocator.used_bytes().saturating_sub(self.tiering.large_bytes());
        (block_bytes + self.objects * ENTRY_EXTRA_BYTES) / u64::from(self.geometry.stars)
    }

    /// Returns the disk space that one star's snapshot takes, with the values that it must write.
    fn snapshot_space(&self) -> u64 {
        self.snapshot_bytes_estimate() + self.tiering.unstored_bytes() / u64::from(self.geometry.stars)
    }

    /// Returns the disk space that a snapshot leaves for deletes. A small snapshot may run on a disk that is all but full.
    fn snapshot_margin(&self) -> u64 {
        self.snapshot_space().clamp(FREE_BYTES_MIN, FREE_BYTES_MAX)
    }

    pub(super) fn suspend(&mut self, star: StarId) {
        self.suspended.insert(star);
        self.requested.remove(&star);
        if let Some(journaling) = &mut self.journaling {
            if journaling.snapshot.take_if(|snapshot| snapshot.star == star).is_some() {
                journaling.engine.add_to_snapshot(Piece::Abandoned);
            }
            journaling.engine.suspend_snapshots(star);
        }
    }

    pub(super) fn request(&mut self, star: StarId) {
        self.suspended.remove(&star);
        self.requested.insert(star);
        if let Some(journaling) = &self.journaling {
            journaling.engine.request_snapshot(star);
            (journaling.request_turn)();
        }
    }

    pub(super) fn has_requested(&self, star: StarId) -> bool {
        if self.suspended.contains(&star) {
            return false;
        }
        // An idle journal takes no snapshots, and no restart relies on it.
        let journaling =
            self.journaling.as_ref().filter(|journaling| !journaling.is_idle && self.requested.contains(&star));
        journaling.is_none_or(|journaling| journaling.engine.has_requested_snapshot(star))
    }

    pub(super) fn start_snapshot(&mut self, star: StarId, state: &[u8]) {
        if let Some(journaling) = &mut self.journaling {
            journaling.engine.begin_snapshot(star, state.to_vec(), journaling.last_turn + 1);
            journaling.owed_bytes = if journaling.engine.is_incomplete() { u64::MAX } else { 0 };
            let seen = (journaling.last_turn, Clock.now());
            // The state references the values of uncommitted writes, which were logged in this turn.
            let values = journaling.logged.iter().filter(|(of, _)| *of == star).map(|(_, spot)| spot.file).collect();
            let done = Set::default();
            let objects = Vec::new();
            journaling.snapshot = Some(ActiveSnapshot { star, after: None, done, objects, values, last: None, seen });
        }
    }

    /// Copies the next objects in the order of their keys.
    fn copy_objects(&mut self, now: Time) {
        let is_disk_low = self.is_disk_low();
        let Some(mut journaling) = self.journaling.take() else { return };
        if let Some(mut snapshot) = journaling.snapshot.take() {
            if snapshot.seen.0 != journaling.last_turn {
                snapshot.seen = (journaling.last_turn, now);
            }
            let is_urgent = is_disk_low
                || now.since(snapshot.seen.1) >= IDLE_AFTER
                || journaling.engine.is_throttling_writes()
                || journaling.engine.is_snapshot_urgent();
            if is_urgent {
                (journaling.request_turn)();
            }
            let least = if is_urgent {
                COPY_BYTES_MAX
            } else if self.emptied_files().is_empty() {
                1
            } else {
                COPY_BYTES_MIN
            };
            let budget = journaling.owed_bytes.clamp(least, COPY_BYTES_MAX);
            let mut copied = 0;
            let mut is_last = false;
            while !is_last && copied < budget {
                let begin = snapshot.after.take().map_or(Bound::Unbounded, Bound::Excluded);
                let names = &self.keys[usize::from(snapshot.star.0)];
                let chunk = names.range::<CompactString, _>((begin, Bound::Unbounded)).take(KEYS_PER_SCAN);
                let chunk: Vec<CompactString> = chunk.cloned().collect();
                is_last = chunk.len() < KEYS_PER_SCAN;
                for key in chunk {
                    if !snapshot.done.remove(&key) {
                        let start = snapshot.objects.len();
                        copied += self.copy_object(&Key::new(key.as_str()), &mut snapshot) as u64;
                        Entry::mark_scanned(&mut snapshot.objects[start..]);
                    }
                    snapshot.after = Some(key);
                    if copied >= budget {
                        // There may be more.
                        is_last = false;
                        break;
                    }
                }
            }
            journaling.owed_bytes = journaling.owed_bytes.saturating_sub(copied);
            if is_last || snapshot.objects.len() >= PIECE_BYTES {
                journaling.engine.add_to_snapshot(Piece::Objects(std::mem::take(&mut snapshot.objects)));
            }
            if is_last {
                journaling.referenced_files.clone_from(&snapshot.values);
                journaling.engine.add_to_snapshot(Piece::End(snapshot.values, snapshot.last));
            } else {
                journaling.snapshot = Some(snapshot);
            }
        }
        self.journaling = Some(journaling);
    }

    /// Adds an object, if there is one. Returns the bytes that are written for it.
    fn copy_object(&mut self, key: &Key, snapshot: &mut ActiveSnapshot) -> usize {
        let found = self.find(key).filter(|(_, slot, block)| slot.has_object() || block.is_hidden());
        let Some((.., block)) = found else { return 0 };
        let encoding = block.told_encoding();
        let (version, modified) = block.written(&self.memory);
        let is_large = self.is_evictable(block);
        let before = snapshot.objects.len();
        let (stored, mut written) = match (block.is_evicted(), is_large) {
            (true, _) => (Some(self.location_of(block)), 0),
            (_, true) => (self.store_value(block), block.shape.value_bytes()),
            _ => (None, 0),
        };
        let body = stored.map_or_else(|| Body::Here(self.value_of(block)), Body::Stored);
        let time = modified.to_bytes();
        let trailer = match encoding.plain() {
            Some(_) if modified != Modified::NONE => &time,
            None if stored.is_some() => self.trailer_at(block),
            _ => &[][..],
        };
        Entry { key: key.clone(), encoding, version, body, trailer }.write(&mut snapshot.objects);
        if let Some(stored) = stored {
            snapshot.values.insert(stored.spot.file);
            // The snapshot waits until its last value is written, which a value of a missing file never is.
            if !self.tiering.faults.is_damaged(key) {
                snapshot.last = snapshot.last.max(Some(stored.spot));
            }
        }
        written += snapshot.objects.len() - before;
        written
    }

    /// Copies a key's object into the current snapshot before it changes, if the snapshot still lacks it.
    pub(super) fn copy_before_change(&mut self, key: &Key) {
        let Some(mut snapshot) = self.journaling.as_mut().and_then(|journaling| journaling.snapshot.take()) else {
            return;
        };
        if key.star(self.geometry.stars) == snapshot.star && snapshot.lacks(key.as_str()) {
            self.copy_object(key, &mut snapshot);
            snapshot.done.insert(key.as_str().into());
        }
        if let Some(journaling) = &mut self.journaling {
            if snapshot.objects.len() >= PIECE_BYTES {
                journaling.engine.add_to_snapshot(Piece::Objects(std::mem::take(&mut snapshot.objects)));
            }
            journaling.snapshot = Some(snapshot);
        }
    }
}
