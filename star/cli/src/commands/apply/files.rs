//! Reads the file of `star apply`, and the secrets and policies that it names.

use std::{
    env, fmt, io,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

use star_core::{bounded, config::expand_home};
use star_import::site::{FILE_BYTES_MAX, FileError, Inputs, Site};

use super::NOTHING_CHANGED;
use crate::{error::CliError, output};

/// The place of the file.
pub(super) struct SiteFile {
    /// `None` for stdin.
    path: Option<PathBuf>,
}

impl SiteFile {
    pub(super) fn new(path: &Path) -> Self {
        Self { path: (path != Path::new("-")).then(|| path.to_owned()) }
    }

    pub(super) fn parse(&self) -> Result<Site, CliError> {
        let bytes = match &self.path {
            Some(path) => bounded::read_file(path, FILE_BYTES_MAX),
            None => bounded::read(io::stdin(), FILE_BYTES_MAX),
        };
        let bytes = bytes.map_err(|error| CliError::usage(format!("cannot read {self}: {error}")))?;
        Site::parse(&bytes, self).map_err(|error| self.invalid(&error))
    }

    /// Resolves a path in the file. For stdin or a pipe, it is relative to the working directory.
    pub(super) fn resolve(&self, path: &str) -> PathBuf {
        let is_descriptor = |own: &Path| own.starts_with("/dev/fd") || own == Path::new("/dev/stdin");
        let directory = self.path.as_deref().filter(|own| own.is_file() && !is_descriptor(own)).and_then(Path::parent);
        directory.unwrap_or(Path::new("")).join(expand_home(path.into()))
    }

    pub(super) fn invalid(&self, error: &FileError) -> CliError {
        self.error_at(error.line, &error.message)
    }

    /// Returns the error for a line that is found before any change.
    pub(super) fn error_at(&self, line: usize, why: &str) -> CliError {
        CliError::usage(format!("{self}, line {line}: {}", output::printable(why))).hint(NOTHING_CHANGED)
    }
}

impl fmt::Display for SiteFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.path.as_deref().unwrap_or(Path::new("stdin")).display())
    }
}

impl Inputs for SiteFile {
    fn file(&self, path: &str) -> io::Result<Vec<u8>> {
        bounded::read_file(&self.resolve(path), FILE_BYTES_MAX)
    }

    fn variable(&self, name: &str) -> Option<Vec<u8>> {
        env::var_os(name).map(OsStringExt::into_vec)
    }
}
