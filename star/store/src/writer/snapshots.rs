//! Snapshots of the stars: when one is taken, and how fast.
//!
//! A snapshot has each object as it was at the end of one turn, but is taken in small steps. An object that changes meanwhile is
//! taken right before the change.

use std::{collections::BTreeSet, ops::Bound, time::Duration};

use compact_str::CompactString;
use star_core::{Clock, Key, StarId, Time, collections::Set};

use super::{MappedStore, cold::LOG_RESERVE_BYTES};
use crate::journal::{Body, Entry, Piece, Spot, VALUE_BYTES_MIN};

/// For each byte that is written so many bytes of a snapshot are taken: so the log does not outgrow the snapshots.
pub(super) const TAKEN_PER_WRITTEN: u64 = 4;

/// The most of it in one turn.
const TAKEN_BYTES_MAX: u64 = 512 << 10;

/// So many objects are looked at together.
const TAKEN_AT_ONCE: usize = 128;

/// The least of it in one turn while emptied value files wait for snapshots.
const TAKEN_BYTES_MIN: u64 = 32 << 10;

/// After this long without a write, a snapshot proceeds at full speed.
const IDLE_AFTER: Duration = Duration::from_millis(50);

/// A snapshot is abandoned when less than its own size is free on the disk, within these bounds.
const FREE_BYTES_MIN: u64 = 64 << 10;
const FREE_BYTES_MAX: u64 = LOG_RESERVE_BYTES / 4;

/// So many bytes of objects go to the disk together.
const PIECE_BYTES: usize = 256 << 10;

/// A snapshot that is being taken.
#[derive(Debug)]
pub(super) struct Taking {
    star: StarId,
    /// Every key up to this one is taken.
    after: Option<CompactString>,
    /// Later keys that are taken, or that were not there.
    done: Set<CompactString>,
    objects: Vec<u8>,
    /// The files with the values that it names, and the last place in them.
    pub(super) values: BTreeSet<u32>,
    last: Option<Spot>,
    /// The log's last turn as this snapshot last saw it, and since when.
    seen: (u64, Time),
}

impl Taking {
    /// Whether the snapshot still lacks what this key's object was.
    fn lacks(&self, key: &str) -> bool {
        self.after.as_deref().is_none_or(|after| key > after) && !self.done.contains(key)
    }
}

impl MappedStore {
    /// Does the background work of a turn. Continues the current snapshot, or returns the star that needs one.
    pub(super) fn tend_snapshots(&mut self) -> Option<StarId> {
        self.keeping.as_ref()?;
        let now = Clock.now();
        if self.tend_values(now) {
            self.review_snapshots();
        }
        let keeping = self.keeping.as_ref().filter(|keeping| !keeping.is_idle)?;
        if keeping.taking.is_none() {
            let wanted = keeping.threads.wants_snapshot(self.allocator.used_bytes(), self.emptied_files());
            let star = wanted.or_else(|| self.is_disk_low().then(|| keeping.threads.oldest_snapshot())?)?;
            let fits = self.cold.disk_free_bytes >= self.snapshot_space() + 2 * self.snapshot_margin();
            if !fits {
                // Only snapshots free space, and without writes nothing else would remove the ballast.
                keeping.threads.release_ballast();
            }
            return fits.then_some(star);
        }
        if !keeping.threads.is_behind() && !self.cold.is_behind() {
            self.take_objects(now);
        }
        None
    }

    /// Tells the journal what snapshots need, and requests those that make repairs durable.
    fn review_snapshots(&mut self) {
        let margin = self.snapshot_margin();
        let Some(keeping) = self.keeping.as_mut().filter(|keeping| !keeping.is_idle) else { return };
        keeping.threads.reserve_for_values(self.cold.unstored_bytes());
        if self.cold.disk_free_bytes < margin && keeping.taking.take().is_some() {
            keeping.threads.take(Piece::GivenUp);
        }
        self.requested.retain(|star| !keeping.threads.has_requested_snapshot(*star));
        // A request would end a suspension, or prolong the wait for the server's own request.
        let is_free = |star: &StarId| !self.suspended.contains(star) && !self.requested.contains(star);
        for star in self.cold.faults.outdated_snapshots.extract_if(.., is_free) {
            keeping.threads.request_snapshot(star);
        }
    }

    /// About how long the file of one star's snapshot gets.
    pub(super) fn snapshot_bytes_estimate(&self) -> u64 {
        self.allocator.used_bytes().saturating_sub(self.cold.large_bytes()) / u64::from(self.geometry.stars)
    }

    /// The disk space that one star's snapshot takes, with the values that it must write.
    fn snapshot_space(&self) -> u64 {
        self.snapshot_bytes_estimate() + self.cold.unstored_bytes() / u64::from(self.geometry.stars)
    }

    /// The disk space that a snapshot leaves for deletes. A small snapshot may run on a disk that is all but full.
    fn snapshot_margin(&self) -> u64 {
        self.snapshot_space().clamp(FREE_BYTES_MIN, FREE_BYTES_MAX)
    }

    pub(super) fn suspend(&mut self, star: StarId) {
        self.suspended.insert(star);
        self.requested.remove(&star);
        if let Some(keeping) = &mut self.keeping {
            if keeping.taking.take_if(|taking| taking.star == star).is_some() {
                keeping.threads.take(Piece::GivenUp);
            }
            keeping.threads.suspend_snapshots(star);
        }
    }

