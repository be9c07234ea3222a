//! Rebuilds the memory-mapped store from its journal (write-ahead log and snapshots), and retries in a larger file if the replay runs out
//! of space.
//!
//! A replay can need more space and more index entries than the server ever used:
//!
//! - The log records commits late, so the replay holds old and new values together for longer.
//! - Each star's snapshot is from a different moment, so their sum may exceed what the store held at any one time.
//! - The allocator fragments differently.
//! - With more write threads, each store is smaller, and the first journals still hold all stars.
//!
//! No fixed reserve covers all of these. So a replay that runs short starts again in a larger file. Afterwards the configured sizes
//! limit new writes, so the excess does not add up over restarts. A store of automatic size grows beyond its share instead.

use std::{
    fs::File,
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use star_journal::{Journal, JournalError, ReplayFiles};
use tracing::{info, warn};

use super::{MappedStore, growth::geometry_for, opening::is_out_of_space, previous_store::wait_for_release};
use crate::{
    error::OpenError,
    file::failed,
    layout::{Geometry, Options},
    machine::{Machine, Need},
    new_file::directory_of,
    sparse::allocated_bytes,
};

/// The most replays in one start.
const ATTEMPTS_MAX: usize = 32;

/// The area grows by these fractions of its size, and from then on by the last. So all attempts together cost a few times the last one.
const GROWTH_DIVISORS: [u64; 3] = [8, 4, 2];

/// The area grows by at least this fraction, even if the machine seems to lack the memory.
const LEAST_GROWTH_DIVISOR: u64 = 16;

/// The configured sizes of a store that is being rebuilt, and what the replay has lacked.
#[derive(Debug)]
pub(super) struct Rebuild {
    configured: Geometry,
    refused_bytes: AtomicU64,
    lacks_entries: AtomicBool,
}

impl Rebuild {
    /// Records a refused allocation. `has_entry`: the index was not the reason.
    pub(super) fn record_shortage(&self, has_entry: bool, bytes: usize) {
        if has_entry {
            self.refused_bytes.fetch_add(bytes.max(1) as u64, Relaxed);
        } else {
            self.lacks_entries.store(true, Relaxed);
        }
    }
}

/// Returns the bytes that a store at `path` could take, including those that it has. An unknown amount counts as 0.
fn space_for(path: &Path, need: Need) -> u64 {
    let free = rustix::fs::statfs(directory_of(path)).map_or(0, |found| Machine::measure(&found).available(need));
    free.saturating_add(File::open(path).map_or(0, |file| allocated_bytes(&file)))
}

/// Returns the capacity for the next attempt, after this many enlargements.
fn enlarged(options: &Options, refused_bytes: u64, enlargements: usize) -> Result<u64, OpenError> {
    let capacity = options.capacity_bytes;
    let step = capacity / GROWTH_DIVISORS[enlargements.min(GROWTH_DIVISORS.len() - 1)];
    let spare = space_for(&options.path, Need::Values).saturating_sub(geometry_for(options)?.file_bytes as u64);
    Ok(capacity + step.min(spare).max(capacity / LEAST_GROWTH_DIVISOR).max(refused_bytes.min(capacity)))
}

/// Waits for memory that clients hold in the previous store. Fails unless an automatic store can get clearly more than `space`.
fn wait_for_more_than(space: u64, path: &Path) -> Result<(), OpenError> {
    let wanted = space.saturating_add(space / LEAST_GROWTH_DIVISOR);
    wait_for_release(path, || if space_for(path, Need::Essential) > wanted { Ok(()) } else { Err(does_not_fit(path)) })
}

fn does_not_fit(path: &Path) -> OpenError {
    let why = "the keys and small values of the journal do not fit. Free memory, or space in [store] directory (in a container, \
               raise --shm-size)";
    failed("reserve space for", path)(io::Error::new(io::ErrorKind::StorageFull, why))
}

impl MappedStore {
    /// Replaces the store at `options.path` by one with the journal's snapshots, and passes it to `replay`, which applies the log.
    ///
    /// `replay` should return once the store has refused anything for lack of space. Its result is then dropped, and it is called
    /// again with a larger store. [`Self::start_journal`] limits new writes to the sizes in `options`.
    pub fn rebuild<T, E: From<OpenError> + From<JournalError>>(
        options: &Options,
        journal: &Journal,
        mut replay: impl FnMut(Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let configured = geometry_for(options)?;
        let mut options = Options { entries_max: Some(configured.entries_max), ..options.clone() };
        let mut enlargements = 0;
        for attempt in 0..ATTEMPTS_MAX {
            let rebuild = Arc::new(Rebuild { configured, refused_bytes: 0.into(), lacks_entries: false.into() });
            let mut store = match Self::replace(&options) {
                // That error would advise a lower capacity.
                Err(error) if attempt > 0 && is_out_of_space(&error) => return Err(does_not_fit(&options.path).into()),
                store => store?,
            };
            store.rebuild = Some(Arc::clone(&rebuild));
            let space = space_for(&options.path, Need::Essential);
            let files = ReplayFiles::new(journal);
            let result = store.restore(journal).map_err(E::from).and_then(|()| replay(store));
            let refused_bytes = rebuild.refused_bytes.load(Relaxed);
            let lacks_entries = rebuild.lacks_entries.load(Relaxed);
            if refused_bytes == 0 && !lacks_entries {
                return result.inspect(|_| files.keep());
            }
            drop((result, files));
            if lacks_entries {
                options.entries_max = options.entries_max.map(|entries| entries * 2);
            }
            if refused_bytes > 0 && options.is_automatic() {
                wait_for_more_than(space, &options.path)?;
            } else if refused_bytes > 0 {
                options.capacity_bytes = enlarged(&options, refused_bytes, enlargements)?;
                enlargements += 1;
            }
            info!(
                capacity_bytes = options.capacity_bytes,
                entries = options.entries_max,
                "replaying the journal needs a larger store; new writes stay limited to the configured size"
            );
        }
        Err(journal.no_room(options.capacity_bytes).into())
    }

    /// Applies the configured sizes after a replay.
    pub(super) fn end_rebuild(&mut self) {
        let Some(rebuild) = self.rebuild.take() else { return };
        let Geometry { area_bytes, entries_max, .. } = rebuild.configured;
        if self.growth.is_some() {
            self.allocator.review_limit();
        } else {
            self.allocator.limit_to(area_bytes as u64);
        }
        self.index.limit_to(entries_max);
        let resident_bytes = self.allocator.used_bytes().saturating_sub(self.evictable_bytes());
        if resident_bytes > area_bytes as u64 || self.objects > entries_max {
            warn!(
                resident_bytes,
                objects = self.objects,
                "the store holds more than its settings allow, so it refuses new objects. Delete objects, or raise [store] \
                 capacity_bytes and entries_max"
            );
        }
    }
}
