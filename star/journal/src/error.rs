//! Why a journal cannot be used, and what to do about it.

use std::{
    io,
    path::{Path, PathBuf},
};

/// A journal was refused. Nothing was changed in it.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The operating system said no.
    #[error("cannot {action} {}, a part of the server's journal: {source}", path.display())]
    Io {
        /// What was tried, as a verb.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// What was acknowledged is not all there, or cannot be read.
    #[error("the journal {} is damaged: {what}", path.display())]
    Damaged {
        /// The file or directory.
        path: PathBuf,
        /// What is wrong.
        what: String,
    },
    /// It is sound, but its server cannot go on from it as it is.
    #[error("the server cannot go on from its journal {}: {what}", path.display())]
    Unusable {
        /// The directory.
        path: PathBuf,
        /// Why, and what to do.
        what: String,
    },
    /// A newer program wrote it.
    #[error(
        "{} was written by a newer version of Star, whose format this one does not know. It was left as it was: start the newer \
         version",
        path.display()
    )]
    NewerFormat {
        /// The file.
        path: PathBuf,
    },
    /// Another process writes it.
    #[error("the journal {} is in use by another process; stop that server first", path.display())]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// The store is smaller than what the journal holds.
    #[error(
        "the journal {} holds more than the store has room for, {capacity_bytes} bytes. Raise [store] capacity_bytes",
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
    /// Turns what the system said into an error that names the file.
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }
}
