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

use std::{fs::File, io, path::Path};

use crate::{
    error::OpenError,
    file::failed,
    layout::Options,
    machine::{Machine, Need},
    sparse::allocated_bytes,
    table::{growth::geometry_for, new_file::directory_of, previous_store::wait_for_release},
};

/// The most replays in one start.
pub(super) const ATTEMPTS_MAX: usize = 32;

/// The area grows by these fractions of its size, and from then on by the last. So all attempts together cost a few times the last one.
const GROWTH_DIVISORS: [u64; 3] = [8, 4, 2];

/// The area grows by at least this fraction, even if the machine seems to lack the memory.
const LEAST_GROWTH_DIVISOR: u64 = 16;

/// Returns the bytes that a store at `path` could take, including those that it has. An unknown amount counts as 0.
pub(super) fn space_for(path: &Path, need: Need) -> u64 {
    let free = rustix::fs::statfs(directory_of(path)).map_or(0, |found| Machine::measure(&found).available(need));
    free.saturating_add(File::open(path).map_or(0, |file| allocated_bytes(&file)))
}

/// Returns the capacity for the next attempt, after this many enlargements.
pub(super) fn enlarged(options: &Options, refused_bytes: u64, enlargements: usize) -> Result<u64, OpenError> {
    let capacity = options.capacity_bytes;
    let step = capacity / GROWTH_DIVISORS[enlargements.min(GROWTH_DIVISORS.len() - 1)];
    let spare = space_for(&options.path, Need::Values).saturating_sub(geometry_for(options)?.file_bytes as u64);
    Ok(capacity + step.min(spare).max(capacity / LEAST_GROWTH_DIVISOR).max(refused_bytes.min(capacity)))
}

/// Waits for memory that clients hold in the previous store. Fails unless an automatic store can get clearly more than `space`.
pub(super) fn wait_for_more_than(space: u64, path: &Path) -> Result<(), OpenError> {
    let wanted = space.saturating_add(space / LEAST_GROWTH_DIVISOR);
    wait_for_release(path, || if space_for(path, Need::Essential) > wanted { Ok(()) } else { Err(does_not_fit(path)) })
}

pub(super) fn does_not_fit(path: &Path) -> OpenError {
    let why = "the keys and small values of the journal do not fit. Free memory, or space in [store] directory (in a container, \
               raise --shm-size)";
    failed("reserve space for", path)(io::Error::new(io::ErrorKind::StorageFull, why))
}
