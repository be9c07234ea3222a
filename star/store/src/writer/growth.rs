//! A store of automatic size: its file is sparse, and its area, index and marks take memory as they fill.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use star_core::{Time, store::NoSpace};
use tracing::info;

use super::{MappedStore, release::Release};
use crate::{
    error::OpenError,
    file::failed,
    index::{Buckets, Table},
    layout::{Geometry, Options, PAGE_BYTES, WORD},
    machine::{Machine, Need},
    new_file::directory_of,
    process_limits::capacity_bytes_max,
    sparse::{Region, Share, SparseFile, allocated_bytes},
};

/// What a new store begins with.
pub(super) const AREA_BYTES_MIN: usize = 1 << 20;
const MARKS_BYTES_MIN: usize = 4 * PAGE_BYTES;
const HOMES_MIN: u64 = 8192;

/// The index grows by a quarter, but by at most this many buckets.
const HOMES_STEP_MAX: u64 = 1 << 16;

/// The free space that a store keeps reserved, for writes that leaders accept without asking it. All servers must agree on this.
const AHEAD_BYTES: u64 = 8 << 20;
const AHEAD_ENTRIES: u64 = 1024;

/// The space that a store without a key index needs beside its keys and small values: a value of the default limit, and the reserves.
const HEADROOM_BYTES: u64 = 80 << 20;

/// The time between two measurements of the machine, unless the store grows.
const REVIEW_EVERY: Duration = Duration::from_secs(1);

/// The state of a store whose file is sparse.
#[derive(Debug)]
pub(super) struct Growth {
    file: SparseFile,
    next_review: Time,
    release: Release,
    /// Whether the index could not grow since the last review.
    is_index_stuck: bool,
    /// The size at which the log last said that the area cannot grow.
    logged_limit: Option<u64>,
    /// Shared with the area's [`Share`].
    resident_bytes: Arc<AtomicU64>,
}

/// Returns the geometry of a new store. An automatic one spans all that the machine has, so that it never needs another file.
pub(super) fn geometry_for(options: &Options) -> Result<Geometry, OpenError> {
    if !options.is_automatic() {
        return Geometry::of_options(options);
    }
    let existing = options.path.ancestors().skip(1).find(|directory| directory.exists()).unwrap_or(Path::new("."));
    let file_system = rustix::fs::statfs(existing).map_err(io::Error::from).map_err(failed("examine", existing))?;
    let capacity_bytes = (Machine::measure(&file_system).bytes().min(capacity_bytes_max()) >> 20).max(1) << 20;
    Geometry::of_options(&Options { capacity_bytes, ..options.clone() })
}

/// Returns the geometry that an existing store should have. An automatic size never shrinks it, and only enlarges it at least twofold.
pub(super) fn geometry_instead_of(found: &Geometry, options: &Options, new: Geometry) -> Geometry {
    if !options.is_automatic() || new.area_bytes >= 2 * found.area_bytes {
        return new;
    }
    Geometry::new(found.stars, options.entries_max.unwrap_or(found.entries_max), found.area_bytes as u64).unwrap_or(new)
}

/// Returns the buckets that a new sparse store begins with.
pub(super) fn first_buckets(geometry: &Geometry) -> Buckets {
    Table::new(geometry).at_least(Buckets { homes: HOMES_MIN, overflow: 0 })
}

/// Reserves the header, the pin table, the progress records and these buckets: all that is used before any block is allocated.
pub(super) fn reserve_tables(file: &SparseFile, geometry: &Geometry, buckets: Buckets) -> io::Result<()> {
    let overflow = Table::bytes_of(geometry.buckets..geometry.buckets + buckets.overflow);
    [0..Table::bytes_of(0..buckets.homes).end, overflow, geometry.pins_at..geometry.marks_at]
        .into_iter()
        .try_for_each(|range| file.reserve(range.start, range))
}

