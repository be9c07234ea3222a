//! A repository of encrypted, incremental backups, in a directory or on an S3 server. `DESIGN/repository.md` describes it.
//!
//! All calls block. No file changes after it is written, and only a prune removes files.

mod backup;
mod cipher;
mod error;
pub mod format;
pub mod fuzzing;
mod key_files;
mod live_blobs;
pub(crate) mod manifest;
mod manifest_writer;
mod migrate;
mod names;
mod pack;
mod pack_writer;
pub(crate) mod packs;
mod parallel;
mod process;
mod prune;
mod reclaim;
mod removals;
mod retention;
mod runs;
pub mod storage;
mod verify;

use std::sync::Arc;

pub use self::{
    backup::{BackupEvent, BackupOptions},
    error::RepositoryError,
    names::RunId,
    prune::{PruneOptions, Pruned},
    retention::Retention,
    runs::{Run, RunState},
    verify::{Finding, Verified, VerifyOptions},
};
use self::{cipher::Cipher, storage::Storage};

type Result<T, E = RepositoryError> = std::result::Result<T, E>;

/// An open repository. Clones share it.
#[derive(Clone)]
pub struct Repository {
    storage: Arc<dyn Storage>,
    cipher: Arc<Cipher>,
    /// The contents of its key files.
    locked_key: Arc<[u8]>,
}

impl Repository {
    /// Returns the place of the repository, for messages.
    pub fn location(&self) -> String {
        self.storage.location()
    }

    /// Returns the same repository, reached in another way. That saves the slow check of the passphrase.
    #[must_use]
    pub fn with_storage(&self, storage: Arc<dyn Storage>) -> Self {
        Self { storage, ..self.clone() }
    }
}
