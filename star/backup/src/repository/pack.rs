//! The layout of a pack: `table length (4) | table | blocks | table | table length (4)`. Each table and each block is one message.

use std::ops::Range;

use bytes::Bytes;
use star_core::session::random_number;

use super::{
    Result,
    cipher::Cipher,
    format::{List, PACK_BLOBS_MAX, PackId, decode, encode},
    names::PackName,
};

const LENGTH_BYTES: u64 = 4;
/// Most tables come with the first read.
const FIRST_READ_BYTES: u64 = 16 << 10;
/// A table has at most 11 bytes for each blob.
const TABLE_BYTES_MAX: u64 = 1 << 20;
const BLOBS_MAX: usize = PACK_BLOBS_MAX as usize;

/// For each block, its stored size and the lengths of its blobs. A removed blob has the length 0.
type StoredTable = Vec<(u32, Vec<u32>)>;

/// Consecutive blobs that are compressed and encrypted together.
pub(super) struct Block {
    /// Its place in the file, which is empty if all its blobs are removed.
    pub(super) range: Range<u64>,
    /// The number of its first blob.
    pub(super) first: u32,
    pub(super) lengths: Vec<u32>,
}

impl Block {
    /// Returns the numbers of the blobs that are not removed, with their lengths.
    pub(super) fn present(&self) -> impl Iterator<Item = (u32, u32)> {
        (self.first..).zip(self.lengths.iter().copied()).filter(|(_, length)| *length > 0)
    }
}

/// The places of a pack's blocks.
pub(super) struct Table {
    pub(super) blocks: Vec<Block>,
}

#[derive(Clone, Copy)]
pub(super) enum TableCopy {
    First,
    Last,
}

fn table_label(pack: PackId) -> String {
    format!("table {pack}")
}

fn block_label(pack: PackId, index: usize) -> String {
    format!("block {pack} {index}")
}

impl Table {
    /// Reads one copy, of a file whose bytes `read` returns. Returns `None` if it is damaged.
    pub(super) fn read(
        cipher: &Cipher,
        name: PackName,
        copy: TableCopy,
        read: &dyn Fn(Range<u64>) -> Result<Bytes>,
    ) -> Result<Option<Self>> {
        let end = name.size.saturating_sub(LENGTH_BYTES);
        let head = read(match copy {
            TableCopy::First => 0..FIRST_READ_BYTES,
            TableCopy::Last => end..end + LENGTH_BYTES,
        })?;
        let length = head.first_chunk().map(|bytes| u64::from(u32::from_le_bytes(*bytes)));
        let Some(length) = length.filter(|length| (1..=TABLE_BYTES_MAX.min(end)).contains(length)) else {
            return Ok(None);
        };
        let start = LENGTH_BYTES + length;
        let message = match copy {
            TableCopy::First if start <= head.len() as u64 => head.slice(LENGTH_BYTES as usize..start as usize),
            TableCopy::First => read(LENGTH_BYTES..start)?,
            TableCopy::Last => read(end - length..end)?,
        };
        // A length that is too high can still yield the whole message, if the file is truncated after it.
        let plain = cipher.decrypt_up_to(TABLE_BYTES_MAX, &table_label(name.id), &message);
        Ok(plain.filter(|_| message.len() as u64 == length).and_then(|plain| Self::decode(&plain, start)))
    }

    /// Decodes a table whose first block is at `offset`.
    pub(super) fn decode(bytes: &[u8], mut offset: u64) -> Option<Self> {
        let mut blocks = Vec::new();
        let mut first = 0_u32;
        for (stored_bytes, List(lengths)) in decode::<List<(u32, List<u32, BLOBS_MAX>), BLOBS_MAX>>(bytes)?.0 {
            let next = first.checked_add(lengths.len().try_into().ok()?).filter(|next| *next <= PACK_BLOBS_MAX)?;
            let range = offset..offset + u64::from(stored_bytes);
            offset = range.end;
            blocks.push(Block { range, first, lengths });
            first = next;
        }
        Some(Self { blocks })
    }

