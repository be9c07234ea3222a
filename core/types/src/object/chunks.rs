//! Runs of chunks, and the internal keys under which chunks and holds are stored.

use std::{fmt::Write, ops::Range};

use serde::{Deserialize, Serialize};

use crate::{
    ids::StarId,
    key::{Key, KeyRef},
};

/// The beginning of every internal key: a noncharacter and 128 random bits, so that no key of a user is reserved.
pub const INTERNAL_PREFIX: &str = "\u{10FFFF}Zq3vK8xN1mRfT6wYb0LcHg";

/// The size of a chunk, unless `[limits] value_bytes_max` is less.
pub const CHUNK_BYTES: usize = 4 << 20;

/// The most chunks of one object. The leader looks each one up when the object is written.
pub const CHUNKS_MAX: u64 = 1 << 21;

/// Returns whether a key is that of a chunk, a hold, a guard or a feed. Lists, watches and counts omit these.
#[inline]
pub fn is_internal(key: &str) -> bool {
    key.as_bytes().first() == INTERNAL_PREFIX.as_bytes().first() && key.starts_with(INTERNAL_PREFIX)
}

/// The random name of a run, or of a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RunId(u128);

impl From<u128> for RunId {
    fn from(id: u128) -> Self {
        Self(id)
    }
}

impl From<RunId> for u128 {
    fn from(id: RunId) -> Self {
        id.0
    }
}

impl RunId {
    pub(super) const fn new(id: u128) -> Self {
        Self(id)
    }

    /// Returns what the keys of this run's chunks begin with.
    pub fn chunk_prefix(self) -> String {
        format!("{INTERNAL_PREFIX}c{:032x}", self.0)
    }

    /// Returns the key of a chunk of an object in `star`, one of `stars`.
    pub fn chunk_key(self, index: u32, star: StarId, stars: u16) -> Key {
        salted(format!("{}{index:08x}", self.chunk_prefix()), star, stars)
    }

    /// Returns the key of the hold with this name.
    pub fn hold_key(self, star: StarId, stars: u16) -> Key {
        salted(format!("{INTERNAL_PREFIX}h{:032x}", self.0), star, stars)
    }

    /// Returns the run that a key is a chunk of.
    #[inline]
    pub fn of_chunk(key: &str) -> Option<Self> {
        let name = is_internal(key).then(|| &key[INTERNAL_PREFIX.len()..])?;
        u128::from_str_radix(name.strip_prefix('c')?.get(..32)?, 16).ok().map(Self)
    }
}

/// Appends the lowest number that puts the key into `star`.
pub fn salted(mut key: String, star: StarId, stars: u16) -> Key {
    assert!(star.0 < stars, "star {star} of {stars}");
    let unsalted = key.len();
    let mut salt = 0_u64;
    loop {
        key.truncate(unsalted);
        write!(key, ".{salt}").expect("a string can be written");
        if KeyRef::new(&key).star(stars) == star {
            return Key::new(key);
        }
        salt += 1;
    }
}

/// The chunks of one upload. All but the last have the same size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Its name.
    pub id: RunId,
    /// The bytes of all its chunks.
    pub bytes: u64,
    /// The size of a full chunk.
    pub chunk_bytes: u32,
}

impl Run {
    /// Creates the description of a run.
    pub fn new(id: RunId, bytes: u64, chunk_bytes: u32) -> Self {
        Self { id, bytes, chunk_bytes }
    }

    /// Returns the number of its chunks.
    pub fn chunks(self) -> u64 {
        self.bytes.div_ceil(self.chunk_bytes.max(1).into())
    }
}

/// A part of one chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkRange {
    /// The chunk's run.
    pub run: RunId,
    /// Its number in the run.
    pub index: u32,
    /// Its whole size.
    pub chunk_bytes: usize,
    /// The offsets in the chunk.
    pub range: Range<usize>,
}

/// An iterator over the parts of chunks that make up a range of an object.
#[derive(Clone, Debug)]
pub struct ChunkRanges {
    runs: std::vec::IntoIter<Run>,
    /// The offsets that are left, from the beginning of the first of `runs`.
    left: Range<u64>,
}

impl ChunkRanges {
    /// Iterates over `range` of the object that consists of `runs`.
    pub fn new(runs: Vec<Run>, range: Range<u64>) -> Self {
        Self { runs: runs.into_iter(), left: range }
    }
}

impl Iterator for ChunkRanges {
    type Item = ChunkRange;

    fn next(&mut self) -> Option<ChunkRange> {
        while !self.left.is_empty() {
            let run = *self.runs.as_slice().first()?;
            if self.left.start >= run.bytes {
                self.left = self.left.start - run.bytes..self.left.end - run.bytes;
                self.runs.next();
                continue;
            }
            let full = u64::from(run.chunk_bytes.max(1));
            let index = self.left.start / full;
            let begin = index * full;
            let chunk_bytes = full.min(run.bytes - begin);
            let range = (self.left.start - begin) as usize..chunk_bytes.min(self.left.end - begin) as usize;
            self.left.start = begin + range.end as u64;
            return Some(ChunkRange { run: run.id, index: index as u32, chunk_bytes: chunk_bytes as usize, range });
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn internal_keys_are_in_the_star_of_their_object() {
        for (star, stars) in [(0, 1), (5, 8), (1000, 1024)] {
            let run = RunId(u128::MAX - 7);
            let star = StarId(star);
            let chunk = run.chunk_key(3, star, stars);
            let hold = run.hold_key(star, stars);
            assert_eq!((chunk.star(stars), hold.star(stars)), (star, star));
            assert_eq!((RunId::of_chunk(chunk.as_str()), RunId::of_chunk(hold.as_str())), (Some(run), None));
            assert!(is_internal(hold.as_str()) && !is_internal("\u{10FFFF}c"));
        }
    }

    #[test]
    fn every_range_is_covered_exactly() {
        let runs = vec![Run::new(RunId(1), 7, 3), Run::new(RunId(2), 0, 3), Run::new(RunId(3), 4, 2)];
        let first_byte = |part: &ChunkRange| if part.run == RunId(1) { part.index * 3 } else { 7 + part.index * 2 };
        for (start, end) in (0..=11).flat_map(|end| (0..=end).map(move |start| (start, end))) {
            let parts = ChunkRanges::new(runs.clone(), start..end);
            let offsets =
                parts.flat_map(|part| part.range.clone().map(move |at| u64::from(first_byte(&part)) + at as u64));
            assert!(offsets.eq(start..end), "{start}..{end}");
        }
        let sizes: Vec<usize> = ChunkRanges::new(runs, 0..11).map(|part| part.chunk_bytes).collect();
        assert_eq!(sizes, [3, 3, 1, 2, 2]);
    }
}
