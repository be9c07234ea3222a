//! Writes large values to the value log straight from the memory of their owner, with direct I/O where the file system allows it.
//!
//! Direct I/O needs aligned addresses and offsets, and a value may lie at any address. So its record is padded to whole blocks, and the
//! value gets the same offset within a block as it has in memory. Only the first and last partial blocks are copied.

use std::{
    io::{self, IoSlice},
    ops::Range,
    sync::atomic::Ordering::Relaxed,
};

use bytes::Bytes;

use super::{Cursor, Disk, Spot, ValueLog, location};
use crate::{
    directory::Name,
    fs::{BLOCK, Mode},
};

/// Records that begin in the same span of this size may share a write. A longer write would delay the ack of its first record.
const GROUP_BYTES: u32 = 2 << 20;

/// Compaction pads only values of this size. Padding counts as garbage, and much of it would cause the next compaction.
const REWRITE_PADDED_BYTES_MIN: usize = 256 << 10;

/// A record whose value is still in its owner's memory. The value must not change until the record [is written](ValueLog::is_written).
#[derive(Debug)]
pub struct LentRecord {
    spot: Spot,
    key: Vec<u8>,
    value: Bytes,
    /// The value's digest, if the checksums of its blocks follow it.
    digest: Option<u64>,
    is_padded: bool,
    /// Whether a batch of the log waits for it.
    pub(crate) is_logged: bool,
}

/// The partial blocks at both ends of a padded record. The last include its checksums.
struct Edges {
    buffer: Vec<u8>,
    /// The aligned parts of `buffer` that go before and after `middle`.
    head: Range<usize>,
    tail: Range<usize>,
    /// The part of the value that consists of whole blocks.
    middle: Range<usize>,
}

impl LentRecord {
    /// Reserves the next location of a cursor, whose file is on `disk`.
    pub(super) fn reserve(
        disk: &Disk,
        cursor: &mut Cursor,
        (key, value): (&[u8], Bytes),
        digest: Option<u64>,
        is_logged: bool,
    ) -> Self {
        let padded_from = if is_logged { BLOCK } else { REWRITE_PADDED_BYTES_MIN };
        let is_padded = disk.is_direct.load(Relaxed) && value.len() >= padded_from;
        let lead = value.as_ptr().addr().wrapping_sub(key.len()) % BLOCK;
        let mut record = Self { spot: Spot::default(), key: key.to_vec(), value, digest, is_padded, is_logged };
        let bytes = record.unpadded_bytes();
        record.spot = if is_padded { cursor.take_blocks(lead, bytes) } else { cursor.take(bytes) };
        record
    }

    fn unpadded_bytes(&self) -> usize {
        self.key.len() + self.value.len() + self.digest.map_or(0, |_| location::checksum_bytes(self.value.len()))
    }

    fn checksums(&self) -> Vec<u8> {
        self.digest.map_or_default(|digest| location::block_checksums(&self.value, digest))
    }

    /// Returns its location.
    pub fn spot(&self) -> Spot {
        self.spot
    }

    /// Returns the offsets that it takes in its file, including the padding.
    pub(super) fn extent(&self) -> Range<u64> {
        let start = u64::from(self.spot.at);
        let block = if self.is_padded { BLOCK as u64 } else { 1 };
        start / block * block..(start + self.unpadded_bytes() as u64).next_multiple_of(block)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.extent().end - self.extent().start
    }

    /// Returns whether one call can write this record and the next.
    pub(crate) fn is_grouped_with(&self, next: &Self) -> bool {
        let group = |record: &Self| (record.spot.file, record.spot.at / GROUP_BYTES, record.is_padded);
        group(self) == group(next) && self.extent().end == next.extent().start
    }

