//! The encodings in the mapped file that exist only for the sake of older releases, which may read it or have written it.

use star_core::store::Modified;

/// A block's third word has the modification time above this many bits of checksum. Readers before 0.2.0 never load that word, and
/// reject every other change of the head.
const CHECKSUM_BITS: u32 = u64::BITS - Modified::BITS;

/// Combines a time with the low bits of a checksum, which then cover the time too.
#[inline]
pub(crate) fn checksum_with_time(modified: Modified, checksum: u64) -> u64 {
    const MASK: u64 = (1 << CHECKSUM_BITS) - 1;
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    let time_hash = modified.bits().wrapping_mul(GOLDEN_RATIO) >> Modified::BITS;
    modified.bits() << CHECKSUM_BITS | (checksum ^ time_hash) & MASK
}

/// Returns the time in a result of [`checksum_with_time`].
#[inline]
pub(crate) fn time_in(word: u64) -> Modified {
    Modified::from_bits(word >> CHECKSUM_BITS)
}

/// Returns the time in a word, if that matches the checksum. A server before 0.2.0 stored the whole checksum, and no time.
#[inline]
pub(crate) fn verified_time(word: u64, checksum: u64) -> Option<Modified> {
    if word == checksum {
        return Some(Modified::NONE);
    }
    Some(time_in(word)).filter(|modified| word == checksum_with_time(*modified, checksum))
}

/// Returns the word by which a writer's incarnation, or a reader's pid, shows that it has a feature.
///
/// A process of an older release changes the owner and leaves this word alone, so the two no longer match. A flag would stay set.
#[inline]
pub(crate) fn feature_word(owner: u64) -> u64 {
    !owner
}

/// Returns a star's bits in the two bitmaps of served stars. Readers before 0.2.0 know only the first, and take a miss for absence.
/// So a star with keys that are not in the file is only in the second.
pub(crate) fn serving_bits(is_serving: bool, is_partial: bool) -> [bool; 2] {
    [is_serving && !is_partial, is_serving && is_partial]
}

/// Returns the count of pin records to publish when this one is claimed. It is one too high: older writers load it once for each
/// scan, and so see the next record too.
pub(crate) fn pin_record_count(record: usize) -> u64 {
    record as u64 + 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_takes_42_bits_of_the_checksum_and_a_whole_checksum_has_none() {
        let checksum = 0x0123_4567_89ab_cdef;
        let time = Modified::from_bits(1);
        let word = checksum_with_time(time, checksum);
        assert_eq!(word, 1 << 22 | (0x2b_cdef ^ 0x27_8dde));
        assert_eq!(verified_time(word, checksum), Some(time));
        assert_eq!(verified_time(checksum, checksum), Some(Modified::NONE));
        assert_eq!(verified_time(word ^ 1 << 23, checksum), None);
    }
}
