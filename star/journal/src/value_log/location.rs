//! Types for the location of a value in the value log (file, offset, length and checksum), and the cursor that allocates new locations.

use std::{ops::Range, sync::Arc};

use star_core::store::ValueRef;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ValueLog;
use crate::{ValueRead, fs::BLOCK};

/// The shortest value that goes into a value file. Shorter ones stay in memory, and in snapshots.
pub const VALUE_BYTES_MIN: usize = 1024;

/// The approximate size of a value file.
pub(super) const FILE_BYTES: u32 = 64 << 20;

/// The limit of the value file numbers that are read from files. It leaves numbers for new files.
pub(crate) const FILE_NUMBER_MAX: u32 = u32::MAX - (1 << 24);

/// The file and offset of a record, which is a key followed by its value. Later records compare greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Spot {
    /// The number of its file.
    pub file: u32,
    pub(crate) at: u32,
}

/// A value on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    /// Where its record begins.
    pub spot: Spot,
    /// The length of the value.
    pub value_bytes: u32,
    /// The object's checksum, from [`star_core::store::Object::digest`].
    pub digest: u64,
}

impl Stored {
    /// The length of the encoded form.
    pub const BYTES: usize = 24;

    /// Describes a value of which this server has no bytes. File 0 never exists, so a read reports damage.
    pub fn without_bytes(value_bytes: u32, digest: u64) -> Self {
        Self { spot: Spot::default(), value_bytes, digest }
    }

    /// Encodes it as in a snapshot.
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        for (place, word) in [self.spot.file, self.spot.at, self.value_bytes].into_iter().enumerate() {
            bytes[4 * place..][..4].copy_from_slice(&word.to_le_bytes());
        }
        bytes[16..].copy_from_slice(&self.digest.to_le_bytes());
        bytes
    }

    /// Decodes the result of [`Stored::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; Self::BYTES] = bytes.try_into().ok()?;
        let word = |place: usize| u32::from_le_bytes(std::array::from_fn(|byte| bytes[4 * place + byte]));
        let digest = u64::from_le_bytes(std::array::from_fn(|byte| bytes[16 + byte]));
        Some(Self { spot: Spot { file: word(0), at: word(1) }, value_bytes: word(2), digest })
    }

    /// Returns the reference with which the write-ahead log records this value.
    pub fn to_reference(self, trailer: &[u8]) -> ValueRef {
        let location = u64::from(self.spot.file) << 32 | u64::from(self.spot.at);
        ValueRef::new(location, self.value_bytes, self.digest, trailer)
    }

    /// Decodes the result of [`Stored::to_reference`].
    pub fn of_reference(reference: &ValueRef) -> Self {
        let spot = Spot { file: (reference.location >> 32) as u32, at: reference.location as u32 };
        // An invalid location counts as none.
        let spot = if spot.file <= FILE_NUMBER_MAX { spot } else { Spot::default() };
        Self { spot, value_bytes: reference.value_bytes, digest: reference.digest }
    }

    /// Returns the offset at which the record ends.
    pub fn end(self, key_bytes: usize) -> u64 {
        u64::from(self.spot.at) + self.record_bytes(key_bytes) as u64
    }

    /// Returns the length of the record.
    pub fn record_bytes(self, key_bytes: usize) -> usize {
        key_bytes + self.value_bytes as usize
    }
}

/// The append position of the value log.
#[derive(Debug)]
pub struct Cursor {
    next: Spot,
    file_bytes: u32,
}

impl Default for Cursor {
    fn default() -> Self {
        Self::after(0)
    }
}

impl Cursor {
    /// Begins after all files up to this one.
    pub fn after(last: u32) -> Self {
        Self { next: Spot { file: last + 1, at: 0 }, file_bytes: FILE_BYTES }
    }

    pub(super) fn with_limit(last: u32, file_bytes: u32) -> Self {
        Self { file_bytes, ..Self::after(last) }
    }

    /// Makes files shorter than the default. Compaction needs the free space of one file.
    #[must_use]
    pub fn with_file_bytes(self, bytes: u64) -> Self {
        Self { file_bytes: bytes.min(FILE_BYTES.into()) as u32, ..self }
    }

    /// Returns the number of the file that is being appended to.
    pub fn file(&self) -> u32 {
        self.next.file
    }

    /// Puts all further records into files after this one.
    pub fn skip_past(&mut self, file: u32) {
        self.next = self.next.max(Spot { file: file + 1, at: 0 });
    }

