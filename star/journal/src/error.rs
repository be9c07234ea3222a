//! The errors of opening or starting a journal (write-ahead log and snapshots), and the reports of damage found in its files.

use std::{
    io,
    path::{Path, PathBuf},
};

/// The reason why a journal cannot be used. Its files are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// A system call failed.
    #[error("cannot {action} {}, a part of the server's journal: {source}", path.display())]
    Io {
        /// What was tried, as a verb.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The kernel's error.
        source: io::Error,
    },
    /// The operator has marked the journal as unusable, or a tool found damage in it.
    #[error("the journal {} is damaged: {what}", path.display())]
    Damaged {
        /// The file or directory.
        path: PathBuf,
        /// What is wrong.
        what: String,
    },
    /// The journal is intact, but the server cannot recover from it.
    #[error("the server cannot recover from its journal {}: {what}", path.display())]
    Unusable {
        /// The directory.
        path: PathBuf,
        /// Why, and what to do.
        what: String,
    },
    /// A file has a format that this program does not know yet.
    #[error(
        "{} has a newer format than this program reads. The journal is unchanged: start the newer release of Star that wrote it",
        path.display()
    )]
    NewerFormat {
        /// The file.
        path: PathBuf,
    },
    /// Another process has locked the journal.
    #[error("the journal {} is in use by another process; stop that server first", path.display())]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// The store is smaller than what the journal holds.
    #[error(
        "the journal {} does not fit into a store of {capacity_bytes} bytes. Raise [store] capacity_bytes",
        path.display()
    )]
    NoRoom {
        /// The directory.
        path: PathBuf,
        /// The store's size.
        capacity_bytes: u64,
    },
}

impl JournalError {
    /// Returns a function that adds the action and the path to an I/O error.
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }
}

/// The kind of file that is damaged, and what is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamageKind {
    /// Batches of the log are lost.
    Log,
    /// A star's snapshot is unusable.
    Snapshot(star_core::StarId),
    /// A value file that a snapshot references is missing or short.
    Values,
    /// A file has bad bytes, but nothing is lost.
    Corrected,
}

/// One damaged place in a journal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} is damaged at byte {offset}: {what}", path.display())]
pub struct Damage {
    /// What is lost.
    pub kind: DamageKind,
    /// The file, which may be missing.
    pub path: PathBuf,
    /// The byte at which the damage begins, as far as that is known.
    pub offset: u64,
    /// What is wrong.
    pub what: String,
}

impl Damage {
    pub(crate) fn new(kind: DamageKind, path: PathBuf, offset: usize, what: impl Into<String>) -> Self {
        Self { kind, path, offset: offset as u64, what: what.into() }
    }
}
