//! Writes replica changes to the journal (write-ahead log), and defers acks until those records are synced.
//!
//! Each change of a replica that other servers may rely on becomes a [`Record`]. At the end of a turn its records go to the store's journal
//! as one batch (`write_journal`). The server acknowledges them when the journal has synced that batch ([`Replica::on_synced`]).
//! [`Recovery`] replays the records, with the same functions that made the changes.
//!
//! A restarted server never acts in an epoch of an earlier incarnation. Its replicas recover with views that have no members, and wait for
//! epochs that begin with the new incarnation. `DESIGN/recovery.md` explains why that is safe.

use std::{borrow::Cow, collections::VecDeque, time::Duration};

use star_core::{
    ClusterState,
    ids::{Epoch, Incarnation, Seq, ServerId, StarId},
    message::ResponseBody,
    protocol::{Effects, Token},
    store::{REFERENCED_BYTES_MIN, Store},
    time::Time,
};

pub(crate) use self::{
    attachment::Attachment,
    damaged_snapshot::{DamagedSnapshot, salvage_snapshot},
    position::Tally,
    recover::Recovery,
    references::{CopiedValues, publish_reference},
    salvaged_entries::{Path, SalvagedEntries, SalvagedEntry},
    snapshot::{State, start_snapshot},
    snapshot_merge::{Correction, Known, Latest, MergedSnapshots},
};
pub use self::{
    bug::{JournalBug, MergeBug},
    damaged_snapshot::{SnapshotObject, SnapshotPart},
    error::RecoverError,
    recover::Recovered,
};
use self::{
    position::{Position, Positions},
    record::{Change, Record, decode_all, put_batch, put_record},
};
use super::{
    catch_up::Part,
    config::NodeConfig,
    context::{Context, Io},
    message::{Message, Stamp},
    record::{Records, encode, fits},
    replica::{Buffered, Durability, Replica},
};

/// The least time between two checkpoints.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(100);

/// The journal's write buffer: the records of the current turn.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// Whether records are written at all. False without a journal, and during a replay.
    is_on: bool,
    records: Vec<u8>,
    /// The number of records in `records`.
    count: usize,
    /// The number of the current turn, which is also the number of its batch.
    pub(crate) turn: u64,
    /// Whether a tick has occurred since the committed seqs were last recorded.
    may_record_committed: bool,
    /// Whether it is still undecided, for some star, if it resumes from this journal.
    pub(crate) is_in_doubt: bool,
    positions: Positions,
    /// When the last checkpoint was made, and after which turn.
    checkpoint: (Time, u64),
    /// The incarnations that this journal continues, until the server has registered. Each batch repeats them, because one gap can
    /// hide all batches of the incarnation that the control plane knows.
    earlier: Vec<Incarnation>,
}