    fn edges(&self, checksums: &[u8]) -> Edges {
        let lead = self.spot.at as usize % BLOCK;
        let first = self.value.as_ptr().align_offset(BLOCK);
        let middle = first..first + (self.value.len() - first) / BLOCK * BLOCK;
        let before = &self.value[..middle.start];
        let after = &self.value[middle.end..];
        let head_bytes = lead + self.key.len() + before.len();
        let tail_bytes = (after.len() + checksums.len()).next_multiple_of(BLOCK);
        let mut buffer = vec![0; head_bytes + tail_bytes + BLOCK];
        let start = buffer.as_ptr().align_offset(BLOCK);
        let head = start..start + head_bytes;
        let tail = head.end..head.end + tail_bytes;
        let mut at = start + lead;
        for part in [&self.key[..], before, after, checksums] {
            buffer[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        Edges { buffer, head, tail, middle }
    }
}

/// Implements [`ValueLog::write_lent`].
pub(super) fn write_lent(files: &ValueLog, records: &[&LentRecord]) -> io::Result<()> {
    let (Some(first), Some(last)) = (records.first(), records.last()) else { return Ok(()) };
    let ends = records.iter().map(|record| {
        let checksums = record.checksums();
        (record.is_padded.then(|| record.edges(&checksums)), checksums)
    });
    let ends: Vec<_> = ends.collect();
    let slices = || {
        let parts =
            records.iter().zip(&ends).flat_map(|(LentRecord { key, value, .. }, (edges, checksums))| match edges {
                Some(Edges { buffer, head, tail, middle }) => {
                    [&buffer[head.clone()], &value[middle.clone()], &buffer[tail.clone()]]
                }
                None => [&key[..], &value[..], &checksums[..]],
            });
        parts.filter(|part| !part.is_empty()).map(IoSlice::new).collect::<Vec<_>>()
    };
    let number = first.spot.file;
    let at = first.extent().start;
    files.extend(number, last.extent().end, |disk, file| {
        if first.is_padded && disk.is_direct.load(Relaxed) {
            let directory = disk.directory()?;
            let direct = directory.fs.open(&directory.path_of(Name::Values(number)), Mode::WriteDirect);
            match direct.map(|direct| direct.write_all_vectored_at(&mut slices(), at)) {
                // Some file systems refuse `O_DIRECT` at the open, and others at the write.
                Err(error) | Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidInput => {
                    disk.is_direct.store(false, Relaxed);
                }
                Ok(written) => return written,
                // The open descriptor still works, for example when no other is free.
                Err(_) => {}
            }
        }
        file.write_all_vectored_at(&mut slices(), at)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use star_core::{
        Key, Version,
        store::{Object, StoredEncoding},
    };

    use super::*;
    use crate::{Stored, directory::Directory, fs::Os};

    #[test]
    fn only_logged_records_in_memory_are_written_at_once() {
        for (directory, is_in_memory) in
            [(tempfile::tempdir_in("/dev/shm"), true), (tempfile::tempdir_in("/var/tmp"), false)]
        {
            let directory = directory.unwrap();
            let files = ValueLog::open(Directory::open(Arc::new(Os), directory.path()).unwrap(), &[], 0).unwrap();
            let is_expected = (is_in_memory || files.is_in_memory.load(Relaxed)) && files.has_spare_space();
            let mut cursor = Cursor::default();
            let value = Bytes::from(vec![7; 70_000]);
            // The first record creates the file.
            for (is_logged, is_at_once) in [(true, false), (true, is_expected), (false, false)] {
                let record = files.lend(&mut cursor, b"k", value.clone(), is_logged);
                assert_eq!(files.write_at_once(&record), is_at_once);
                assert_eq!(
                    (files.is_written(record.spot), files.was_written_at_once(record.spot)),
                    (is_at_once, is_at_once)
                );
                if !is_at_once {
                    files.write_lent(&[&record]).unwrap();
                }
                let encoding = StoredEncoding::Raw;
                let digest = Object { value: &value, encoding, version: Version(1) }.digest();
                let stored = Stored { spot: record.spot, value_bytes: value.len() as u32, digest };
                assert!(files.read(&Key::new("k"), Version(1), encoding, stored).is_ok_and(|read| read == value));
            }
        }
    }

    #[test]
    fn values_at_any_address_are_read_back_between_unpadded_records() {
        let memory: Bytes = (0..40_000_u32).map(|number| (number % 251) as u8).collect();
        let page = memory.as_ptr().align_offset(BLOCK);
        for directory in [tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap()] {
            let files = ValueLog::open(Directory::open(Arc::new(Os), directory.path()).unwrap(), &[], 0).unwrap();
            let mut cursor = Cursor::default().with_file_bytes(200_000);
            let mut written = Vec::new();
            for (offset, key_bytes) in [0, 1, 64, 4_095].into_iter().flat_map(|at| [1, 64, 5_000].map(|key| (at, key)))
            {
                let key = Key::new("k".repeat(key_bytes));
                let records = [100, 4_096, 8_192 - offset, 20_001].map(|bytes| {
                    files.lend(
                        &mut cursor,
                        key.as_str().as_bytes(),
                        memory.slice(page + offset..).split_to(bytes),
                        true,
                    )
                });
                for group in records.each_ref().chunk_by(|first, second| first.is_grouped_with(second)) {
                    files.write_lent(group).unwrap();
                }
                files.write(cursor.take(5), b"small").unwrap();
                written.extend(records.map(|record| (key.clone(), record)));
            }
            files.sync().unwrap();
            for (key, LentRecord { spot, value, .. }) in written {
                let encoding = StoredEncoding::Raw;
                let version = Version(1);
                let digest = Object { value: &value, encoding, version }.digest();
                let stored = Stored { spot, value_bytes: value.len() as u32, digest };
                assert!(files.is_written(spot) && files.contains(stored, key.len()));
                assert!(files.read(&key, version, encoding, stored).is_ok_and(|read| read == value), "{stored:?}");
            }
        }
    }
}
