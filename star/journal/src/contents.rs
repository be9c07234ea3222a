//! Two file readers for damaged disks. One loads an entire file for recovery, with zeros for unreadable blocks. The other reads
//! sequentially with `O_DIRECT` and a rate limit, for scrubbing.

use std::{io, ops::Deref, path::Path, sync::Arc};

use bytes::Bytes;

use crate::fs::{BLOCK, File, FileSystem, Mode, Stat, is_damage};

const CHUNK_BYTES: usize = 256 << 10;

/// All bytes of a file. Unreadable blocks are zeros. The default stands for a file that does not exist.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    bytes: Bytes,
    /// The offsets of the unreadable blocks, in order.
    pub(crate) unreadable: Vec<usize>,
    pub(crate) stat: Stat,
}

impl Contents {
    /// Reads a file. Fails only for errors that are not damage.
    pub(crate) fn load(fs: &dyn FileSystem, path: &Path) -> io::Result<Self> {
        let file = fs.open(path, Mode::Read)?;
        let stat = file.stat()?;
        if let Some(map) = file.map() {
            return Ok(Self { bytes: Bytes::from_owner(map), unreadable: Vec::new(), stat });
        }
        Self::read(&*file, stat)
    }

    /// Reads a file that may change meanwhile.
    pub(crate) fn copy(fs: &dyn FileSystem, path: &Path) -> io::Result<Self> {
        let file = fs.open(path, Mode::Read)?;
        Self::read(&*file, file.stat()?)
    }

    fn read(file: &dyn File, stat: Stat) -> io::Result<Self> {
        let mut bytes = vec![0; stat.bytes as usize];
        let mut unreadable = Vec::new();
        for (start, chunk) in (0..).step_by(CHUNK_BYTES).zip(bytes.chunks_mut(CHUNK_BYTES)) {
            if file.read_exact_at(chunk, start as u64).is_ok() {
                continue;
            }
            for (at, block) in (start..).step_by(BLOCK).zip(chunk.chunks_mut(BLOCK)) {
                match file.read_exact_at(block, at as u64) {
                    Err(error) if is_damage(&error) => {
                        block.fill(0);
                        unreadable.push(at);
                    }
                    read => read?,
                }
            }
        }
        Ok(Self { bytes: bytes.into(), unreadable, stat })
    }

    /// Replaces the bytes in memory. The file stays as it is.
    pub(crate) fn replace(&mut self, bytes: Vec<u8>) {
        self.bytes = bytes.into();
    }
}

impl Deref for Contents {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A sequential reader that bypasses the page cache where the file system allows it.
pub(crate) struct Uncached<P> {
    file: Arc<dyn File>,
    buffer: Vec<u8>,
    /// The file offset of the next byte, and the offset at which reading ends.
    at: u64,
    end: u64,
    /// The part of `buffer` that was read from the disk and not consumed yet.
    ready: std::ops::Range<usize>,
    /// Called with the size of each read from the disk, before that read.
    pace: P,
}

impl<P: FnMut(usize) -> io::Result<()>> Uncached<P> {
    pub(crate) fn open(fs: &dyn FileSystem, path: &Path, range: std::ops::Range<u64>, pace: P) -> io::Result<Self> {
        let file = match fs.open(path, Mode::ReadDirect) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => fs.open(path, Mode::Read),
            file => file,
        };
        // An I/O error from `open` says nothing about the file's bytes: the whole disk may be offline.
        let file = file.map_err(|error| if is_damage(&error) { io::Error::other(error) } else { error })?;
        Ok(Self { file, buffer: Vec::new(), at: range.start, end: range.end, ready: 0..0, pace })
    }
}

impl<P: FnMut(usize) -> io::Result<()>> io::Read for Uncached<P> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.ready.is_empty() && self.at < self.end {
            let skipped = self.at as usize % BLOCK;
            let wanted = (skipped + (self.end - self.at) as usize).next_multiple_of(BLOCK).min(CHUNK_BYTES);
            (self.pace)(wanted)?;
            self.buffer.resize(wanted + BLOCK, 0);
            let start = self.buffer.as_ptr().align_offset(BLOCK);
            let read = self.file.read_at(&mut self.buffer[start..][..wanted], self.at - skipped as u64)?;
            self.ready = start + skipped..start + read.max(skipped);
        }
        let count = out.len().min(self.ready.len());
        out[..count].copy_from_slice(&self.buffer[self.ready.start..][..count]);
        self.ready.start += count;
        self.at += count as u64;
        Ok(count)
    }
}
