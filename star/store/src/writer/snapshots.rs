//! Copies the objects of a star (shard) into a snapshot on disk while writes continue, and decides when to take snapshots and how fast.
//!
//! A snapshot has each object as it was at the end of one turn, but is copied in small steps. An object that changes meanwhile is copied
//! right before the change. The snapshot of a star with a key index is a flush of that index, which has only the changed keys.

use std::{collections::BTreeSet, ops::Bound, time::Duration};

use compact_str::CompactString;
use star_core::{Clock, Key, StarId, Time, collections::Set, store::Modified};
use star_journal::{Body, Engine, Entry, IndexChange, Piece, Record, Spot};

use super::{MappedStore, cold::SnapshotKind, keys::keys_in_order, tiering::copies::LOG_RESERVE_BYTES};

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
    kind: SnapshotKind,
    /// What is not sent to the snapshot writer yet: the objects of a file, or the changes of a flush and their bytes.
    objects: Vec<u8>,
    changes: Vec<IndexChange>,
    change_bytes: usize,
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

    /// Sends what is copied to the snapshot writer, if that is at least `bytes_min`.
    fn send(&mut self, engine: &Engine, bytes_min: usize) {
        if self.objects.len() + self.change_bytes >= bytes_min {
            self.change_bytes = 0;
            engine.add_to_snapshot(match self.kind {
                SnapshotKind::File => Piece::Objects(std::mem::take(&mut self.objects)),
                _ => Piece::Changes(std::mem::take(&mut self.changes)),
            });
        }
    }

    fn add_change(&mut self, key: &Key, record: Option<Record>, is_new: bool, is_scanned: bool) -> usize {
        let mut change = IndexChange::new(key.as_str(), record);
        change.is_new = is_new;
        change.is_in_order = is_scanned;
        let bytes = change.bytes() + size_of::<IndexChange>();
        self.change_bytes += bytes;
        self.changes.push(change);
        bytes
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
        let for_memory = self.maintain_keys(now);
        let journaling = self.journaling.as_ref().filter(|journaling| !journaling.is_idle)?;
        if journaling.snapshot.is_none() {
            if self.cold.has_flush_in_flight() {
                return None;
            }
            let wanted = for_memory.or_else(|| {
                journaling.engine.wants_snapshot(self.allocator.used_bytes(), self.tiering.compaction.emptied_files())
            });
            let star = wanted.or_else(|| self.is_disk_low().then(|| journaling.engine.oldest_snapshot())?)?;
            let missing_bytes = self.missing_snapshot_bytes(star);
            // Only snapshots free space, and without writes nothing else would shrink the ballast.
            if missing_bytes > 0 && journaling.engine.shrink_ballast(missing_bytes) {
                self.tiering.copies.measure_disk();
            }
            if missing_bytes == 0 && for_memory.is_some() && self.suspended.contains(&star) {
                self.start_snapshot(star, None);
                return None;
            }
            return (missing_bytes == 0).then_some(star);
        }
        if !journaling.engine.is_behind() && !self.tiering.copies.is_behind() {
            self.copy_objects(now);
        }
        None
    }

    /// Tells the journal what snapshots need, and requests those that make repairs durable.
    fn review_snapshots(&mut self, now: Time) {
        let active = self.journaling.as_ref().and_then(|journaling| journaling.snapshot.as_ref());
        let margin = active.map_or(0, |snapshot| self.snapshot_margin(snapshot.star));
        let Some(journaling) = self.journaling.as_mut().filter(|journaling| !journaling.is_idle) else { return };
        journaling.engine.reserve_for_values(self.tiering.unstored_bytes());
        if self.tiering.copies.snapshot_free_bytes() < margin && journaling.snapshot.take().is_some() {
            journaling.engine.add_to_snapshot(Piece::Abandoned);
        }
        self.requested.retain(|star| !journaling.engine.has_requested_snapshot(*star));
        self.tiering.faults.requested_snapshots.retain(|star| !journaling.engine.has_requested_snapshot(*star));
        // A request would end a suspension, or prolong the wait for the server's own request.
        let is_free = |star: &StarId| !self.suspended.contains(star) && !self.requested.contains(star);
        for star in self.tiering.faults.take_outdated_snapshots(now, is_free) {
            journaling.engine.request_snapshot(star);
            self.tiering.faults.requested_snapshots.insert(star);
        }
    }

    /// Counts the stars whose snapshots still reference the damaged copy of a repaired value. A restart would lose those repairs.
    pub(super) fn outdated_snapshots(&self) -> u64 {
        let Some(journaling) = self.journaling.as_ref().filter(|journaling| !journaling.is_idle) else { return 0 };
        let faults = &self.tiering.faults;
        let is_requested =
            |star| faults.requested_snapshots.contains(&star) && !journaling.engine.has_requested_snapshot(star);
        let stars = (0..self.geometry.stars).map(StarId).filter(|star| !self.suspended.contains(star));
        stars.filter(|star| faults.needs_snapshot(*star) || is_requested(*star)).count() as u64
    }

    /// Estimates the file size of one star's snapshot.
    pub(super) fn snapshot_bytes_estimate(&self) -> u64 {
        let block_bytes = self.allocator.used_bytes().saturating_sub(self.tiering.large_bytes);
        (block_bytes + self.objects * ENTRY_EXTRA_BYTES) / u64::from(self.geometry.stars)
    }

    /// Returns the disk space that one star's snapshot takes, with the values that it must write.
    fn snapshot_space(&self, star: StarId) -> u64 {
        let all_bytes = self.snapshot_bytes_estimate();
        let value_bytes = self.tiering.unstored_bytes() / u64::from(self.geometry.stars);
        self.cold
            .flush_space(star, self.occupancy(), &self.keys, all_bytes, value_bytes)
            .unwrap_or(all_bytes + value_bytes)
    }

    /// Returns how much more free space a star's snapshot needs to begin.
    pub(super) fn missing_snapshot_bytes(&self, star: StarId) -> u64 {
        (self.snapshot_space(star) + 2 * self.snapshot_margin(star))
            .saturating_sub(self.tiering.copies.snapshot_free_bytes())
    }

    /// Returns the disk space that a snapshot leaves for deletes. A small snapshot may run on a disk that is all but full.
    fn snapshot_margin(&self, star: StarId) -> u64 {
        self.snapshot_space(star).clamp(FREE_BYTES_MIN, FREE_BYTES_MAX)
    }

    pub(super) fn abandon_snapshot_of(&mut self, star: StarId) {
        if let Some(journaling) = &mut self.journaling
            && journaling.snapshot.take_if(|snapshot| snapshot.star == star).is_some()
        {
            journaling.engine.add_to_snapshot(Piece::Abandoned);
        }
    }

    /// Without a `state`, it only moves the keys of a suspended star to an index.
    pub(super) fn start_snapshot(&mut self, star: StarId, state: Option<&[u8]>) {
        let (kind, index) = self.prepare_snapshot(star);
        let Some(journaling) = &mut self.journaling else { return };
        let turn = journaling.last_turn + u64::from(state.is_some());
        match kind {
            SnapshotKind::File => journaling.engine.begin_snapshot(star, state.unwrap_or_default().to_vec(), turn),
            _ => journaling.engine.begin_checkpoint(star, index, state, turn),
        }
        journaling.owed_bytes = if journaling.engine.is_incomplete() { u64::MAX } else { 0 };
        journaling.snapshot = Some(ActiveSnapshot {
            star,
            after: None,
            done: Set::default(),
            kind,
            objects: Vec::new(),
            changes: Vec::new(),
            change_bytes: 0,
            // The state references the values of uncommitted writes, which were logged in this turn.
            values: journaling.logged.iter().filter(|(of, _)| *of == star).map(|(_, spot)| spot.file).collect(),
            last: None,
            seen: (journaling.last_turn, Clock.now()),
        });
        if kind != SnapshotKind::File {
            (journaling.request_turn)();
        }
    }

    /// Returns the next keys that a snapshot must copy.
    fn next_keys(&self, snapshot: &ActiveSnapshot) -> Vec<CompactString> {
        let after = snapshot.after.as_deref();
        match self.cold.keys_of_flush(snapshot.star).filter(|_| snapshot.kind == SnapshotKind::Flush) {
            Some(changed) => {
                let later =
                    changed.range::<str, _>((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
                later.take(KEYS_PER_SCAN).map(|(key, _)| key.clone()).collect()
            }
            None => keys_in_order(&self.keys, snapshot.star, "", after).take(KEYS_PER_SCAN).map(Into::into).collect(),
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
                || snapshot.kind != SnapshotKind::File
                || now.since(snapshot.seen.1) >= IDLE_AFTER
                || journaling.engine.is_throttling_writes()
                || journaling.engine.is_snapshot_urgent();
            if is_urgent {
                (journaling.request_turn)();
            }
            let least = if is_urgent {
                COPY_BYTES_MAX
            } else if self.tiering.compaction.emptied_files().is_empty() {
                1
            } else {
                COPY_BYTES_MIN
            };
            let budget = journaling.owed_bytes.clamp(least, COPY_BYTES_MAX);
            let mut copied = 0;
            let mut is_last = false;
            while !is_last && copied < budget {
                let chunk = self.next_keys(&snapshot);
                is_last = chunk.len() < KEYS_PER_SCAN;
                for key in chunk {
                    if !snapshot.done.remove(&key) {
                        copied += self.copy_object(&Key::new(key.as_str()), &mut snapshot, true) as u64;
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
            snapshot.send(&journaling.engine, if is_last { 0 } else { PIECE_BYTES });
            if is_last {
                journaling.referenced_files.clone_from(&snapshot.values);
                journaling.engine.add_to_snapshot(Piece::End(snapshot.values, snapshot.last));
            } else {
                journaling.snapshot = Some(snapshot);
            }
        }
        self.journaling = Some(journaling);
    }

    /// Adds a key as it is now, if the snapshot is to have it. Returns the bytes that are written for it.
    fn copy_object(&mut self, key: &Key, snapshot: &mut ActiveSnapshot, is_scanned: bool) -> usize {
        let is_new = match snapshot.kind {
            SnapshotKind::Flush => {
                self.cold.keys_of_flush(snapshot.star).and_then(|keys| keys.get(key.as_str())).copied()
            }
            _ => Some(true),
        };
        let Some(is_new) = is_new else { return 0 };
        let found = self.find(key);
        let Some((.., block)) = found.filter(|(_, slot, block)| slot.has_object() || block.is_hidden()) else {
            if found.is_some() && snapshot.kind == SnapshotKind::Flush {
                // A write to the key is in flight.
                self.cold.record_absent(key);
            }
            return if is_new { 0 } else { snapshot.add_change(key, None, is_new, is_scanned) };
        };
        let encoding = block.told_encoding();
        let (version, modified) = block.written(&self.memory);
        self.cold.is_copying = true;
        let (stored, value_bytes) = match (block.is_evicted(), self.is_evictable(block)) {
            (true, _) => (Some(self.location_of(block)), 0),
            (_, true) => (self.store_value(block, false), block.shape.value_bytes()),
            _ => (None, 0),
        };
        self.cold.is_copying = false;
        if let Some(stored) = stored {
            snapshot.values.insert(stored.spot.file);
            // The snapshot waits until its last value is written, which a value of a missing file never is.
            if !self.tiering.faults.is_damaged(key) {
                snapshot.last = snapshot.last.max(Some(stored.spot));
            }
        }
        let body = stored.map_or_else(|| Body::Here(self.value_of(block)), Body::Stored);
        let time = modified.to_bytes();
        let trailer = match encoding.plain() {
            Some(_) if modified != Modified::NONE => &time,
            None if stored.is_some() => self.trailer_at(block),
            _ => &[][..],
        };
        if snapshot.kind != SnapshotKind::File {
            let record = Record::new(encoding, version, &body, trailer);
            return value_bytes + snapshot.add_change(key, Some(record), is_new, is_scanned);
        }
        let start = snapshot.objects.len();
        Entry { key: key.clone(), encoding, version, body, trailer }.write(&mut snapshot.objects);
        if is_scanned {
            Entry::mark_scanned(&mut snapshot.objects[start..]);
        }
        value_bytes + snapshot.objects.len() - start
    }

    /// Copies a key's object into the current snapshot before it changes, if the snapshot still lacks it.
    #[inline]
    pub(super) fn copy_before_change(&mut self, key: &Key) {
        let lacks = |snapshot: &mut ActiveSnapshot| {
            key.star(self.geometry.stars) == snapshot.star && snapshot.lacks(key.as_str())
        };
        if let Some(snapshot) = self.journaling.as_mut().and_then(|journaling| journaling.snapshot.take_if(lacks)) {
            self.copy_early(key, snapshot);
        }
    }

    #[inline(never)]
    fn copy_early(&mut self, key: &Key, mut snapshot: ActiveSnapshot) {
        self.copy_object(key, &mut snapshot, false);
        snapshot.done.insert(key.as_str().into());
        if let Some(journaling) = &mut self.journaling {
            snapshot.send(&journaling.engine, PIECE_BYTES);
            journaling.snapshot = Some(snapshot);
        }
    }
}