impl Journal {
    /// Starts to write records, if the settings ask for a journal. See [`Self::earlier`].
    pub(crate) fn new(config: &NodeConfig, earlier: &[Incarnation]) -> Self {
        let mut journal = Self { is_on: config.is_durable, turn: 1, earlier: earlier.to_vec(), ..Self::default() };
        journal.add(&Record::Run(config.incarnation), &[]);
        journal
    }

    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on
    }

    fn add(&mut self, record: &Record<'_>, value: &[u8]) {
        if self.is_on {
            self.count += 1;
            put_record(&mut self.records, record, value);
        }
    }

    /// Records that a star's next write is ready. Returns whether the record has a reference instead of the value.
    #[inline]
    fn ready(&mut self, store: &mut impl Store, star: StarId, stamp: &Stamp, write: Option<&Buffered>) -> bool {
        if let Some(write) = write.filter(|write| !fits(&write.head)) {
            return self.ready_large(store, star, stamp, write);
        }
        // Record the value even if the write changes nothing: other servers may have to fetch it from here.
        let write = write.map(|write| (&write.head, write.value(store)));
        self.count += 1;
        put_batch(&mut self.records, star, |out| encode(out, stamp, write));
        false
    }

    /// Returns the number of the batch that has the latest record. Without a journal it is 0.
    pub(crate) fn last_batch(&self) -> u64 {
        self.turn.saturating_sub(self.records.is_empty().into())
    }

    /// Makes this turn write a batch, with a record that changes nothing.
    pub(crate) fn force_batch(&mut self, current: Incarnation) {
        self.add(&Record::Run(current), &[]);
    }

    /// Records the cluster state that the server acts on from now on.
    pub(crate) fn cluster(&mut self, state: &ClusterState) {
        self.earlier.clear();
        if self.is_on {
            self.add(&Record::Cluster(state.encode().to_vec().into()), &[]);
        }
    }

    /// Records that a star's next write is ready, if that is too large for a batch. Returns whether the record has a reference.
    #[cold]
    fn ready_large(&mut self, store: &mut impl Store, star: StarId, stamp: &Stamp, write: &Buffered) -> bool {
        let place = write.place.filter(|_| write.head.value_bytes as usize >= REFERENCED_BYTES_MIN);
        let Some(reference) = place.and_then(|place| store.log_placed(place)) else {
            self.add(&Record::Star(star, Change::Ready(*stamp, Some((&write.head).into()))), write.value(store));
            return false;
        };
        self.add(&Record::Star(star, Change::ReadyByReference(*stamp, (&write.head).into(), reference)), &[]);
        true
    }

    fn add_positions(&mut self, incarnation: Incarnation, positions: &[Position]) {
        for at in 0..self.earlier.len() {
            self.add(&Record::Run(self.earlier[at]), &[]);
        }
        self.add(&Record::Positions(incarnation, positions.into()), &[]);
    }

    /// Records the committed seqs, at most once in a tick.
    #[inline]
    pub(crate) fn record_commits(&mut self, replicas: &mut [Replica]) {
        // The committed seq alone is not worth a sync, for which the next write would have to wait.
        if !self.records.is_empty() && std::mem::take(&mut self.may_record_committed) {
            replicas.iter_mut().for_each(|replica| replica.journal_committed(self));
        }
    }

    /// Records the commits of writes with references, even on an idle server. From then on, damage to such a value affects only its key.
    pub(crate) fn on_tick(&mut self, replicas: &mut [Replica]) {
        for replica in replicas {
            if replica.disk.journaled.committed < replica.disk.journaled.last_referenced {
                replica.journal_committed(self);
            }
        }
        self.may_record_committed = true;
    }

    /// Ends the turn's records with positions, and passes them to the store. Returns whether there were any, and they are already synced.
    #[inline]
    pub(crate) fn write_batch(
        &mut self,
        incarnation: Incarnation,
        replicas: &[Replica],
        store: &mut impl Store,
    ) -> bool {
        if self.records.is_empty() {
            return false;
        }
        let positions = self.positions.take_due(replicas);
        self.add_positions(incarnation, &positions);
        self.positions.recycle(positions);
        store.write_journal(self.turn, &mut self.records, std::mem::take(&mut self.count));
        self.turn += 1;
        store.synced_journal() >= self.turn - 1
    }

    pub(crate) fn is_checkpoint_due(&self, now: Time) -> bool {
        now.since(self.checkpoint.0) >= CHECKPOINT_INTERVAL
    }

    /// Stores the positions of all stars outside the log, so that they outlive its last batch. Only between batches.
    pub(crate) fn checkpoint(
        &mut self,
        now: Time,
        incarnation: Incarnation,
        replicas: &[Replica],
        store: &mut impl Store,
    ) {
        let written = self.turn - 1;
        if !self.is_on || !self.records.is_empty() || self.checkpoint.1 == written {
            return;
        }
        self.checkpoint = (now, written);
        let mut checkpoint = Self { is_on: true, earlier: self.earlier.clone(), ..Self::default() };
        let positions: Vec<Position> = replicas.iter().filter_map(Replica::position).collect();
        checkpoint.add_positions(incarnation, &positions);
        store.checkpoint_journal(written, &checkpoint.records);
    }
}

/// A seq that may be acknowledged once the batch of `turn` is on disk.
#[derive(Debug)]
struct DueAck {
    turn: u64,
    seq: Seq,
}

/// A replica's progress in the journal.
#[derive(Debug, Default)]
pub(crate) struct JournalProgress {
    /// The highest seq that is on disk and may be acknowledged in this epoch. `None` until the epoch's installation is on disk.
    pub(crate) synced: Option<Seq>,
    /// The acks that wait for a sync, one for each turn, oldest first.
    due: VecDeque<DueAck>,
    /// The committed seq according to the journal.
    committed: Seq,
    /// The last write that was recorded with a reference.
    last_referenced: Seq,
    /// The value of [`Replica::taken_over`] as last recorded.
    pub(crate) taken_over: Epoch,
}

impl Replica {
    /// Returns the highest seq that this server may acknowledge: it is ready and, with a journal, synced.
    #[inline]
    pub(crate) fn ackable_seq(&self, config: &NodeConfig) -> Seq {
        if config.is_durable {
            self.disk.journaled.synced.unwrap_or_default().min(self.order.ready())
        } else {
            self.order.ready()
        }
    }

