//! Encodes and decodes the header of a write-ahead log file, which identifies the file and its place in the log.
//!
//! In every format it starts with 40 bytes: magic and format version, file number, number of the last batch in earlier files, seed of the
//! batch checksums, and a checksum of these fields.
//!
//! Format 4 adds 32 bytes: alignment of batches, seed (salt) of the previous file, a flag for lost batches before this file, and another
//! checksum. It stores a second copy of the header in the second 4 KiB block, in case the first is damaged.
//!
//! The list of disks uses format 5, so the next format of the log is 6.

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    batch::{Chain, NUMBER_MAX, word},
    fs::BLOCK,
};

/// The alignment of batches on a memory file system, which has no blocks.
pub(crate) const MEMORY_BLOCK: usize = 64;

/// The offset of the first batch in format 4, after both copies of the header.
pub(crate) const FIRST_BATCH: usize = 2 * BLOCK;

const MAGIC: [u8; 7] = *b"STARLOG";
const FORMAT: u8 = b'4';

/// The unsalted format of memory file systems.
const OLD_MEMORY_FORMAT: u8 = b'3';

/// The fields of a log file's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) number: u64,
    /// The numbering and checksum state for the file's first batch.
    pub(crate) chain: Chain,
    /// Batches begin at multiples of this.
    pub(crate) block: usize,
    /// The salt of the previous log file; 0 if that is unknown.
    pub(crate) previous: u64,
    /// Whether batches were missing at the end of the log when this file was created.
    pub(crate) follows_gap: bool,
}

/// The result of reading a header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decoded {
    Intact(Header),
    /// The copy at the offset `damaged_at` is damaged, and the other one is valid.
    OneCopy {
        header: Header,
        damaged_at: usize,
    },
    Damaged,
    Newer,
}

impl Header {
    /// Returns the offset of the file's first batch.
    pub(crate) fn first_batch(&self) -> usize {
        if self.chain.salt().is_some() { FIRST_BATCH } else { BLOCK }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = [&MAGIC[..], &[FORMAT]].concat();
        let common = [self.number, self.chain.number(), self.chain.salt().unwrap_or(0)];
        for words in [common, [self.block as u64, self.previous, self.follows_gap.into()]] {
            bytes.extend(words.into_iter().flat_map(u64::to_le_bytes));
            bytes.extend(xxh3_64(&bytes).to_le_bytes());
        }
        bytes.resize(BLOCK, 0);
        bytes.repeat(2)
    }

    /// Reads the header at the start of `bytes`, which must belong to the file of this number.
    pub(crate) fn decode(bytes: &[u8], number: u64) -> Decoded {
        let copy = |at: usize| decode_copy(bytes.get(at..).unwrap_or_default(), number);
        match (copy(0), copy(BLOCK)) {
            (Decoded::Intact(header), _) if header.chain.salt().is_none() => Decoded::Intact(header),
            (Decoded::Intact(header), second) if second != Decoded::Intact(header) => {
                Decoded::OneCopy { header, damaged_at: BLOCK }
            }
            (Decoded::Damaged, Decoded::Intact(header)) => Decoded::OneCopy { header, damaged_at: 0 },
            (Decoded::Damaged, second) => second,
            (first, _) => first,
        }
    }
}

fn decode_copy(bytes: &[u8], number: u64) -> Decoded {
    let has_checksum =
        |index: usize| bytes.len() >= 8 * (index + 1) && word(bytes, index) == xxh3_64(&bytes[..8 * index]);
    if !has_checksum(4) || bytes[..7] != MAGIC {
        return Decoded::Damaged;
    }
    let format = bytes[7];
    let after = word(bytes, 2);
    let seed = word(bytes, 3);
    let old = |block| Header { number, chain: Chain::chained(after, seed), block, previous: 0, follows_gap: false };
    match format {
        _ if format > FORMAT => Decoded::Newer,
        _ if word(bytes, 1) != number || after > NUMBER_MAX => Decoded::Damaged,
        b'1' | b'2' => Decoded::Intact(old(BLOCK)),
        OLD_MEMORY_FORMAT => Decoded::Intact(old(MEMORY_BLOCK)),
        FORMAT if has_checksum(8) && [BLOCK, MEMORY_BLOCK].contains(&(word(bytes, 5) as usize)) => {
            Decoded::Intact(Header {
                number,
                chain: Chain::salted(seed, after),
                block: word(bytes, 5) as usize,
                previous: word(bytes, 6),
                follows_gap: word(bytes, 7) != 0,
            })
        }
        _ => Decoded::Damaged,
    }
}
