//! Guards, which make servers refuse native writes in a bucket that has rules. `DESIGN/s3.md` describes them.
//!
//! A guard is an internal key in each shard. It references a run without chunks, whose id derives from the bucket's name. So a
//! [`Catalog`](super::Catalog) knows of it, even while the key is only on disk.

use xxhash_rust::xxh3::xxh3_64;

use super::{INTERNAL_PREFIX, RunId, salted};
use crate::{ids::StarId, key::Key};

/// The upper half of the run id of every guard. It is stored.
const GUARD_MARK: u128 = 0x9d4e_61b7_c2a8_f053;

/// The guard of one bucket.
#[derive(Clone, Copy, Debug)]
pub struct Guard<'a> {
    /// The bucket's name.
    pub bucket: &'a str,
}

impl<'a> Guard<'a> {
    /// Returns the guard that would cover a key; `None` if the key can be in no bucket.
    pub fn of(key: &'a str) -> Option<Self> {
        key.split_once('/').map(|(bucket, _)| Self { bucket })
    }

    /// Returns the run that it references.
    pub fn run(self) -> RunId {
        RunId::from(GUARD_MARK << 64 | u128::from(xxh3_64(self.bucket.as_bytes())))
    }

    /// Returns its key in a shard.
    pub fn key(self, star: StarId, stars: u16) -> Key {
        salted(format!("{INTERNAL_PREFIX}g{}/", self.bucket), star, stars)
    }

    /// Returns whether a key is that of a guard.
    pub fn is_key(key: &str) -> bool {
        key.strip_prefix(INTERNAL_PREFIX).is_some_and(|name| name.starts_with('g'))
    }

    /// Returns whether a run's id is reserved for guards.
    pub fn is_run(run: RunId) -> bool {
        u128::from(run) >> 64 == GUARD_MARK
    }
}