    /// Schedules an ack after `ready` has advanced. It is sent once that is on disk.
    #[inline]
    pub(crate) fn schedule_ack(&mut self, cx: &Context<'_, impl Io>) {
        if cx.config.is_durable {
            // If this turn has no record, everything that the ack depends on is in earlier batches.
            let turn = cx.shared.journal.last_batch();
            match self.disk.journaled.due.back_mut().filter(|due| due.turn == turn) {
                Some(due) => due.seq = self.order.ready(),
                None => self.disk.journaled.due.push_back(DueAck { turn, seq: self.order.ready() }),
            }
        }
        self.leader_link.is_ack_due |= !cx.config.is_durable || cx.config.has_bug(JournalBug::AckBeforeSync);
    }

    /// Returns whether `seq` is on disk in this epoch. Always true without a journal.
    pub(crate) fn has_synced(&self, config: &NodeConfig, seq: Seq) -> bool {
        !config.is_durable || self.disk.journaled.synced >= Some(seq)
    }

    /// Acknowledges what is due, now that all batches up to that of `turn` are on disk.
    fn on_synced(&mut self, cx: &mut Context<'_, impl Io>, turn: u64) {
        let before = self.disk.journaled.synced;
        while let Some(DueAck { seq, .. }) = self.disk.journaled.due.pop_front_if(|due| due.turn <= turn) {
            self.disk.journaled.synced = Some(seq);
        }
        if self.disk.journaled.synced == before || !self.installed {
            return;
        }
        self.leader_link.is_ack_due = true;
        self.advance(cx);
    }

    /// Records the start of a new epoch, in which nothing is acknowledged yet.
    pub(crate) fn journal_epoch(&mut self, cx: &mut Context<'_, impl Io>) {
        self.disk.journaled.synced = None;
        self.disk.journaled.due.clear();
        self.write(cx, Change::epoch(self.view.epoch, &self.view), &[]);
    }

    /// Returns the latest epoch in which this server held all writes that preceded it.
    pub(crate) fn taken_over(&self) -> Epoch {
        if self.installed && self.order.ready() >= self.base { self.view.epoch } else { self.disk.journaled.taken_over }
    }

    /// Records the epoch a second time once this server holds all writes that preceded it. Otherwise the journal would not show that until
    /// the next write.
    pub(crate) fn journal_taken_over(&mut self, cx: &mut Context<'_, impl Io>) {
        let epoch = self.taken_over();
        if self.disk.journaled.taken_over < epoch {
            self.disk.journaled.taken_over = epoch;
            self.follow_order(&mut cx.shared.journal, self.order.ready());
            self.write(cx, Change::epoch(epoch, &self.view), &[]);
        }
    }

    pub(crate) fn journal_reset(&mut self, cx: &mut Context<'_, impl Io>) {
        self.write(cx, Change::Anew, &[]);
        self.disk.tally.order = Epoch(0);
    }

    pub(crate) fn journal_cut(&mut self, cx: &mut Context<'_, impl Io>, keep: Seq) {
        if keep < self.order.ready() {
            self.write(cx, Change::CutAfter(keep), &[]);
        }
    }

    /// Records that the star resumes from this server's state alone.
    pub(crate) fn journal_resumed(&mut self, cx: &mut Context<'_, impl Io>) {
        let state = self.state(cx.config);
        self.write(cx, Change::State(Box::new(state)), &[]);
    }

    /// Records the writes that have become ready after a seq. If they are those in `received`, that takes one copy.
    #[inline]
    pub(crate) fn journal_ready(&mut self, cx: &mut Context<'_, impl Io>, after: Seq, received: Option<Records<'_>>) {
        if self.disk.tally.order != self.view.epoch {
            self.follow_order(&mut cx.shared.journal, after);
        }
        let count = self.order.ready().0 - after.0;
        if !self.count_records(&mut cx.shared.journal, count) {
            return;
        }
        let journal = &mut cx.shared.journal;
        if let Some(records) = received.filter(|records| (records.after, records.last) == (after, self.order.ready())) {
            journal.count += count as usize;
            return put_batch(&mut journal.records, self.star, |out| out.extend_from_slice(records.bytes));
        }
        for (seq, stamp) in self.order.iter_after(after).take(count as usize) {
            let write = self.buffer.get(&stamp.write).filter(|_| stamp.is_remembered());
            if journal.ready(cx.store, self.star, stamp, write) {
                self.disk.journaled.last_referenced = seq;
            }
        }
    }

