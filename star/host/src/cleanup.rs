//! Removes the files of a server that has ended.

use std::{os::unix::fs::MetadataExt, path::Path};

use tracing::warn;

/// Which file is at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    pub(crate) fn of(path: &Path) -> Option<Self> {
        std::fs::metadata(path).ok().map(|found| Self { device: found.dev(), inode: found.ino() })
    }
}

/// Removes the store of a server that has ended, unless another process has put its own file there.
pub(crate) fn remove_store(path: &Path, ours: Option<FileId>) {
    if ours.is_none() || FileId::of(path) != ours {
        return;
    }
    if let Err(error) = std::fs::remove_file(path) {
        warn!(path = %path.display(), %error, "cannot remove the store file");
    }
}

/// Removes the journal of a server that does not come back.
pub(crate) fn remove_journal(directory: &Path) {
    if let Err(error) = star_journal::remove(directory) {
        warn!(directory = %directory.display(), %error, "cannot remove the journal");
    }
}
