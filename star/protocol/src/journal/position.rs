//! Ends each batch of the write-ahead log with *positions*: records of how far the log of each star (shard) reaches. The journal also copies them
//! periodically to the checkpoint file, outside the log.
//!
//! After a gap in the log, they show which stars have lost records, which seqs the later writes have, and where each log ends.

use serde::{Deserialize, Serialize};
use star_types::{ids::StarId, view::LogEnd};

use super::stored::LogEndFormat;
use crate::replica::Replica;

/// The number of stars whose positions each batch includes in rotation, in addition to the stars that it changes.
const ROTATED: usize = 16;

/// Added to a star's count of records where its state does not follow from the records before. No gap can then go unnoticed.
pub(super) const DISCONTINUITY: u64 = 1 << 32;

/// How far one star's log reaches at the end of a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(super) star: StarId,
    /// How many records of the star the journal has had.
    pub(super) records: u64,
    #[serde(with = "LogEndFormat")]
    pub(super) end: LogEnd,
}

/// What the journal needs to write positions.
#[derive(Debug, Default)]
pub(super) struct Positions {
    /// The stars that have records in this turn.
    pub(super) changed: Vec<StarId>,
    /// Where the rotation continues.
    next: usize,
    buffer: Vec<Position>,
}

impl Positions {
    /// Returns the positions that end this turn's batch.
    pub(super) fn take_due(&mut self, replicas: &[Replica]) -> Vec<Position> {
        let Self { changed, next, buffer } = self;
        let mut positions = std::mem::take(buffer);
        positions.clear();
        if replicas.len() <= ROTATED {
            positions.extend(replicas.iter().filter_map(Replica::position));
        } else {
            changed.extend((*next..*next + ROTATED).map(|star| StarId((star % replicas.len()) as u16)));
            *next = (*next + ROTATED) % replicas.len();
            changed.sort_unstable();
            changed.dedup();
            positions.extend(changed.iter().filter_map(|star| replicas[usize::from(star.0)].position()));
        }
        changed.clear();
        positions
    }

    /// Keeps the result of [`Self::take_due`] for its capacity.
    pub(super) fn recycle(&mut self, positions: Vec<Position>) {
        self.buffer = positions;
    }
}
