//! [`Cache`]: copies of large objects in a local directory, which all processes of a user map.
//!
//! `DESIGN/decisions/0074-a-cache-is-a-directory.md` has the rules.

mod directory;
mod download;
mod entry;
mod eviction;
mod file_system;
mod folder;
mod held_file;
mod queue;
mod read;
mod records;

use std::{
    env, io,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use serde::Serialize;
use star_core::size::parse_size;

pub(crate) use self::read::CacheRead;
use self::{directory::Directory, entry::Entry};
pub use self::{
    entry::{CachedFile, ContentId},
    folder::{Folder, FolderFile},
    read::{ContentLabel, SharedObject},
};
use crate::StarClient;

const DIRECTORY_VARIABLE: &str = "STAR_CACHE_DIR";
const SIZE_VARIABLE: &str = "STAR_CACHE_SIZE";

/// A directory in which the processes of one Unix user share copies of large objects. Set it as [`Options::cache`](crate::Options::cache).
///
/// Each read still asks a server for the current version, so it stays linearizable and needs the key's rights. A machine fetches each
/// version once, and its processes map that file. If the cache cannot be used, a read returns a private copy, and one warning is logged.
///
/// ```no_run
/// use star_client::{BlockingClient, Cache, Options};
///
/// let options = Options { cache: Some(Cache::from_environment()?), ..Options::default() };
/// let client = BlockingClient::connect(&["10.0.0.1:7000".to_owned()], options)?;
/// let weights = client.get_ref("weights")?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Cache {
    directory: PathBuf,
    /// `None` for half of the space that is available to the cache.
    bytes_max: Option<u64>,
    warning: Arc<Warning>,
}

/// The first reason for which a read could not use the cache.
#[derive(Debug, Default)]
struct Warning {
    text: OnceLock<String>,
    is_taken: AtomicBool,
}

/// The contents of a [`Cache`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct CacheUsage {
    /// The number of files, including downloads in progress.
    pub files: u64,
    /// Their bytes, each file rounded up to 4 KiB.
    pub bytes: u64,
    /// The files that a process maps, downloads or uses by their path. They are never evicted.
    pub files_in_use: u64,
    /// The bytes of those.
    pub bytes_in_use: u64,
    /// The size limit.
    pub bytes_max: u64,
}

/// The error of a call of [`Cache`]. Reads never fail because of the cache.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CacheError {
    /// The size limit in the environment is invalid.
    #[error("{SIZE_VARIABLE} is invalid: {0}")]
    InvalidSize(String),
    /// The directory cannot be used, or has no space.
    #[error(
        "cannot use the cache in {}: {cause}. {DIRECTORY_VARIABLE} and {SIZE_VARIABLE} set its place and its size",
        .directory.display()
    )]
    Unusable {
        /// The cache's directory.
        directory: PathBuf,
        /// What failed.
        cause: io::Error,
    },
}

impl Cache {
    /// Returns the cache in `$STAR_CACHE_DIR`, `$XDG_CACHE_HOME/star` or `~/.cache/star`, with the limit `$STAR_CACHE_SIZE`.
    pub fn from_environment() -> Result<Self, CacheError> {
        let cache = Self::in_directory(Self::default_directory());
        let Some(text) = env::var_os(SIZE_VARIABLE).filter(|text| !text.is_empty()) else { return Ok(cache) };
        Ok(cache.with_bytes_max(parse_size(&text.to_string_lossy()).map_err(CacheError::InvalidSize)?))
    }

    /// Returns the directory that [`Self::from_environment`] chooses.
    #[doc(hidden)]
    pub fn default_directory() -> PathBuf {
        let path_in = |name: &str| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        path_in(DIRECTORY_VARIABLE).unwrap_or_else(|| {
            let caches = path_in("XDG_CACHE_HOME").filter(|path| path.is_absolute());
            caches.or_else(|| Some(env::home_dir()?.join(".cache"))).unwrap_or_else(env::temp_dir).join("star")
        })
    }

