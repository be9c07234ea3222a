//! The errors that end a backup or a restore.

use std::io;

use star_client::{ClientError, Version};

/// Why a backup or a restore could not continue. `name` is the file's name, as the caller gave it.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Error {
    /// The file has no part of a backup.
    #[error("{name} is not a Star backup")]
    NotABackup { name: String },
    /// A later release wrote the file.
    #[error("{name} has a backup format that this version of Star does not support")]
    NewerFormat { name: String },
    /// A file of format 1 or 2 lacks its end, and so its only checksum.
    #[error("{name} is truncated: the end marker is missing")]
    Truncated { name: String },
    /// A file of format 1 or 2 is damaged at an unknown place.
    #[error("{name} is damaged: it has an invalid record or a wrong checksum")]
    Damaged { name: String },
    /// A file of format 1 or 2 continues after its end.
    #[error("{name} has trailing data after the end of the backup")]
    TrailingData { name: String },
    /// Two reads of the file gave different bytes.
    #[error("{name} has changed since it was checked, or its disk is failing")]
    Changed { name: String },
    /// The file cannot be read.
    #[error("cannot read {name}: {error}")]
    Read { name: String, error: io::Error },
    /// The file cannot be written.
    #[error("cannot write {name}: {error}")]
    Write { name: String, error: io::Error },
    /// A [`Value`](crate::restore::Value) that was readable before is unreadable now.
    #[error("its value is no longer readable in the source")]
    UnreadableValue,
    /// The backup has a version that no restore can exceed.
    #[error("the backup has version {0}, which is too high to continue from")]
    VersionTooHigh(Version),
    /// No server reports the cluster's state.
    #[error("cannot read the cluster's state: no server with a lease answers")]
    NoClusterState,
    /// A repository cannot be used.
    #[error(transparent)]
    Repository(#[from] crate::repository::RepositoryError),
    /// A request to the cluster failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The object of `key` cannot be read from the cluster.
    #[error("cannot read {}: {error}", crate::describe(.key))]
    ReadObject { key: String, error: ClientError },
    /// The object of `key` cannot be restored.
    #[error("cannot restore {}: {error}", crate::describe(.key))]
    RestoreObject { key: String, error: Box<Error> },
}