    pub(super) fn request(&mut self, star: StarId) {
        self.suspended.remove(&star);
        self.requested.insert(star);
        if let Some(keeping) = &self.keeping {
            keeping.threads.request_snapshot(star);
            (keeping.request_turn)();
        }
    }

    pub(super) fn has_requested(&self, star: StarId) -> bool {
        if self.suspended.contains(&star) {
            return false;
        }
        // A journal that does not count takes no snapshots, and no start relies on it.
        let keeping = self.keeping.as_ref().filter(|keeping| !keeping.is_idle && self.requested.contains(&star));
        keeping.is_none_or(|keeping| keeping.threads.has_requested_snapshot(star))
    }

    pub(super) fn take_snapshot(&mut self, star: StarId, state: &[u8]) {
        if let Some(keeping) = &mut self.keeping {
            keeping.threads.begin_snapshot(star, state.to_vec(), keeping.last_turn + 1);
            keeping.owed_bytes = if keeping.threads.is_incomplete() { u64::MAX } else { 0 };
            let seen = (keeping.last_turn, Clock.now());
            let (done, objects, values) = (Set::default(), Vec::new(), BTreeSet::new());
            keeping.taking = Some(Taking { star, after: None, done, objects, values, last: None, seen });
        }
    }

    /// Takes the next objects in the order of their keys.
    fn take_objects(&mut self, now: Time) {
        let is_disk_low = self.is_disk_low();
        let Some(mut keeping) = self.keeping.take() else { return };
        if let Some(mut taking) = keeping.taking.take() {
            if taking.seen.0 != keeping.last_turn {
                taking.seen = (keeping.last_turn, now);
            }
            let is_urgent = is_disk_low
                || now.since(taking.seen.1) >= IDLE_AFTER
                || keeping.threads.holds_writes_up()
                || keeping.threads.is_snapshot_urgent();
            if is_urgent {
                (keeping.request_turn)();
            }
            let least = if is_urgent {
                TAKEN_BYTES_MAX
            } else if self.emptied_files().is_empty() {
                1
            } else {
                TAKEN_BYTES_MIN
            };
            let budget = keeping.owed_bytes.clamp(least, TAKEN_BYTES_MAX);
            let (mut taken, mut is_last) = (0, false);
            while !is_last && taken < budget {
                let begin = taking.after.take().map_or(Bound::Unbounded, Bound::Excluded);
                let names = &self.keys[usize::from(taking.star.0)];
                let some = names.range::<CompactString, _>((begin, Bound::Unbounded)).take(TAKEN_AT_ONCE);
                let some: Vec<CompactString> = some.cloned().collect();
                is_last = some.len() < TAKEN_AT_ONCE;
                for key in some {
                    if !taking.done.remove(&key) {
                        taken += self.take_object(&Key::new(key.as_str()), &mut taking) as u64;
                    }
                    taking.after = Some(key);
                    if taken >= budget {
                        // There may be more.
                        is_last = false;
                        break;
                    }
                }
            }
            keeping.owed_bytes = keeping.owed_bytes.saturating_sub(taken);
            if is_last || taking.objects.len() >= PIECE_BYTES {
                keeping.threads.take(Piece::Objects(std::mem::take(&mut taking.objects)));
            }
            if is_last {
                keeping.named.clone_from(&taking.values);
                keeping.threads.take(Piece::End(taking.values, taking.last));
            } else {
                keeping.taking = Some(taking);
            }
        }
        self.keeping = Some(keeping);
    }

    /// Adds an object, if there is one. Returns the bytes that are written for it.
    fn take_object(&mut self, key: &Key, taking: &mut Taking) -> usize {
        let found = self.find(key).filter(|(_, slot, block)| slot.has_object() || block.is_hidden());
        let Some((.., block)) = found else { return 0 };
        let (encoding, version) = (block.told_encoding(), block.version(&self.memory));
        let is_large = block.shape.value_bytes() >= VALUE_BYTES_MIN;
        let before = taking.objects.len();
        let (stored, mut written) = match (block.is_away(), is_large) {
            (true, _) => (Some(self.whereabouts(block)), 0),
            (_, true) => (self.store_value(block), block.shape.value_bytes()),
            _ => (None, 0),
        };
        let body = stored.map_or_else(|| Body::Here(self.value_of(block)), Body::Stored);
        Entry { key: key.clone(), encoding, version, body }.write(&mut taking.objects);
        if let Some(stored) = stored {
            taking.values.insert(stored.spot.file);
            // The snapshot waits until its last value is written, which a value of a missing file never is.
            if !self.cold.faults.is_damaged(key) {
                taking.last = taking.last.max(Some(stored.spot));
            }
        }
        written += taking.objects.len() - before;
        written
    }

    /// A key's object is about to change.
    pub(super) fn take_before_change(&mut self, key: &Key) {
        let Some(mut taking) = self.keeping.as_mut().and_then(|keeping| keeping.taking.take()) else { return };
        if key.star(self.geometry.stars) == taking.star && taking.lacks(key.as_str()) {
            self.take_object(key, &mut taking);
            taking.done.insert(key.as_str().into());
        }
        if let Some(keeping) = &mut self.keeping {
            if taking.objects.len() >= PIECE_BYTES {
                keeping.threads.take(Piece::Objects(std::mem::take(&mut taking.objects)));
            }
            keeping.taking = Some(taking);
        }
    }
}