    /// Returns the cache in a directory, which is created when it is first needed. It may take half of the available space.
    pub fn in_directory(directory: impl AsRef<Path>) -> Self {
        let given = directory.as_ref();
        // Service managers and container files do not expand `~`.
        let in_home = given.strip_prefix("~").ok().and_then(|rest| Some(env::home_dir()?.join(rest)));
        let directory = in_home.or_else(|| std::path::absolute(given).ok()).unwrap_or_else(|| given.to_owned());
        Self { directory, bytes_max: None, warning: Arc::default() }
    }

    /// Returns this cache with a size limit. To stay below it, a download evicts the files that were not used for longest.
    #[must_use]
    pub fn with_bytes_max(self, bytes_max: u64) -> Self {
        Self { bytes_max: Some(bytes_max), ..self }
    }

    /// Returns the cache's directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the size limit, if one was set.
    pub fn bytes_max(&self) -> Option<u64> {
        self.bytes_max
    }

    /// Returns what the cache holds for this user. It blocks while it reads the directory.
    pub fn usage(&self) -> Result<CacheUsage, CacheError> {
        self.with_directory(|directory| eviction::usage(&directory.lock()?, self.bytes_max))
    }

    /// Removes all files of this user that are not in use, and returns what remains. It blocks meanwhile.
    pub fn clear(&self) -> Result<CacheUsage, CacheError> {
        self.with_directory(|directory| {
            let locked = directory.lock()?;
            eviction::clear(&locked)?;
            records::trim(&locked, 0)?;
            eviction::usage(&locked, self.bytes_max)
        })
    }

    /// Returns the warning that a read could not use the cache, to one caller only.
    #[doc(hidden)]
    pub fn take_warning(&self) -> Option<String> {
        self.warning.text.get().filter(|_| !self.warning.is_taken.swap(true, Ordering::Relaxed)).cloned()
    }

    fn with_directory<T>(&self, work: impl FnOnce(&Directory) -> io::Result<T>) -> Result<T, CacheError> {
        Directory::create(&self.directory).and_then(|directory| work(&directory)).map_err(|cause| self.unusable(cause))
    }

    fn unusable(&self, cause: io::Error) -> CacheError {
        CacheError::Unusable { directory: self.directory.clone(), cause }
    }

    fn warn_once(&self, error: &CacheError) {
        let text = format!("this process makes private copies, because it {error}");
        if self.warning.text.set(text.clone()).is_ok() {
            tracing::warn!("{text}");
        }
    }

    /// Returns a folder with these files. It blocks while it writes those that the cache lacks.
    #[doc(hidden)]
    pub fn folder(&self, files: &[FolderFile<'_>]) -> Result<Folder, CacheError> {
        self.with_directory(|directory| folder::create(self, directory, files))
            .inspect_err(|error| self.warn_once(error))
    }

    /// Returns the cached file with the bytes of `file`, whose path is ignored. It blocks while it writes that.
    #[doc(hidden)]
    pub fn store(&self, file: &FolderFile<'_>) -> Result<CachedFile, CacheError> {
        let stored = folder::store(self, &Directory::below(&self.directory), file);
        stored.map_err(|cause| self.unusable(cause)).inspect_err(|error| self.warn_once(error))
    }

    /// Returns the id of a client's cluster, which is a part of the names of its cached files.
    #[doc(hidden)]
    pub fn cluster_of(client: &StarClient) -> Option<String> {
        client.router().servers().directory().cluster.as_ref().map(|state| state.cluster.clone())
    }

    /// Returns a cached file, without asking a server.
    #[doc(hidden)]
    pub fn open(&self, id: &ContentId, size: u64) -> Result<Option<CachedFile>, CacheError> {
        let opened = Entry::by_id(id, size).and_then(|entry| entry.open(&Directory::below(&self.directory)));
        opened.map_err(|cause| self.unusable(cause))
    }

    /// Stores a small record, such as a revision's manifest, in a group.
    #[doc(hidden)]
    pub fn save_record(&self, group: &str, record: &[u8]) -> Result<(), CacheError> {
        self.with_directory(|directory| records::save(directory, group, record))
    }

    /// Returns the records of a group, the last saved one first.
    #[doc(hidden)]
    pub fn records(&self, group: &str) -> Result<Vec<Vec<u8>>, CacheError> {
        records::read(&Directory::below(&self.directory), group).map_err(|cause| self.unusable(cause))
    }
}