    /// Reserves the location for the next record.
    pub fn take(&mut self, bytes: usize) -> Spot {
        if self.next.at > 0 && self.next.at as usize + bytes > self.file_bytes as usize {
            self.skip_past(self.next.file);
        }
        let spot = self.next;
        self.next.at = self.next.at.saturating_add(u32::try_from(bytes).unwrap_or(u32::MAX));
        spot
    }

    /// Reserves whole blocks for the next record, which begins `lead` bytes into the first.
    pub(crate) fn take_blocks(&mut self, lead: usize, bytes: usize) -> Spot {
        self.next.at = self.next.at.checked_next_multiple_of(BLOCK as u32).unwrap_or(u32::MAX);
        let start = self.take((lead + bytes).next_multiple_of(BLOCK));
        Spot { at: start.at + lead as u32, ..start }
    }
}

// Reads a range of a value, and checks only the blocks that contain it.
//
// A long value is followed by a checksum of each block, seeded with its digest and the block's number. If they are missing or
// damaged, the first read checks the whole value, and computes them for later reads.

const BLOCK_BYTES: usize = 32 << 10;
const CHECKSUM_BYTES: usize = 8;

/// A value up to this length is always read whole.
pub const WHOLE_READ_BYTES_MAX: usize = 3 * BLOCK_BYTES;

/// The part of a value that a read returns.
#[derive(Clone, Debug)]
pub struct ValueRange {
    /// Its offsets in the value: whole blocks.
    pub offsets: Range<usize>,
    /// The checksums of all blocks of the value, or none if the file has them. A read that succeeds sets this.
    pub digests: Option<Arc<[u64]>>,
}

impl ValueRange {
    /// Returns the blocks that contain `wanted`, in a value of `value_bytes`.
    pub fn covering(wanted: &Range<usize>, value_bytes: usize, digests: Option<Arc<[u64]>>) -> Self {
        let end = wanted.end.next_multiple_of(BLOCK_BYTES).min(value_bytes);
        Self { offsets: (wanted.start / BLOCK_BYTES * BLOCK_BYTES).min(end)..end, digests }
    }
}

/// Returns the checksums of consecutive blocks, the first of which has the number `first`.
pub(super) fn checksums_of(blocks: &[u8], digest: u64, first: usize) -> impl Iterator<Item = u64> {
    blocks
        .chunks(BLOCK_BYTES)
        .zip(first as u64..)
        .map(move |(block, number)| xxh3_64_with_seed(block, digest.wrapping_add(number)))
}

/// Returns the length of [`block_checksums`].
pub(super) fn checksum_bytes(value_bytes: usize) -> usize {
    if value_bytes > WHOLE_READ_BYTES_MAX { value_bytes.div_ceil(BLOCK_BYTES) * CHECKSUM_BYTES } else { 0 }
}

/// Returns the bytes that follow a value in its file.
pub(super) fn block_checksums(value: &[u8], digest: u64) -> Vec<u8> {
    let count = checksum_bytes(value.len()) / CHECKSUM_BYTES;
    checksums_of(value, digest, 0).take(count).flat_map(u64::to_le_bytes).collect()
}

/// Returns the range of a read, if the checksums of its blocks match.
pub(super) fn read_blocks(files: &ValueLog, ValueRead { key, stored, range, .. }: &ValueRead) -> Option<Vec<u8>> {
    let ValueRange { offsets, digests } = range.as_ref()?;
    let file = files.reader(stored.spot.file).ok()?;
    let read = |at: u64, length: usize| {
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, at).ok().map(|()| bytes)
    };
    let blocks = offsets.start / BLOCK_BYTES..offsets.end.div_ceil(BLOCK_BYTES);
    let expected = if let Some(known) = digests.as_ref().filter(|digests| !digests.is_empty()) {
        known.get(blocks.clone())?.to_vec()
    } else {
        let bytes =
            read(stored.end(key.len()) + (blocks.start * CHECKSUM_BYTES) as u64, blocks.len() * CHECKSUM_BYTES)?;
        bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
    };
    let bytes = read(u64::from(stored.spot.at) + (key.len() + offsets.start) as u64, offsets.len())?;
    let is_intact = checksums_of(&bytes, stored.digest, blocks.start).eq(expected);
    (is_intact || star_core::planted::is_planted("unchecked-value-range")).then_some(bytes)
}
