//! Starts the snapshot of a star (shard), which makes its earlier write-ahead log records unnecessary, and encodes and restores the
//! replica's state in it.
//!
//! The store saves the objects (`begin_snapshot`). This module encodes all other state that a restart needs, as records.

use serde::{Deserialize, Serialize};
use star_types::{
    View,
    ids::{Epoch, Incarnation, Seq, Version},
    store::prelude::*,
};

use super::{
    Change, Journal, JournalBug, Record,
    stored::{EvictedFormat, StoredResults, StoredResumed},
};
use crate::{
    config::NodeConfig,
    context::{Context, Io},
    message::Evicted,
    replica::Replica,
};

/// A snapshot's id: the turn at whose end it was taken. The log has a marker with this id at that point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct SnapshotId {
    pub(super) run: Incarnation,
    pub(super) turn: u64,
}

/// A replica's state, without its objects and uncommitted writes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct State {
    pub(super) epoch: Epoch,
    pub(super) founded: Epoch,
    pub(super) resumed: Option<StoredResumed>,
    pub(crate) committed: Seq,
    pub(crate) version_floor: Version,
    pub(super) goal: Seq,
    pub(super) remembered: Vec<StoredResults>,
    #[serde(with = "EvictedFormat")]
    pub(super) evicted: Evicted,
}

impl State {
    /// Returns false if the replica was in the middle of a copy.
    pub(super) fn is_complete(&self) -> bool {
        self.goal <= self.committed
    }

    /// See [`View::history`].
    pub(super) fn history(&self) -> Epoch {
        self.resumed.map_or(self.founded, |resumed| resumed.0.epoch)
    }

    pub(crate) fn of(replica: &Replica, config: &NodeConfig) -> Self {
        // Results of later requests that came by catch-up have no position in this server's order yet.
        let last =
            if replica.order.ready() == replica.order.committed() { Seq(u64::MAX) } else { replica.order.committed() };
        let mut remembered = replica.sessions.changes(Seq(0), last, usize::MAX);
        if config.has_bug(JournalBug::SnapshotLacksResults) {
            remembered.clear();
        }
        let View { epoch, founded, resumed, .. } = *replica.view;
        Self {
            epoch,
            founded,
            resumed: resumed.map(StoredResumed),
            committed: replica.order.committed(),
            version_floor: replica.version_floor,
            goal: replica.learner.goal(),
            remembered: remembered.iter().map(|(_, change)| change.to_remembered().into()).collect(),
            evicted: replica.sessions.evicted(),
        }
    }
}

/// Starts a snapshot of a star as of the end of this turn.
#[cold]
pub(crate) fn start_snapshot(replica: &mut Replica, cx: &mut Context<'_, impl Io>) {
    let star = replica.star;
    // There is nothing to save before the server has joined a cluster.
    let Some(cluster) = cx.shared.cluster.clone() else { return };
    // Until that is decided, only the mapped store has the data from which the star may resume.
    if replica.recorded.may_resume_later(&replica.view, &cluster, cx.config.me) {
        return;
    }
    let id = SnapshotId { run: cx.config.incarnation, turn: cx.shared.journal.turn };
    cx.touch(replica);
    if !replica.journal.attach_for_snapshot(cx, &replica.order) {
        return;
    }
    replica.journal.write(cx, &replica.order, Change::Snapshot(id), &[]);
    let mut state = Journal { is_on: true, ..Journal::default() };
    state.add(&Record::Star(star, Change::Snapshot(id)), &[]);
    state.add(&Record::Run(cx.config.incarnation), &[]);
    state.cluster(&cluster);
    state.add(&Record::Star(star, Change::State(Box::new(State::of(replica, cx.config)))), &[]);
    if let Some(log) = replica.saved_changes(cx) {
        state.add(&Record::Star(star, Change::LogSaved(log)), &[]);
    }
    for (_, stamp) in replica.order.iter_ready() {
        let write = replica.buffer.get(&stamp.write).filter(|_| stamp.is_remembered());
        state.ready(cx.store, star, stamp, write);
    }
    if replica.journal.kept_up_to() > Seq(0) {
        state.add(&Record::Star(star, Change::KeptUpTo(replica.journal.kept_up_to())), &[]);
    }
    // An epoch that is recorded twice means that the replica held all writes that preceded it.
    let taken_over = replica.taken_over();
    for epoch in [taken_over, taken_over, replica.view.epoch] {
        state.add(&Record::Star(star, Change::epoch(epoch, &replica.view)), &[]);
    }
    state.add_positions(cx.config.incarnation, replica.position().as_slice());
    cx.store.begin_snapshot(star, &state.records);
}
