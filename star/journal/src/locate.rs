//! Tells tests in which file, and at which offset, a journal has a value.

use std::path::PathBuf;

use star_core::Key;

use crate::{Journal, Stored, directory::Name};

impl Journal {
    /// Returns the file and the offset of bytes that this journal has lent from its log or a snapshot file.
    pub fn locate_bytes(&self, bytes: &[u8]) -> Option<(PathBuf, u64)> {
        let logs = self.log.segments.iter().map(|segment| (Name::Log(segment.number), &segment.contents));
        let snapshots = self.snapshots.iter().map(|snapshot| (Name::Snapshot(snapshot.star), &snapshot.contents));
        let (name, contents) = logs.chain(snapshots).find(|(_, file)| file.as_ptr_range().contains(&bytes.as_ptr()))?;
        Some((self.directory.path_of(name), (bytes.as_ptr().addr() - contents.as_ptr().addr()) as u64))
    }

    /// Returns the file and the offset of a value in the value log, unless that file is gone.
    pub fn locate_stored(&self, key: &Key, stored: Stored) -> Option<(PathBuf, u64)> {
        let offset = u64::from(stored.spot.at) + key.len() as u64;
        self.values.contains(stored, key.len()).then(|| (self.values.path_of(stored.spot.file), offset))
    }
}
