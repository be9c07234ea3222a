//! The writes that a disaster recovery has given new versions.
//!
//! A star may give an object a new version only in the turn in which it resumes, and only one of a later recovery. The checks of agreement
//! and of the history use the first version of such a write. Any other change of a version fails them.

use star_core::{
    collections::Map,
    ids::{Epoch, Version},
    key::Key,
};

use super::Seen;
use crate::history::Record;

/// The generations of versions that a disaster recovery skips.
const RECOVERY_GENERATIONS: u32 = 1024;

/// The first versions of renumbered writes, by the hash of the key and the new version.
#[derive(Clone, Debug, Default)]
pub(crate) struct FirstVersions(Map<(u64, Version), Version>);

/// Finds the renumbered writes.
#[derive(Debug, Default)]
pub(crate) struct Renumbered {
    /// The highest version of each value, by foundation and the hashes of key and value.
    latest: Map<(Epoch, u64, u64), Version>,
    pub(crate) first: FirstVersions,
}

impl Renumbered {
    /// Records a committed object, and returns the first version of its write.
    pub(crate) fn observe(&mut self, seen: &Seen<'_>, is_resuming: bool) -> Version {
        let key = seen.key.hash();
        if let Some(first) = self.first.0.get(&(key, seen.version)) {
            return *first;
        }
        let recovery = |version: Version| version.generation() / RECOVERY_GENERATIONS;
        let latest = self.latest.entry((seen.founded, key, seen.hash)).or_insert(seen.version);
        if is_resuming && recovery(*latest) < recovery(seen.version) {
            self.first.0.insert((key, seen.version), *latest);
            return *latest;
        }
        *latest = seen.version.max(*latest);
        seen.version
    }
}

impl FirstVersions {
    /// Returns the first version of the write that has given `key` this version.
    pub(crate) fn get(&self, key: &Key, version: Version) -> Version {
        self.0.get(&(key.hash(), version)).copied().unwrap_or(version)
    }

    /// Returns an operation as if no write had been renumbered.
    pub(crate) fn translate<'a>(&self, record: Record<'a>) -> Record<'a> {
        let key = Key::new(&*record.key);
        let first = |version: Version| self.get(&key, version);
        let version = record.version.map(first);
        let mut if_version = record.if_version.map(first);
        // A condition on the former version has rightly failed. That still shows which write the key had.
        if !record.ok && record.version != record.if_version && version == if_version {
            if_version = Some(Version(0));
        }
        Record { version, if_version, ..record }
    }
}
