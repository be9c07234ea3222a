//! The blocks in which a backup stores a value.

use std::fmt;

use bytes::{Buf, Bytes};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    NamedInput,
    frame::{CHECKSUM_BYTES, Place},
};
use crate::Error;

/// A value is cut into blocks of this size.
pub(super) const BLOCK_BYTES: u64 = 1 << 20;

/// Returns the number of bytes from `offset` to the end of its block, in a value of `size` bytes.
pub(crate) fn rest_of_block(offset: u64, size: u64) -> usize {
    (BLOCK_BYTES - offset % BLOCK_BYTES).min(size - offset) as usize
}

/// Returns the checksum of the block at `offset` in a record's value. `hash` is that of its bytes, which are valid nowhere else.
pub(super) fn block_checksum(hash: u64, record: Place, offset: u64) -> u64 {
    xxh3_64([hash, record.file_id, record.offset, offset / BLOCK_BYTES].map(u64::to_le_bytes).as_flattened())
}

/// What follows each block.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Suffix {
    /// Format 1.
    Nothing,
    /// Format 2: 1, or 0 if the record is abandoned.
    Mark,
    /// Since format 3: the checksum for this record, or its complement if the record is abandoned.
    Checksum(Place),
}

/// The state of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Block {
    Valid,
    /// The record ends here, and is not part of the backup.
    Abandoned,
    Damaged,
}

impl Suffix {
    pub(crate) fn bytes(self) -> usize {
        match self {
            Self::Nothing => 0,
            Self::Mark => 1,
            Self::Checksum(_) => CHECKSUM_BYTES,
        }
    }

    /// Checks the block at `offset` of a value. `stored` includes the suffix.
    pub(crate) fn check(self, stored: &[u8], offset: u64) -> Block {
        let (block, mut suffix) = stored.split_at(stored.len() - self.bytes());
        let (found, valid, abandoned) = match self {
            Self::Nothing => return Block::Valid,
            Self::Mark => (u64::from(suffix[0]), 1, 0),
            Self::Checksum(record) => {
                let checksum = block_checksum(xxh3_64(block), record, offset);
                (suffix.get_u64_le(), checksum, !checksum)
            }
        };
        if found == valid {
            Block::Valid
        } else if found == abandoned {
            Block::Abandoned
        } else {
            Block::Damaged
        }
    }
}

/// A value in a backup file that was intact when its record was read.
#[derive(Clone, Copy)]
pub struct FileValue<'a> {
    pub(crate) file: NamedInput<'a>,
    /// The position of its first block in the file.
    pub(crate) start: u64,
    pub(crate) size: u64,
    pub(crate) suffix: Suffix,
}

impl FileValue<'_> {
    /// Returns the position in the file of the value's byte at `offset`.
    pub fn position_of(&self, offset: u64) -> u64 {
        self.start + offset + offset / BLOCK_BYTES * self.suffix.bytes() as u64
    }

    /// Reads the value from `offset` to the end of that block of 1 MiB, and verifies the block again.
    pub fn read_at(&self, offset: u64) -> Result<Bytes, Error> {
        if offset >= self.size {
            return Ok(Bytes::new());
        }
        let first = offset - offset % BLOCK_BYTES;
        let length = rest_of_block(first, self.size);
        let mut stored = vec![0; length + self.suffix.bytes()];
        self.file.fill(&mut stored, self.position_of(first))?;
        if self.suffix.check(&stored, first) != Block::Valid {
            return Err(Error::Changed { name: self.file.name.to_owned() });
        }
        Ok(Bytes::from(stored).slice((offset - first) as usize..length))
    }
}

impl fmt::Debug for FileValue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileValue").field("start", &self.start).field("size", &self.size).finish_non_exhaustive()
    }
}
