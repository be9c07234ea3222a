//! Encodes and decodes the header of a write-ahead log file, which identifies the file and its place in the log.
//!
//! It starts with the [prefix](crate::format): magic and format, file number, number of the last batch in earlier files, seed (salt) of
//! the batch checksums, and a checksum of these fields. 32 bytes follow: alignment of batches, salt of the previous file, a flag for lost
//! batches before this file, and another checksum. The second 4 KiB block has a copy of the header, in case the first is damaged.

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    batch::{Chain, NUMBER_MAX, word},
    format::{self, FORMAT},
    fs::BLOCK,
    migrate,
};

/// The alignment of batches on a memory file system, which has no blocks.
pub(crate) const MEMORY_BLOCK: usize = 64;

/// The offset of the first batch, after both copies of the header.
pub(crate) const FIRST_BATCH: usize = 2 * BLOCK;

/// The fields of a log file's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) format: u8,
    pub(crate) number: u64,
    /// The numbering and checksum state for the file's first batch.
    pub(crate) chain: Chain,
    /// Batches begin at multiples of this.
    pub(crate) block: usize,
    /// The offset of the first batch.
    pub(crate) first_batch: usize,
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
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = format::encode_prefix([self.number, self.chain.number(), self.chain.salt().unwrap_or(0)]);
        bytes.extend([self.block as u64, self.previous, self.follows_gap.into()].map(u64::to_le_bytes).as_flattened());
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        bytes.resize(BLOCK, 0);
        bytes.repeat(2)
    }

    /// Reads the header at the start of `bytes`, which must belong to the file of this number.
    pub(crate) fn decode(bytes: &[u8], number: u64) -> Decoded {
        let copy = |at: usize| decode_copy(bytes.get(at..).unwrap_or_default(), number);
        match (copy(0), copy(BLOCK)) {
            // Its batches leave no space for a copy.
            (Decoded::Intact(header), _) if header.first_batch == BLOCK => Decoded::Intact(header),
            (Decoded::Intact(header), second) if second != Decoded::Intact(header) => {
                Decoded::OneCopy { header, damaged_at: BLOCK }
            }
            (Decoded::Damaged, Decoded::Intact(header)) => Decoded::OneCopy { header, damaged_at: 0 },
            (Decoded::Damaged, second) => second,
            (first, _) => first,
        }
    }

    /// Decodes one copy whose prefix is verified. Returns `None` if the rest is damaged.
    pub(crate) fn decode_fields(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..72).filter(|bytes| word(bytes, 8) == xxh3_64(&bytes[..64]))?;
        Some(Self {
            format: bytes[7],
            number: word(bytes, 1),
            chain: Chain::salted(word(bytes, 3), word(bytes, 2)),
            block: Some(word(bytes, 5) as usize).filter(|block| [BLOCK, MEMORY_BLOCK].contains(block))?,
            first_batch: FIRST_BATCH,
            previous: word(bytes, 6),
            follows_gap: word(bytes, 7) != 0,
        })
    }
}

fn decode_copy(bytes: &[u8], number: u64) -> Decoded {
    let header = match format::of_prefix(bytes) {
        None => None,
        Some(FORMAT) => Header::decode_fields(bytes),
        Some(found) if found > FORMAT => return Decoded::Newer,
        Some(_) => migrate::log_header(bytes),
    };
    let is_valid = |header: &Header| header.number == number && header.chain.number() <= NUMBER_MAX;
    header.filter(is_valid).map_or(Decoded::Damaged, Decoded::Intact)
}
