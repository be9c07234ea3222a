//! The name of a cached file, and its mapping.

use std::{
    fs::{self, File, Metadata},
    io,
    ops::Deref,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use ring::digest::{SHA256, digest};
use rustix::process::geteuid;
use serde::Serialize;
use star_core::{Clock, hex::hex};
use star_objstore::{FileMapping, PrivateFileMapping, map_immutable, map_immutable_privately};

use super::{
    directory::{Directory, is_acquired, unless_missing},
    held_file::HeldFile,
};

type Sha256 = [u8; 32];

pub(super) fn sha256(bytes: &[u8]) -> Sha256 {
    digest(&SHA256, bytes).as_ref().try_into().expect("a digest has 32 bytes")
}

/// What identifies the bytes of the objects that have one [`ContentLabel`](super::ContentLabel), also without a server.
#[derive(Clone, Debug)]
pub struct ContentId {
    /// The id of their cluster, from [`Cache::cluster_of`](super::Cache::cluster_of).
    pub cluster: Option<String>,
    /// The label's scope.
    pub scope: String,
    /// The label's value.
    pub value: String,
}

/// Identifies the bytes of a cached file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    /// What `digest` is the hash of.
    kind: &'static str,
    digest: Sha256,
    pub(super) size: u64,
}

impl Entry {
    pub(super) fn by_content(bytes: &[u8], is_executable: bool) -> Self {
        Self {
            kind: if is_executable { "executable" } else { "bytes" },
            digest: sha256(bytes),
            size: bytes.len() as u64,
        }
    }

    pub(super) fn by_id(id: &ContentId, size: u64) -> io::Result<Self> {
        Self::by_description(&(&id.cluster, &id.scope, &id.value), size)
    }

    /// `description` must differ for any two objects with different bytes.
    pub(super) fn by_description(description: &impl Serialize, size: u64) -> io::Result<Self> {
        Ok(Self { kind: "object", digest: sha256(&serde_json::to_vec(&(description, size))?), size })
    }

    pub(super) fn name(&self) -> String {
        format!("{}-{}", self.kind, hex(&self.digest))
    }

    /// Returns the modification time of the complete file, which any write would change.
    ///
    /// It depends on the name, because tools such as `rsync` take files of equal size and time for equal.
    pub(super) fn modified(&self) -> SystemTime {
        let offset = u32::from_le_bytes(*self.digest.first_chunk().expect("a digest has 32 bytes")) >> 3;
        UNIX_EPOCH + Duration::from_secs(1_000_000_000 + u64::from(offset))
    }

    /// Returns whether a file is this entry, complete and unchanged.
    pub(super) fn matches(&self, found: &Metadata) -> bool {
        found.is_file()
            && found.uid() == geteuid().as_raw()
            && found.len() == self.size
            && found.modified().is_ok_and(|time| time == self.modified())
    }

    pub(super) fn path(&self, directory: &Directory) -> PathBuf {
        directory.objects().join(self.name())
    }

    /// Takes a shared lock, and returns whether the file is this entry. An eviction may have removed it just before.
    fn is_locked_as(&self, file: &File, path: &Path) -> io::Result<bool> {
        if !is_acquired(file.try_lock_shared())? {
            return Ok(false);
        }
        let found = file.metadata()?;
        Ok(self.matches(&found) && unless_missing(fs::metadata(path))?.is_some_and(|named| named.ino() == found.ino()))
    }

    /// Maps the file, and records its use. Returns `None` if it is missing, has changed, or is being evicted.
    pub(super) fn open(&self, directory: &Directory) -> io::Result<Option<CachedFile>> {
        let path = self.path(directory);
        let Some(file) = unless_missing(File::open(&path))? else { return Ok(None) };
        if !self.is_locked_as(&file, &path)? {
            return Ok(None);
        }
        directory.record_use(&file);
        // The mapping keeps the open file, and so its lock. That holds in forked children too, and takes no descriptor.
        let bytes = map_immutable(&file)?;
        Ok(Some(CachedFile(Arc::new(Mapped {
            bytes,
            entry: *self,
            path,
            _held: HeldFile::beside_mapping(file, self.size)?,
        }))))
    }
}

pub(super) fn wall_time() -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(Clock.unix_ms())
}

/// A mapped file of a cache. It is not evicted while a clone exists.
#[derive(Clone, Debug)]
pub struct CachedFile(Arc<Mapped>);

#[derive(Debug)]
struct Mapped {
    bytes: FileMapping,
    entry: Entry,
    path: PathBuf,
    _held: Option<HeldFile>,
}

impl CachedFile {
    pub(super) fn entry(&self) -> Entry {
        self.0.entry
    }

    /// Maps the file again, copy-on-write. It fails if somebody has removed the file.
    pub fn map_privately(&self) -> io::Result<PrivateFileMapping> {
        let file = File::open(&self.0.path)?;
        if !self.0.entry.is_locked_as(&file, &self.0.path)? {
            return Err(io::Error::other("the cached file has changed"));
        }
        map_immutable_privately(&file)
    }
}

impl Deref for CachedFile {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl AsRef<[u8]> for CachedFile {
    fn as_ref(&self) -> &[u8] {
        self
    }
}
