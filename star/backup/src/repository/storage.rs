//! The places that can hold a repository.

mod directory;
mod s3;

use std::ops::Range;

use bytes::Bytes;

pub use self::{
    directory::DirectoryStorage,
    s3::{S3Options, S3Storage},
};

/// A file that is being written, or whose writer was killed, has this in its name.
pub const TEMPORARY_MARK: &str = ".tmp-";

/// An entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileInfo {
    /// The whole name, with slashes between its parts.
    pub name: String,
    /// The length in bytes.
    pub size: u64,
    /// The time of its write, in milliseconds since 1970.
    pub modified_ms: u64,
    /// A number that changes if the file is written again.
    pub stamp: u64,
}

/// Why a storage has failed. The message names the place, the cause and the next step, and no secret.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StorageError(pub String);

/// A set of files. Every call sees the effects of all calls that have returned, and retries transient failures itself.
pub trait Storage: Send + Sync {
    /// Returns the place, for messages.
    fn location(&self) -> String;

    /// Writes a new file atomically and durably. No name is written twice with different bytes.
    fn put(&self, name: &str, bytes: Bytes) -> Result<(), StorageError>;

    /// Returns the part of a file that lies in `range`; `None` if there is no such file. What the storage has lost is zeros, or missing.
    fn get(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, StorageError>;

    /// Passes each file whose name starts with `prefix` to `visit`, in any order, until that returns `false`.
    fn list(&self, prefix: &str, visit: &mut dyn FnMut(FileInfo) -> bool) -> Result<(), StorageError>;

    /// Removes a file durably, if it exists.
    fn delete(&self, name: &str) -> Result<(), StorageError>;

    /// Returns all files whose names start with `prefix`, in ascending order.
    fn list_all(&self, prefix: &str) -> Result<Vec<FileInfo>, StorageError> {
        let mut files = Vec::new();
        self.list(prefix, &mut |file| {
            files.push(file);
            true
        })?;
        files.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(files)
    }
}
