//! A position in the changes of a cluster, and its text form.

use std::{fmt, str::FromStr};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{from_postcard, to_postcard};
use crate::ids::{Epoch, Seq, StarId};

/// Begins the text of a cursor, and names its format. It also keeps a command line from taking the text for an option.
const TEXT_PREFIX: &str = "c1";

/// A point in the order of one shard's writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardPosition {
    /// The shard.
    pub star: StarId,
    /// The epoch in which the shard was created, or last lost writes. Seqs of different histories do not compare.
    pub history: Epoch,
    /// The changes up to this seq lie before the point.
    pub seq: Seq,
}

/// A position in the changes of a cluster. It is valid at every server, also after restarts, failovers and moves.
///
/// To store it, convert it to text with `to_string`, and back with `parse`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The [mark](crate::note::cluster_mark) of its cluster.
    cluster: u64,
    #[serde(deserialize_with = "crate::bounded::list::<_, _, { 1 << 14 }>")]
    positions: Vec<ShardPosition>,
}

/// The error for a text that is not a whole cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this is not a cursor, or it is truncated. Pass the text exactly as a watch has returned it")]
pub struct InvalidCursor;

impl Cursor {
    /// Creates a cursor of a cluster, without positions.
    pub fn new(cluster: u64) -> Self {
        Self { cluster, positions: Vec::new() }
    }

    /// Returns the mark of its cluster.
    pub fn cluster(&self) -> u64 {
        self.cluster
    }

    /// Returns its positions, in the order of their shards.
    pub fn positions(&self) -> &[ShardPosition] {
        &self.positions
    }

    /// Returns its position in a shard.
    pub fn get(&self, star: StarId) -> Option<ShardPosition> {
        self.index_of(star).ok().map(|index| self.positions[index])
    }

    /// Adds or replaces the position in a shard.
    pub fn set(&mut self, position: ShardPosition) {
        match self.index_of(position.star) {
            Ok(index) => self.positions[index] = position,
            Err(index) => self.positions.insert(index, position),
        }
    }

    fn index_of(&self, star: StarId) -> Result<usize, usize> {
        self.positions.binary_search_by_key(&star, |position| position.star)
    }
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    (xxh3_64(bytes) as u32).to_le_bytes()
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = Vec::new();
        to_postcard(self, &mut bytes);
        bytes.extend(checksum(&bytes));
        write!(f, "{TEXT_PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Cursor {
    type Err = InvalidCursor;

    /// Ignores white space around the text, which a file may have added.
    fn from_str(text: &str) -> Result<Self, InvalidCursor> {
        let encoded = text.trim().strip_prefix(TEXT_PREFIX).ok_or(InvalidCursor)?;
        let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| InvalidCursor)?;
        let (body, _) = bytes.split_last_chunk().filter(|(body, sum)| checksum(body) == **sum).ok_or(InvalidCursor)?;
        from_postcard(body).map_err(|_| InvalidCursor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cursor() -> Cursor {
        let mut cursor = Cursor::new(7);
        for (star, seq) in [(2, 9), (0, 1), (2, 300)] {
            cursor.set(ShardPosition { star: StarId(star), history: Epoch(1), seq: Seq(seq) });
        }
        cursor
    }

    #[test]
    fn a_cursor_has_one_position_for_each_shard() {
        let seqs: Vec<_> = (0..3).map(|star| cursor().get(StarId(star)).map(|position| position.seq.0)).collect();
        assert_eq!(seqs, [Some(1), None, Some(300)]);
    }

    #[test]
    fn the_text_is_stable_and_survives_a_line_break() {
        assert_eq!(cursor().to_string(), "c1BwIAAQECAawCdH781A");
        assert_eq!(format!("{}\r\n", cursor()).parse(), Ok(cursor()));
    }

    #[test]
    fn a_truncated_or_changed_text_is_refused() {
        let text = cursor().to_string();
        for end in 0..text.len() {
            assert_eq!(text[..end].parse::<Cursor>(), Err(InvalidCursor));
            assert_eq!(
                format!("{}_{}", &text[..end], &text[end + 1..]).parse::<Cursor>().is_ok(),
                &text[end..=end] == "_"
            );
        }
        assert_eq!("17-4".parse::<Cursor>(), Err(InvalidCursor));
    }
}
