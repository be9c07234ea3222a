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
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use tracing::{info, warn};

use super::{MappedStore, growth::geometry_for};
use crate::{
    error::OpenError,
    file::failed,
    journal::{Journal, JournalError},
    layout::{Geometry, Options},
};

/// The most replays in one start. The file may double with each.
const ATTEMPTS_MAX: usize = 24;

/// The area grows by at least this fraction of its size.
const GROWTH_DIVISOR: u64 = 8;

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

    /// Returns the options for the next attempt, or `None` if nothing was refused.
    fn grown(&self, options: &Options) -> Option<Options> {
        let refused_bytes = self.refused_bytes.load(Relaxed);
        let lacks_entries = self.lacks_entries.load(Relaxed);
        let mut grown = options.clone();
        if refused_bytes > 0 {
            let capacity = options.capacity_bytes;
            grown.capacity_bytes += refused_bytes.clamp(capacity / GROWTH_DIVISOR, capacity);
        }
        if lacks_entries {
            grown.entries_max = options.entries_max.map(|entries| entries * 2);
        }
        (refused_bytes > 0 || lacks_entries).then_some(grown)
    }
}

impl MappedStore {
    /// Replaces the store at `options.path` by one with the journal's snapshots, and passes it to `replay`, which applies the log.
    ///
    /// If the store refuses anything for lack of space, the result of `replay` is dropped, and it is called again with a larger
    /// store. [`Self::start_journal`] then limits new writes to the sizes in `options`.
    pub fn rebuild<T, E: From<OpenError> + From<JournalError>>(
        options: &Options,
        journal: &Journal,
        mut replay: impl FnMut(Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let configured = geometry_for(options)?;
        let mut options = Options { entries_max: Some(configured.entries_max), ..options.clone() };
        for _ in 0..ATTEMPTS_MAX {
            let rebuild = Arc::new(Rebuild { configured, refused_bytes: 0.into(), lacks_entries: false.into() });
            let mut store = Self::replace(&options)?;
            store.rebuild = Some(Arc::clone(&rebuild));
            let result = store.restore(journal).map_err(E::from).and_then(|()| replay(store));
            let Some(grown) = rebuild.grown(&options) else { return result };
            if options.is_automatic() && rebuild.refused_bytes.load(Relaxed) > 0 {
                let why = "the keys and small values of the journal do not fit. Free memory, or space in [store] directory (in a \
                           container, raise --shm-size)";
                return Err(failed("reserve space for", &options.path)(io::Error::new(
                    io::ErrorKind::StorageFull,
                    why,
                ))
                .into());
            }
            options = grown;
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