    /// Records that the log follows the current epoch's order from now on. It has kept the writes up to `kept`, which are committed.
    fn follow_order(&mut self, journal: &mut Journal, kept: Seq) {
        let before = std::mem::replace(&mut self.disk.tally.order, self.view.epoch);
        if before != self.view.epoch && before > Epoch(0) && self.count_records(journal, 1) {
            journal.add(&Record::Star(self.star, Change::Superseded { epoch: before, committed: kept }), &[]);
        }
    }

    /// Counts the star's next records. Returns false if the journal accepts no records of the star.
    #[inline]
    fn count_records(&mut self, journal: &mut Journal, count: u64) -> bool {
        let is_written = journal.is_on && self.disk.attachment.is_writing();
        if is_written {
            self.disk.tally.records += count;
            if std::mem::replace(&mut self.disk.tally.turn, journal.turn) != journal.turn {
                journal.positions.changed.push(self.star);
            }
        }
        is_written
    }

    pub(crate) fn journal_behind(&mut self, cx: &mut Context<'_, impl Io>, seq: Seq) {
        self.write(cx, Change::FellBehind(seq), &[]);
    }

    /// Sets and records [`Durability::kept_up_to`].
    pub(crate) fn keep_up_to(&mut self, cx: &mut Context<'_, impl Io>, seq: Seq) {
        if std::mem::replace(&mut self.disk.kept_up_to, seq) != seq {
            self.write(cx, Change::KeptUpTo(seq), &[]);
        }
    }

    pub(crate) fn journal_forgotten(&mut self, cx: &mut Context<'_, impl Io>) {
        self.write(cx, Change::OrderForgotten, &[]);
        self.disk.journaled.committed = Seq(0);
        self.disk.tally.order = Epoch(0);
    }

    /// Records a catch-up reply that was applied.
    pub(crate) fn journal_copy(&mut self, cx: &mut Context<'_, impl Io>, part: &Part) {
        if cx.shared.journal.is_on {
            let mut part = Cow::Borrowed(part);
            if cx.config.has_bug(JournalBug::CopiesNotInJournal) {
                part.to_mut().changes.objects.clear();
            }
            let objects = if self.disk.attachment.is_writing() { &part.changes.objects[..] } else { &[] };
            let (change, bytes) = Change::copied(&part, references::log_copied(cx.store, objects));
            self.write(cx, change, &bytes);
        }
    }

    pub(crate) fn journal_exact(&mut self, cx: &mut Context<'_, impl Io>, seq: Seq) {
        self.write(cx, Change::Exact(seq), &[]);
        self.disk.journaled.committed = seq;
        self.disk.tally.order = Epoch(0);
    }

    /// Records a change, preceded by the committed seq if that has changed.
    fn write(&mut self, cx: &mut Context<'_, impl Io>, change: Change<'_>, value: &[u8]) {
        self.journal_committed(&mut cx.shared.journal);
        if self.count_records(&mut cx.shared.journal, 1) {
            cx.shared.journal.add(&Record::Star(self.star, change), value);
        }
    }

    /// Records the committed seq. This may lag, because a restarted server learns it from its peers.
    fn journal_committed(&mut self, journal: &mut Journal) {
        if self.disk.journaled.committed != self.order.committed() && self.count_records(journal, 1) {
            self.disk.journaled.committed = self.order.committed();
            journal.add(&Record::Star(self.star, Change::Committed(self.order.committed())), &[]);
        }
    }
}

/// Acknowledges a replica's writes whose batches are on disk, which are all up to that of the turn `synced`.
#[inline]
pub(crate) fn acknowledge_synced(replica: &mut Replica, cx: &mut Context<'_, impl Io>, synced: u64) {
    let Durability { journaled, attachment, .. } = &replica.disk;
    let is_attached = || *attachment == Attachment::Attached || cx.config.has_bug(JournalBug::AckBeforeAttached);
    if journaled.due.front().is_some_and(|due| due.turn <= synced) && is_attached() {
        cx.touch(replica).on_synced(cx, synced);
        replica.verify(cx.shared);
    }
}

/// An effect sink that discards all messages and replies, for example during a replay.
pub(crate) struct NoEffects;

impl Effects<Message> for NoEffects {
    fn send(&mut self, _to: ServerId, _message: &Message) {}

    fn reply(&mut self, _token: Token, _body: &ResponseBody, _value: &[u8]) {}
}

mod attachment;
mod bug;
mod damaged_snapshot;
mod error;
mod migrate;
mod position;
mod record;
mod recover;
mod redo;
mod references;
mod replay;
mod salvaged_entries;
mod snapshot;
mod snapshot_merge;
mod stored;
#[cfg(test)]
mod tests;
