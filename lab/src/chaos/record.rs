//! What the clients did and saw: the history for the checkers, and the gaps.

use star_core::Time;
use star_history::{Done, History, Op};

use super::{busy::Busy, gaps::Gaps};

/// The record of a run.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) history: History,
    pub(super) gaps: Gaps,
    pub(super) counts: Counts,
    pub(super) busy: Busy,
    /// When servers were started after each power failure.
    pub(super) power_failures: Vec<Time>,
    /// For each power failure: with `sync = "soon"`, every write acknowledged before this time must survive it.
    pub(super) durable_until: Vec<Time>,
    /// What must not happen and did, in words.
    pub(super) surprises: Vec<String>,
}

/// Operations that were answered.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub(super) struct Counts {
    /// Writes, deletes and compare-and-sets that were acknowledged.
    pub(super) acknowledged: u64,
    /// Writes of unknown outcome.
    pub(super) unknown: u64,
    /// Reads over TCP.
    pub(super) reads: u64,
    /// Reads from mapped stores.
    pub(super) mapped_reads: u64,
    /// Reads of objects that never change, compared byte for byte.
    pub(super) compared: u64,
    /// Of these, reads that found something else, or nothing.
    pub(super) wrong: u64,
}

impl Record {
    pub(super) fn new(stars: usize, servers: usize) -> Self {
        Self {
            history: History::new(),
            gaps: Gaps::new(stars, servers),
            counts: Counts::default(),
            busy: Busy::default(),
            power_failures: Vec::new(),
            durable_until: Vec::new(),
            surprises: Vec::new(),
        }
    }

    /// Takes an operation down.
    pub(super) fn add(&mut self, done: &Done<'_>) {
        if done.op != Op::Read {
            let counter = if done.ret.is_some() { &mut self.counts.acknowledged } else { &mut self.counts.unknown };
            *counter += 1;
        }
        self.history.add(done);
    }
}
