//! Reads and writes stubs, the blocks that hold the disk location of an evicted value, and describes the values that can get one.
//!
//! The write-ahead log only references the longest values. Each is written once, and a replay turns its reference into a stub.

use star_core::{
    Key, Version,
    store::{self, Modified, Object, StoredEncoding},
};
use star_journal::{Stored, VALUE_BYTES_MIN, ValueRead};

use crate::{
    block::{Block, EVICTED},
    table::Table,
};

/// Returns whether a block's value is large enough for the value log. Its trailer does not count, because the stub keeps it.
#[inline]
pub(crate) fn is_evictable(table: &Table, block: Block) -> bool {
    let bytes = block.shape.value_bytes();
    bytes >= VALUE_BYTES_MIN && bytes - table.trailer_at(block).len() >= VALUE_BYTES_MIN
}

/// Writes a value's disk location and its trailer into a stub, and returns the marked block.
pub(super) fn fill_stub(
    table: &mut Table,
    block: Block,
    key: &Key,
    written: (Version, Modified),
    (stored, trailer): (Stored, &[u8]),
    flags: u8,
) -> Block {
    table.memory.write(block.value_at() + Stored::BYTES, trailer);
    table.memory.write(block.value_at(), &stored.to_bytes());
    block.seal(&table.memory, written, key.hash(), 0);
    block.mark(&table.memory, EVICTED | flags);
    table.block_at(block.at).expect("the stub was just written")
}

/// Returns the disk location that a stub holds.
pub(crate) fn location_of(table: &Table, block: Block) -> Stored {
    Stored::from_bytes(&table.value_of(block)[..Stored::BYTES]).expect("a stub holds a disk location")
}

/// Returns the header of the object that a block or a stub holds.
pub(crate) fn object_header(table: &Table, block: Block) -> store::Header<'_> {
    let mut header = table.header_at(block);
    if block.is_evicted() {
        header.value_bytes = location_of(table, block).value_bytes as usize;
    }
    header
}

/// Describes the read of a block's value from the value log.
pub(crate) fn read_of(table: &Table, key: Key, block: Block, stored: Stored) -> ValueRead {
    ValueRead::new(key, block.version(&table.memory), block.told_encoding(), stored)
}

/// Returns the digest of a value in memory. That of a raw value is the hash that was computed while it arrived.
pub(super) fn digest_of(table: &Table, block: Block) -> u64 {
    let value = table.value_of(block);
    let encoding = block.told_encoding();
    let known = table.arriving.hash(block.at as u64, value.len()).filter(|_| encoding == StoredEncoding::Raw);
    known.unwrap_or_else(|| Object { value, encoding, version: Version(0) }.digest())
}

pub(super) fn large_blocks(table: &Table, page: usize) -> Vec<Block> {
    table.blocks_of_page(page, VALUE_BYTES_MIN).into_iter().filter(|block| is_evictable(table, *block)).collect()
}
