//! Exactly once: every write of the workload has a value of its own, so a value under two versions of its key is a
//! request that took effect twice.

use star_core::{
    collections::Map,
    ids::{Epoch, Version},
    object::is_internal,
};

use super::Seen;

/// The generations of versions that a disaster recovery skips.
const RECOVERY_GENERATIONS: u32 = 1024;

/// The version of each value that was ever committed, by foundation, recovery and the hashes of key and value.
#[derive(Debug, Default)]
pub(crate) struct ExactlyOnce {
    versions: Map<(Epoch, u32, u64, u64), Version>,
    separates_recoveries: bool,
}

impl ExactlyOnce {
    /// The last writes of a stale log get new versions, while a learner may still hold the old ones. So each recovery's versions are
    /// compared only among themselves. No request is retried across such a disaster.
    pub(crate) fn after_lossy_disaster() -> Self {
        Self { separates_recoveries: true, ..Self::default() }
    }

    pub(crate) fn check(&mut self, seen: &Seen<'_>) -> Result<(), String> {
        // Two renewals of a hold can get the same deadline.
        if is_internal(seen.key.as_str()) {
            return Ok(());
        }
        let recovery = if self.separates_recoveries { seen.version.generation() / RECOVERY_GENERATIONS } else { 0 };
        let version =
            *self.versions.entry((seen.founded, recovery, seen.key.hash(), seen.hash)).or_insert(seen.version);
        if version == seen.version {
            return Ok(());
        }
        let value = String::from_utf8_lossy(seen.value);
        Err(format!(
            "exactly once: key {}: {value:?} was written as version {version} and again as version {} (seen at server {})",
            seen.key, seen.version, seen.server
        ))
    }
}