/// Adds what to do to the error of a first reservation.
pub(super) fn explain_shortage(error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::StorageFull {
        return error;
    }
    let why =
        "no space left for even an empty store. Free space in [store] directory (in a container, raise --shm-size)";
    io::Error::new(error.kind(), why)
}

impl MappedStore {
    /// Returns the length of the file. A store of automatic size takes less memory: see [`Self::reserved_bytes`].
    pub fn file_bytes(&self) -> u64 {
        self.geometry.file_bytes as u64
    }

    /// Returns the bytes of memory, or of disk, that the file takes.
    pub fn reserved_bytes(&self) -> u64 {
        allocated_bytes(&self.file)
    }

    /// Bytes of the file that lie in huge pages; 0 where the system has none for it. Asks the system.
    pub fn huge_bytes(&self) -> u64 {
        self.memory.huge_bytes()
    }

    pub(super) fn no_space(&self, wanted_bytes: usize) -> NoSpace {
        if let Some(rebuild) = &self.rebuild {
            rebuild.record_shortage(self.index.has_room_for_key(self.placed) || self.index.can_grow(), wanted_bytes);
        }
        NoSpace { wanted_bytes: wanted_bytes as u64, free_bytes: self.allocator.free_bytes() }
    }

    /// Reserves the used parts of a sparse file, and lets them grow from now on. [`reserve_tables`] was called.
    pub(super) fn start_growth(&mut self, huge_pages: bool) -> io::Result<()> {
        let file = SparseFile::new(&self.file, huge_pages.then(|| Arc::clone(&self.memory)))?;
        // Recovery may have found more buckets in use, and they become huge pages only now.
        reserve_tables(&file, &self.geometry, self.index.reserved())?;
        let Geometry { marks_at, area_at, file_bytes, .. } = self.geometry;
        let marks = Region { file: file.clone(), range: marks_at..area_at, share: None, inherited_bytes: 0 };
        self.marks.grow_from(Box::new(marks), MARKS_BYTES_MIN)?;
        // The index may have had more buckets reserved than were written.
        let Buckets { homes, overflow } =
            self.index.table.at_least(Buckets { homes: 2 * self.index.reserved().homes, overflow: 0 });
        let tables_bytes = Table::bytes_of(0..homes + overflow).end + marks_at - self.geometry.pins_at;
        let inherited_bytes = self.reserved_bytes().saturating_sub(tables_bytes as u64 + self.marks.area_bytes());
        let resident_bytes = Arc::<AtomicU64>::default();
        let share = Some(Share::new(directory_of(&self.path).to_owned(), Arc::clone(&resident_bytes)));
        let area = Region { file: file.clone(), range: area_at..file_bytes, share, inherited_bytes };
        self.allocator.grow_from(Box::new(area), AREA_BYTES_MIN)?;
        self.growth = Some(Growth {
            file,
            next_review: Time::ZERO,
            release: Release::Unscheduled,
            is_index_stuck: false,
            logged_limit: None,
            resident_bytes,
        });
        Ok(())
    }

    /// Returns whether the index has space for this many further keys, and grows it if necessary.
    #[inline]
    pub(super) fn reserve_entries(&mut self, count: u64) -> bool {
        self.index.has_room_for_key(count) || self.grow_index_for(count)
    }

    #[cold]
    fn grow_index_for(&mut self, count: u64) -> bool {
        while self.grow_index() {
            if self.index.has_room_for_key(count) {
                return true;
            }
        }
        false
    }