    pub(super) fn blob_count(&self) -> usize {
        self.blocks.last().map_or(0, |block| block.first as usize + block.lengths.len())
    }

    /// Returns the index of the block that has a blob, unless that is removed.
    pub(super) fn block_of(&self, number: u32) -> Option<usize> {
        let index = self.blocks.partition_point(|block| block.first <= number).checked_sub(1)?;
        let block = &self.blocks[index];
        (*block.lengths.get((number - block.first) as usize)? > 0).then_some(index)
    }

    /// Estimates which part of the blocks' bytes a rewrite would save.
    pub(super) fn dead_share(&self, is_live: impl Fn(u32) -> bool) -> f64 {
        let mut dead = 0.0;
        let mut all = 1.0;
        for block in &self.blocks {
            let stored = (block.range.end - block.range.start) as f64;
            let plain: f64 = block.present().map(|(_, length)| f64::from(length)).sum();
            let unused: f64 =
                block.present().filter(|(number, _)| !is_live(*number)).map(|(_, length)| f64::from(length)).sum();
            dead += stored * unused / plain.max(1.0);
            all += stored;
        }
        dead / all
    }

    /// Returns the blobs of a block, of which the removed ones are empty; `None` if it is damaged. `bytes` start at `offset` of the file.
    pub(super) fn blobs(
        &self,
        cipher: &Cipher,
        pack: PackId,
        index: usize,
        (bytes, offset): (&[u8], u64),
    ) -> Option<Vec<Bytes>> {
        let Block { range, lengths, .. } = &self.blocks[index];
        let plain_bytes = lengths.iter().copied().map(u64::from).sum();
        let mut plain = Bytes::new();
        if !range.is_empty() {
            let message = bytes.get((range.start - offset) as usize..(range.end - offset) as usize)?;
            plain = cipher.decrypt_up_to(plain_bytes, &block_label(pack, index), message)?.into();
        }
        let is_whole = plain_bytes == plain.len() as u64;
        is_whole.then(|| lengths.iter().map(|length| plain.split_to(*length as usize)).collect())
    }
}

/// A pack that is being assembled in memory.
pub(super) struct PackBuilder {
    pub(super) id: PackId,
    table: StoredTable,
    blocks: Vec<Vec<u8>>,
    pub(super) stored_bytes: usize,
}

impl PackBuilder {
    pub(super) fn new(id: PackId) -> Self {
        Self { id, table: Vec::new(), blocks: Vec::new(), stored_bytes: 0 }
    }

    /// Adds a block. `plain` has its blobs, one after the other.
    pub(super) fn add_block(&mut self, cipher: &Cipher, plain: &[u8], lengths: Vec<u32>) {
        let label = block_label(self.id, self.blocks.len());
        let message = if plain.is_empty() { Vec::new() } else { cipher.encrypt(&label, plain) };
        self.table.push((message.len() as u32, lengths));
        self.stored_bytes += message.len();
        self.blocks.push(message);
    }

    pub(super) fn finish(self, cipher: &Cipher) -> (PackName, Bytes) {
        let table = cipher.encrypt(&table_label(self.id), &encode(&self.table));
        let length = (table.len() as u32).to_le_bytes();
        let mut file = Vec::with_capacity(self.stored_bytes + 2 * (table.len() + length.len()));
        file.extend_from_slice(&length);
        file.extend_from_slice(&table);
        self.blocks.into_iter().for_each(|block| file.extend_from_slice(&block));
        file.extend_from_slice(&table);
        file.extend_from_slice(&length);
        let blobs = self.table.iter().flat_map(|(_, lengths)| lengths).filter(|length| **length > 0).count() as u32;
        (PackName { id: self.id, size: file.len() as u64, blobs, tag: random_number() as u32 }, file.into())
    }
}
