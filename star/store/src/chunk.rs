//! Recognizes the blocks of large objects: heads, which list runs, and the chunks that readers map side by side.
//!
//! `DESIGN/in_place.md` has the rules. These functions accept any bytes, because a block may change while they read it.

use star_core::{
    Key,
    object::{RunId, Trailer},
    store::StoredEncoding,
};

use crate::{
    block::Block,
    layout::{PAGE_BYTES, WORD},
    memory::Memory,
};

/// Chunks from this size on begin at a page boundary, and readers map them. Smaller ones share pages, and readers copy them.
pub(crate) const MAPPED_BYTES_MIN: usize = PAGE_BYTES / 4;

/// The bytes before the value of a mapped chunk. All chunk keys round up to this.
pub(crate) const CHUNK_HEADER_BYTES: usize = 128;

/// The first guess at a trailer's length.
const TRAILER_BYTES_GUESS: usize = 96;

/// Returns whether a value of this key and size is a chunk that readers map.
#[inline]
pub(crate) fn is_mapped_chunk(key: &Key, value_bytes: usize) -> bool {
    value_bytes >= MAPPED_BYTES_MIN && RunId::of_chunk(key.as_str()).is_some()
}

impl Block {
    /// Returns the run of a chunk that readers map; `None` for any other block.
    pub(crate) fn mapped_run(self, memory: &Memory) -> Option<RunId> {
        if self.shape.value_bytes() < MAPPED_BYTES_MIN || self.value_at() != self.at + CHUNK_HEADER_BYTES {
            return None;
        }
        let mut key = Vec::new();
        self.copy_key(memory, &mut key).then(|| RunId::of_chunk(str::from_utf8(&key).ok()?))?
    }

    /// Copies the trailer of an extended value into `buffer`, with little of the data before it.
    pub(crate) fn copy_trailer<'b>(self, memory: &Memory, buffer: &'b mut Vec<u8>) -> Option<Trailer<'b>> {
        if self.unmarked_encoding()? != StoredEncoding::Extended {
            return None;
        }
        let bytes = self.shape.value_bytes();
        let mut wanted = TRAILER_BYTES_GUESS;
        loop {
            let skipped = bytes.saturating_sub(wanted) / WORD * WORD;
            if !memory.copy((self.value_at() + skipped) / WORD, bytes - skipped, buffer) {
                return None;
            }
            if skipped == 0 || Trailer::split(buffer).is_some() {
                return Trailer::split(buffer).map(|(_, trailer)| trailer);
            }
            wanted *= 8;
        }
    }
}

#[cfg(test)]
mod tests {
    use star_core::StarId;

    use super::*;
    use crate::block::Shape;

    #[test]
    fn every_chunk_key_gives_the_same_header_size() {
        for (index, star, stars) in [(0, 0, 1), (u32::MAX, 1023, 1024)] {
            let key = RunId::from(u128::MAX).chunk_key(index, StarId(star), stars);
            assert_eq!(Shape::new(key.len(), MAPPED_BYTES_MIN).unwrap().total(), CHUNK_HEADER_BYTES + MAPPED_BYTES_MIN);
        }
    }
}
