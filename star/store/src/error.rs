//! Why a store file cannot be made or opened, and what to do about it.

use std::{io, path::PathBuf};

/// What each refusal of a store ends with.
const WAY_OUT: &str =
    "The file is unchanged. To discard its objects and start empty, start the server once with --lose-objects";

/// What an [`OpenError`] says of the place where the store should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtPath {
    /// There is no file: [`crate::MappedStore::create`] makes one, and nothing is lost.
    Nothing,
    /// There is a file that cannot be used as it is. It was left alone. [`crate::MappedStore::replace`] gives it up.
    Refused,
    /// Nobody knows: the system, the options or another process are in the way. Losing the objects would not help.
    Unknown,
}

/// A store file was refused. Nothing was changed in it.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The options are not possible.
    #[error("invalid object store options: {0}")]
    Options(String),
    /// The operating system said no.
    #[error("cannot {action} {}: {source}{}", path.display(), advice(source))]
    Io {
        /// What was tried, as a verb.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// The file is something else; it is never replaced.
    #[error(
        "{} is not an object store file. Star never replaces such a file: move it away, or change store.directory",
        path.display()
    )]
    Foreign {
        /// The file.
        path: PathBuf,
    },
    /// The file ends too early.
    #[error(
        "the object store {} is truncated: it has {found_bytes} of {wanted_bytes} bytes. {WAY_OUT}",
        path.display()
    )]
    Truncated {
        /// The file.
        path: PathBuf,
        /// How long it should be.
        wanted_bytes: u64,
        /// How long it is.
        found_bytes: u64,
    },
    /// The file has a format that this program does not know yet.
    #[error(
        "the object store {} has format {found}, which is newer than this program's format {known}. To keep the objects, \
         use the release that wrote it. {WAY_OUT}",
        path.display()
    )]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// The file's format.
        found: u64,
        /// The newest format that is known here.
        known: u32,
    },
    /// The file has a format that a server must convert first, or one that cannot be converted.
    #[error(
        "the object store {} has format {found}, which is older than this program's format {known}. {}",
        path.display(),
        if crate::migrate::converts(*found) { "Upgrade and restart its server, which converts the file" } else { WAY_OUT }
    )]
    OlderFormat {
        /// The file.
        path: PathBuf,
        /// The file's format.
        found: u64,
        /// The oldest format that is known here.
        known: u32,
    },
    /// The header contradicts itself.
    #[error("the header of the object store {} is damaged: its {what} is invalid. {WAY_OUT}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        what: &'static str,
    },
    /// The file is sound but belongs to another cluster, or to one with another number of stars.
    #[error(
        "the object store {} was created with {what} = {found}, but the configuration has {wanted}. Set {what} to {found} to keep the \
         objects. {WAY_OUT}",
        path.display()
    )]
    Mismatch {
        /// The file.
        path: PathBuf,
        /// The setting, by its section and name.
        what: &'static str,
        /// Its value in the options.
        wanted: String,
        /// Its value in the file.
        found: String,
    },
    /// Another process writes the file.
    #[error("the object store {} is in use by the server with pid {pid}; stop that server first", path.display())]
    InUse {
        /// The file.
        path: PathBuf,
        /// The process that says it is the writer; 0 if it did not say.
        pid: u64,
    },
    /// The file was last written before the machine started, so its lease means nothing (readers only).
    #[error("{} was last served before this machine booted; start its server, then open it again", path.display())]
    OldBoot {
        /// The file.
        path: PathBuf,
    },
    /// A time namespace may have shifted the server's clock or this process's, and the system does not say by how much
    /// (readers only).
    #[error(
        "cannot check the lease in {}: the clock offset between this process and the server is unknown. Read over TCP, or run both in \
         the same time namespace",
        path.display()
    )]
    OtherClock {
        /// The file.
        path: PathBuf,
    },
    /// Another user could have put the file there.
    #[error("refusing to use {}, because another user could have put it there: {why}", path.display())]
    Untrusted {
        /// The file.
        path: PathBuf,
        /// What gives another user the power, and how to take it away.
        why: String,
    },
    /// The directory of the store belongs to another user, who could exchange the files in it (servers only).
    #[error(
        "the store directory {} belongs to user {owner}, who could replace the objects in it. Set store.directory to a directory \
         of your own",
        directory.display()
    )]
    ForeignDirectory {
        /// The directory.
        directory: PathBuf,
        /// Who owns it, as the number of the user.
        owner: u32,
    },
}

/// Names the next step for an error of the operating system, where there is one.
fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            ". Run as the user who owns it, or set store.directory to a directory of your own"
        }
        _ => "",
    }
}

impl OpenError {
    /// Tells a store that is there and was left alone from a file that is not there, and both from what says nothing of it.
    pub fn at_path(&self) -> AtPath {
        match self {
            Self::Io { action: "open", source, .. } if source.kind() == io::ErrorKind::NotFound => AtPath::Nothing,
            Self::Foreign { .. }
            | Self::Truncated { .. }
            | Self::NewerFormat { .. }
            | Self::OlderFormat { .. }
            | Self::Damaged { .. }
            | Self::Mismatch { .. } => AtPath::Refused,
            _ => AtPath::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_of_another_user_names_the_setting_to_change() {
        let text =
            |kind: io::ErrorKind| OpenError::Io { action: "make", path: "/x".into(), source: kind.into() }.to_string();
        assert!(text(io::ErrorKind::PermissionDenied).contains("store.directory"));
        assert!(!text(io::ErrorKind::NotFound).contains("store.directory"));
    }
}
