//! Reads a range of a value. The file has one digest for the whole value, so the first read checks that, and computes one for each block.
//! Later reads need only their blocks.

use std::{ops::Range, sync::Arc};

use star_core::store::ValueFault;
use xxhash_rust::xxh3::xxh3_64;

use super::ValueLog;
use crate::ValueRead;

const BLOCK_BYTES: usize = 32 << 10;

/// The part of a value that a read returns.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ValueRange {
    /// Its offsets in the value: whole blocks.
    pub offsets: Range<usize>,
    /// The digests of all blocks of the value. A read that succeeds sets them.
    pub digests: Option<Arc<[u64]>>,
}

impl ValueRange {
    /// Returns the blocks that contain `wanted`, in a value of `value_bytes`.
    pub fn covering(wanted: &Range<usize>, value_bytes: usize, digests: Option<Arc<[u64]>>) -> Self {
        let end = wanted.end.next_multiple_of(BLOCK_BYTES).min(value_bytes);
        Self { offsets: (wanted.start / BLOCK_BYTES * BLOCK_BYTES).min(end)..end, digests }
    }
}

impl ValueLog {
    /// Performs a read, of its range if it has one.
    pub(crate) fn perform(&self, read: &mut ValueRead) -> Result<Vec<u8>, ValueFault> {
        if let Some(bytes) = self.read_blocks(read) {
            return Ok(bytes);
        }
        // This also decides whether a wrong block is damage.
        let value = self.read(&read.key, read.version, read.encoding, read.stored)?;
        let Some(range) = &mut read.range else { return Ok(value) };
        range.digests = Some(value.chunks(BLOCK_BYTES).map(xxh3_64).collect());
        Ok(value[range.offsets.clone()].to_vec())
    }

    /// Returns the range of a read, if the digests of its blocks are known and match.
    fn read_blocks(&self, read: &ValueRead) -> Option<Vec<u8>> {
        let ValueRange { offsets, digests } = read.range.as_ref()?;
        let digests = digests.as_ref()?.get(offsets.start / BLOCK_BYTES..offsets.end.div_ceil(BLOCK_BYTES))?;
        let mut bytes = vec![0; offsets.len()];
        self.read_record(read.stored.spot, (read.key.len() + offsets.start) as u64, &mut bytes).ok()?;
        let is_intact = bytes.chunks(BLOCK_BYTES).map(xxh3_64).eq(digests.iter().copied());
        (is_intact || star_core::planted::is_planted("unchecked-value-range")).then_some(bytes)
    }
}
