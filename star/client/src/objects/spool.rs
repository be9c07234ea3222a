//! [`Spool`]: temporary files for the incomplete chunks of uploads that get no memory.

use std::{
    fs::File,
    io::{self, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use rustix::fs::{FallocateFlags, Mode, OFlags};
use star_core::{
    memory::{Budget, Consumer, Reservation},
    object::CHUNK_BYTES,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::spawn_blocking,
};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

/// The space that temporary files leave free on their disk, which may also hold a journal.
const FREE_BYTES_MIN: u64 = 256 << 20;

const TMPFS_MAGIC: u32 = 0x0102_1994;

/// A directory for the [`SpoolingWriter`](super::SpoolingWriter)s of a process. Its files have no names, so a crash leaves nothing.
#[derive(Clone, Debug)]
pub struct Spool {
    directory: Arc<Path>,
    /// The chunks that may be on their way from a file to the servers. Few, so that other requests do not queue behind them.
    reads: Arc<Semaphore>,
}

impl Default for Spool {
    /// Uses the directory for temporary files, or `/var/tmp` if that one is in memory.
    fn default() -> Self {
        let directory = std::env::temp_dir();
        Self::new(if is_in_memory(&directory) { "/var/tmp".into() } else { directory })
    }
}

fn is_in_memory(directory: &Path) -> bool {
    rustix::fs::statfs(directory).is_ok_and(|found| found.f_type as u32 == TMPFS_MAGIC)
}

impl Spool {
    /// Uses a directory that exists. It must be on a disk: on a memory file system, no file is created.
    pub fn new(directory: PathBuf) -> Self {
        let chunks = Budget::current().share(Consumer::Transfers) as usize / 8 / CHUNK_BYTES;
        Self { directory: directory.into(), reads: Arc::new(Semaphore::new(chunks.clamp(1, 16))) }
    }

    /// Creates a file with space for `bytes`. The error names the directory.
    pub(super) async fn create(&self, bytes: usize) -> io::Result<SpoolFile> {
        let directory = Arc::clone(&self.directory);
        let file = spawn_blocking(move || create_file(&directory, bytes as u64)).await?;
        let file = file.map_err(|error| io::Error::other(format!("{}: {error}", self.directory.display())))?;
        Ok(SpoolFile { file: Arc::new(file), hash: Box::default(), len: 0, reads: Arc::clone(&self.reads) })
    }
}

fn create_file(directory: &Path, bytes: u64) -> io::Result<File> {
    let space = rustix::fs::statvfs(directory)?;
    if is_in_memory(directory) {
        return Err(io::Error::other("it is a memory file system"));
    } else if space.f_bavail * space.f_frsize < FREE_BYTES_MIN + bytes {
        return Err(io::Error::other("less than 256 MiB are free"));
    }
    let file = rustix::fs::open(directory, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?;
    // Where this is not supported, a full disk fails a later write.
    let _ = rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes);
    Ok(file.into())
}

/// At most one chunk.
pub(super) struct SpoolFile {
    file: Arc<File>,
    /// The bytes were verified when they arrived, and must not change on the disk.
    hash: Box<Xxh3Default>,
    len: usize,
    reads: Arc<Semaphore>,
}

impl SpoolFile {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Appends bytes. After an error or a cancellation, [`Self::read`] fails.
    pub(super) async fn append(&mut self, bytes: Vec<u8>) -> io::Result<()> {
        self.hash.update(&bytes);
        self.len += bytes.len();
        let file = Arc::clone(&self.file);
        spawn_blocking(move || (&*file).write_all(&bytes)).await?
    }

    /// Waits for its turn, and returns all bytes. The next file's turn comes when they are dropped.
    pub(super) async fn read(self) -> io::Result<Bytes> {
        let Self { file, hash, len, reads } = self;
        let permit = reads.acquire_owned().await.expect("the semaphore is never closed");
        let read = move || {
            let mut buffer = Buffer::new(vec![0; len], Reservation::default(), Some(permit));
            buffer.reservation.set(len);
            file.read_exact_at(&mut buffer.bytes, 0)?;
            if xxh3_64(&buffer.bytes) != hash.digest() {
                return Err(io::Error::other("its bytes have changed on the disk"));
            }
            Ok(Bytes::from_owner(buffer))
        };
        spawn_blocking(read).await?
    }
}

/// Bytes that count against the memory budget until they are dropped.
pub(super) struct Buffer {
    pub(super) bytes: Vec<u8>,
    reservation: Reservation,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Buffer {
    pub(super) fn new(bytes: Vec<u8>, reservation: Reservation, permit: Option<OwnedSemaphorePermit>) -> Self {
        Self { bytes, reservation, _permit: permit }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_returns_its_bytes_only_if_they_are_unchanged() {
        for is_changed in [false, true] {
            let mut file = Spool::default().create(CHUNK_BYTES).await.unwrap();
            file.append(b"first ".to_vec()).await.unwrap();
            file.append(b"second".to_vec()).await.unwrap();
            if is_changed {
                file.file.write_all_at(b"F", 0).unwrap();
            }
            assert_eq!(file.read().await.ok(), (!is_changed).then(|| Bytes::from("first second")));
        }
    }

    #[tokio::test]
    async fn a_memory_file_system_is_refused() {
        let error = Spool::new("/dev/shm".into()).create(1).await.err().unwrap();
        assert_eq!(error.to_string(), "/dev/shm: it is a memory file system");
    }
}
