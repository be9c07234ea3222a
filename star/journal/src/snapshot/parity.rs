//! Computes XOR parity over the blocks of a snapshot file, and corrects bad blocks with it.
//!
//! Each group of 32 data blocks has one parity block. A checksum of each data block, stored twice, tells which one is bad.
//!
//! ```text
//! data blocks | batch header, checksums, zeros to the end of a block | parity blocks | checksums | last batch
//! ```

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    batch::{HEAD_BYTES, word},
    fs::BLOCK,
};

const GROUP_BLOCKS: usize = 32;

/// The bytes of the batch that follows the parity.
const LAST_BATCH_BYTES: usize = HEAD_BYTES + 8;

fn xor(into: &mut [u8], block: &[u8]) {
    into.iter_mut().zip(block).for_each(|(into, byte)| *into ^= byte);
}

/// Computes the parity of a stream of bytes.
#[derive(Debug, Default)]
pub(super) struct Encoder {
    /// The start of an incomplete block.
    partial: Vec<u8>,
    sums: Vec<u8>,
    parity: Vec<u8>,
}

impl Encoder {
    pub(super) fn add(&mut self, bytes: &[u8]) {
        let mut partial = std::mem::take(&mut self.partial);
        let (first, rest) = bytes.split_at(bytes.len().min((BLOCK - partial.len()) % BLOCK));
        partial.extend_from_slice(first);
        if partial.len() == BLOCK {
            self.add_block(&partial);
            partial.clear();
        }
        let (blocks, rest) = rest.as_chunks::<BLOCK>();
        blocks.iter().for_each(|block| self.add_block(block));
        partial.extend_from_slice(rest);
        self.partial = partial;
    }

    fn add_block(&mut self, block: &[u8]) {
        let at = self.sums.len() / 8 / GROUP_BLOCKS * BLOCK;
        self.parity.resize(at + BLOCK, 0);
        xor(&mut self.parity[at..], block);
        self.sums.extend(xxh3_64(block).to_le_bytes());
    }

    /// Returns the records of the parity batch. The stream must have ended at a multiple of a block.
    pub(super) fn finish(self) -> Vec<u8> {
        let mut records = self.sums.clone();
        records.resize((HEAD_BYTES + records.len()).next_multiple_of(BLOCK) - HEAD_BYTES, 0);
        records.extend(self.parity);
        records.extend(self.sums);
        records
    }
}

/// Returns the offsets of the parity and of the second checksums, and the file's length, for this number of data blocks.
fn layout(blocks: usize) -> (usize, usize, usize) {
    let parity = blocks * BLOCK + (HEAD_BYTES + 8 * blocks).next_multiple_of(BLOCK);
    let sums = parity + blocks.div_ceil(GROUP_BLOCKS) * BLOCK;
    (parity, sums, sums + 8 * blocks + LAST_BATCH_BYTES)
}

/// The data blocks of a file.
pub(super) struct Corrected {
    pub(super) data: Vec<u8>,
    /// The blocks that match their checksums.
    pub(super) intact: Vec<Range<usize>>,
}

/// Corrects each group that has one bad block. `None` if no parity fits the file's length.
pub(super) fn correct(file: &[u8]) -> Option<Corrected> {
    let blocks = (1..=file.len() / BLOCK).rev().find(|blocks| layout(*blocks).2 == file.len())?;
    let (parity, second_sums, _) = layout(blocks);
    let sums = [&file[blocks * BLOCK + HEAD_BYTES..], &file[second_sums..]];
    let mut data = file[..blocks * BLOCK].to_vec();
    let mut intact = Vec::new();
    for (group, bytes) in data.chunks_mut(GROUP_BLOCKS * BLOCK).enumerate() {
        let is_bad = |(index, block): &(usize, &[u8])| {
            let sum = xxh3_64(block);
            sums.iter().all(|sums| word(sums, group * GROUP_BLOCKS + index) != sum)
        };
        let mut bad: Vec<usize> = bytes.chunks(BLOCK).enumerate().filter(is_bad).map(|(index, _)| index).collect();
        if let [index] = bad[..] {
            let mut difference = file[parity + group * BLOCK..][..BLOCK].to_vec();
            bytes.chunks(BLOCK).for_each(|block| xor(&mut difference, block));
            xor(&mut difference, &bytes[index * BLOCK..]);
            if !is_bad(&(index, &difference)) {
                bytes[index * BLOCK..][..BLOCK].copy_from_slice(&difference);
                bad.clear();
            }
        }
        let good = (0..bytes.len() / BLOCK).filter(|index| !bad.contains(index));
        intact.extend(good.map(|index| (group * GROUP_BLOCKS + index) * BLOCK).map(|start| start..start + BLOCK));
    }
    Some(Corrected { data, intact })
}