    /// Reserves more buckets. Returns false if the index is complete, or if there is no memory.
    pub(super) fn grow_index(&mut self) -> bool {
        let Some(growth) = self.growth.as_mut().filter(|growth| !growth.is_index_stuck && self.index.can_grow()) else {
            return false;
        };
        let table = self.index.table;
        let old = self.index.reserved();
        let step = (old.homes / 4).clamp(HOMES_MIN, HOMES_STEP_MAX);
        let new = table.at_least(Buckets { homes: old.homes + step, overflow: old.overflow + step / 4 });
        let part = |first, from, to| (Table::at_word(first) * WORD, Table::bytes_of(first + from..first + to));
        let parts = [part(0, old.homes, new.homes), part(table.buckets, old.overflow, new.overflow)];
        let bytes: u64 = parts.iter().map(|(_, range)| range.len() as u64).sum();
        let has_grown = growth.file.machine().is_some_and(|machine| machine.available(Need::Essential) >= bytes)
            && parts.into_iter().all(|(region_at, range)| growth.file.reserve(region_at, range).is_ok());
        growth.is_index_stuck = !has_grown;
        if has_grown {
            self.index.extend_to(new);
        }
        has_grown
    }

    /// Grows the area beyond the store's share, if a replay needs that. Returns whether it has grown.
    pub(super) fn grow_for_replay(&mut self, bytes: usize) -> bool {
        self.rebuild.is_some() && self.allocator.grow_to_fit(bytes, Need::Essential)
    }

    /// Returns the free bytes whose memory is reserved.
    fn reserved_free_bytes(&self) -> u64 {
        self.allocator.usable_bytes() - self.allocator.used_bytes()
    }

    /// Implements [`star_core::store::Space::assured_bytes`].
    #[inline]
    pub(super) fn bytes_that_replicas_have(&self) -> u64 {
        // Each leader also counts what it has placed itself, so all leaders together may promise twice this.
        let free_bytes = if self.growth.is_some() {
            self.reserved_free_bytes().min(AHEAD_BYTES / 2)
        } else {
            self.allocator.free_bytes()
        };
        free_bytes + self.evictable_bytes()
    }

    /// Tells the store's share how much space the objects need that cannot be evicted.
    #[cold]
    fn publish_resident_bytes(&self) {
        let Some(growth) = &self.growth else { return };
        let bytes = if self.cold.may_evict_keys() || self.rebuild.is_some() {
            0
        } else if self.journaling.is_none() {
            u64::MAX
        } else {
            // Pages of small blocks are partly empty.
            self.tiering.key_bytes + self.tiering.key_bytes / 4 + HEADROOM_BYTES
        };
        growth.resident_bytes.store(bytes, Relaxed);
    }

    /// Implements [`star_core::store::Space::reserve_ahead`] for a sparse file.
    pub(super) fn grow_ahead(&mut self, now: Time) -> bool {
        if self.growth.as_ref().is_some_and(|growth| now >= growth.next_review) {
            self.publish_resident_bytes();
        }
        if let Some(growth) = self.growth.as_mut().filter(|growth| now >= growth.next_review) {
            growth.next_review = now + REVIEW_EVERY;
            growth.is_index_stuck = false;
            self.allocator.review_limit();
            if self.marks.growth_bytes() == 0 {
                self.marks.review_limit();
            }
            let bytes = self.allocator.usable_bytes();
            // Under load, the limit changes slightly at each review.
            let is_new = growth.logged_limit.is_none_or(|logged| logged.abs_diff(bytes) > logged / 8);
            if is_new && self.allocator.growth_bytes() == 0 {
                growth.logged_limit = Some(bytes);
                info!(
                    bytes,
                    "the store stops growing: it has its share of the machine's memory, or memory or [store] directory is nearly full"
                );
            }
        }
        if let Some(growth) = self.growth.as_mut().filter(|growth| growth.release.is_due(now)) {
            let state = std::mem::replace(&mut growth.release, Release::Unscheduled);
            let state = self.continue_release(state, now);
            self.growth.as_mut().expect("the file is still sparse").release = state;
        }
        while self.reserved_free_bytes() < AHEAD_BYTES
            && self.allocator.growth_bytes() > 0
            && self.allocator.grow(AHEAD_BYTES - self.reserved_free_bytes(), Need::Values)
        {}
        let has_entries = self.reserve_entries(self.placed + AHEAD_ENTRIES) || !self.index.can_grow();
        has_entries && self.reserved_free_bytes() + self.evictable_bytes() >= AHEAD_BYTES
    }
}
