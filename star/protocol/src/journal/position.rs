//! Ends each batch of the write-ahead log with *positions*: records of how far the log of each star (shard) reaches. Also copies them
//! periodically to the checkpoint file, outside the log.
//!
//! After a gap in the log, they show which stars have lost records, which seqs the later writes have, and where each log ends.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use star_core::{
    ids::{Epoch, StarId},
    store::Store,
    time::Time,
    view::LogEnd,
};

use super::{Journal, stored::LogEndFormat};
use crate::{node::StarNode, replica::Replica};

/// The number of stars whose positions each batch includes in rotation, in addition to the stars that it changes.
const ROTATED: usize = 16;

/// The least time between two checkpoints.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(100);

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

/// What a replica counts for its [`Position`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    /// The number of the star's records that the journal has received.
    pub(super) records: u64,
    /// The epoch whose order the log follows ([`LogEnd::epoch`]).
    pub(crate) order: Epoch,
    /// The last turn with a record of the star.
    pub(super) turn: u64,
}

/// What the journal needs to write positions and checkpoints.
#[derive(Debug, Default)]
pub(super) struct Positions {
    /// The stars that have records in this turn.
    pub(super) changed: Vec<StarId>,
    /// Where the rotation continues.
    next: usize,
    buffer: Vec<Position>,
    /// When the last checkpoint was made, and after which turn.
    checkpoint: (Time, u64),
}

impl Replica {
    /// Where this server's log of the star ends.
    pub(crate) fn log_end(&self) -> LogEnd {
        LogEnd::new(self.disk.tally.order, self.order.ready(), self.order.committed())
    }

    /// What the journal has of the star; `None` if its end is damaged.
    pub(super) fn position(&self) -> Option<Position> {
        if self.disk.attachment.is_writing() {
            Some(Position { star: self.star, records: self.disk.tally.records, end: self.log_end() })
        } else {
            self.disk.attachment.frozen()
        }
    }

    /// Records that the store has objects of the star that no journal record explains.
    pub(crate) fn mark_discontinuity(&mut self) {
        self.disk.tally.records += DISCONTINUITY;
    }
}

impl<S: Store> StarNode<S> {
    /// Ends the records of a turn with positions.
    pub(super) fn write_positions(&mut self) {
        let Self { shared, replicas, config, .. } = self;
        let Positions { changed, next, buffer, .. } = &mut shared.journal.positions;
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
        shared.journal.add_positions(config.incarnation, &positions);
        shared.journal.positions.buffer = positions;
    }

    /// Makes a checkpoint if the last one is old enough.
    pub(crate) fn checkpoint_when_due(&mut self) {
        if self.shared.now.since(self.shared.journal.positions.checkpoint.0) >= CHECKPOINT_INTERVAL {
            self.checkpoint();
        }
    }

    /// Stores the positions of all stars outside the log, so that they outlive its last batch. Only between batches.
    pub(crate) fn checkpoint(&mut self) {
        if self.shared.violation.is_some() {
            return;
        }
        let journal = &mut self.shared.journal;
        let written = journal.turn - 1;
        if !journal.is_on || !journal.records.is_empty() || journal.positions.checkpoint.1 == written {
            return;
        }
        journal.positions.checkpoint = (self.shared.now, written);
        let mut checkpoint = Journal { is_on: true, earlier: journal.earlier.clone(), ..Journal::default() };
        let positions: Vec<Position> = self.replicas.iter().filter_map(Replica::position).collect();
        checkpoint.add_positions(self.config.incarnation, &positions);
        self.store.checkpoint_journal(written, &checkpoint.records);
    }
}
