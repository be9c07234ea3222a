//! The sizes of the chunks of large objects, which readers map side by side. `DESIGN/in_place.md` has the rules.

use star_core::{Key, object::RunId};

use crate::layout::PAGE_BYTES;

/// Chunks from this size on begin at a page boundary, and readers map them. Smaller ones share pages, and readers copy them.
pub(crate) const MAPPED_BYTES_MIN: usize = PAGE_BYTES / 4;

/// The bytes before the value of a mapped chunk. All chunk keys round up to this.
pub(crate) const CHUNK_HEADER_BYTES: usize = 128;

/// Returns whether a value of this key and size is a chunk that readers map.
#[inline]
pub(crate) fn is_mapped_chunk(key: &Key, value_bytes: usize) -> bool {
    value_bytes >= MAPPED_BYTES_MIN && RunId::of_chunk(key.as_str()).is_some()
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
