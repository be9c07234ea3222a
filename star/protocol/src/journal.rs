//! Writes replica changes to the journal (write-ahead log), and defers acks until those records are synced.
//!
//! Each change of a replica that other servers may rely on becomes a [`Record`]. At the end of a turn its records go to the store's journal
//! as one batch (`write_journal`). The server acknowledges them when the journal has synced that batch ([`Replica::on_synced`]).
//! [`StarNode::recover`] replays the records, with the same functions that made the changes.
//!
//! A restarted server never acts in an epoch of an earlier incarnation. Its replicas recover with views that have no members, and wait for
//! epochs that begin with the new incarnation. `DESIGN/recovery.md` explains why that is safe.

use std::{
    borrow::Cow,
    collections::{BTreeSet, VecDeque},
};

use star_core::{
    ClusterState, View,
    ids::{Epoch, Incarnation, Seq, ServerId, StarId},
    message::ResponseBody,
    protocol::{Effects, Protocol, Token},
    store::{REFERENCED_BYTES_MIN, Store},
    time::Time,
};

pub(crate) use self::{
    attachment::Attachment,
    damaged_snapshot::DamagedSnapshot,
    position::Tally,
    references::{CopiedValues, publish_reference},
    salvaged_entries::{Path, SalvagedEntries, SalvagedEntry},
    snapshot::State,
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
    node::StarNode,
    record::{Records, encode, fits},
    replica::{Buffered, Durability, Replica},
};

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
    pub(crate) may_record_committed: bool,
    /// Whether it is still undecided, for some star, if it resumes from this journal.
    pub(crate) is_in_doubt: bool,
    positions: Positions,
    /// The incarnations that this journal continues, until the server has registered. Each batch repeats them, because one gap can
    /// hide all batches of the incarnation that the control plane knows.
    earlier: Vec<Incarnation>,
}

impl Journal {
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

impl<S: Store> StarNode<S> {
    /// Ends an empty turn, so that the buffered records are passed to the journal.
    pub fn flush_journal(&mut self, now: Time) {
        self.end_turn(now, &mut NoEffects);
    }

    /// Replaces the configured incarnation, and records the new one.
    pub(crate) fn set_incarnation(&mut self, incarnation: Incarnation) {
        self.config.incarnation = incarnation;
        self.shared.last_write = incarnation.first_number();
        self.shared.slow.last_sounding = incarnation.first_number();
        self.shared.journal.add(&Record::Run(incarnation), &[]);
    }

    /// Starts to write records, if the settings ask for a journal. See [`Journal::earlier`].
    pub(crate) fn begin_journal(&mut self, earlier: &[Incarnation]) {
        let is_on = self.config.is_durable;
        let earlier = earlier.to_vec();
        self.shared.journal = Journal { is_on, turn: 1, earlier, ..Journal::default() };
        self.shared.journal.add(&Record::Run(self.config.incarnation), &[]);
    }

    /// Checks which batches are synced by now, and acknowledges their writes.
    pub(crate) fn poll_synced<E: Effects<Message>>(&mut self, effects: &mut E) {
        if self.shared.journal.is_on {
            let synced = self.store.synced_journal();
            for star in 0..self.replicas.len() {
                let Durability { journaled, attachment, .. } = &self.replicas[star].disk;
                let is_attached =
                    || *attachment == Attachment::Attached || self.config.has_bug(JournalBug::AckBeforeAttached);
                if journaled.due.front().is_some_and(|due| due.turn <= synced) && is_attached() {
                    let (replica, mut cx) = self.parts(star, effects);
                    replica.on_synced(&mut cx, synced);
                    replica.verify(cx.shared);
                }
            }
        }
    }

    /// Passes the turn's records to the journal as one batch. Returns whether there was a batch and it is already synced.
    pub(crate) fn end_batch<E: Effects<Message>>(&mut self, effects: &mut E) -> bool {
        if !self.shared.journal.is_on || self.shared.violation.is_some() {
            return false;
        }
        // The committed seq alone is not worth a sync, for which the next write would have to wait.
        if !self.shared.journal.records.is_empty() && std::mem::take(&mut self.shared.journal.may_record_committed) {
            let Self { shared, replicas, .. } = self;
            replicas.iter_mut().for_each(|replica| replica.journal_committed(&mut shared.journal));
        }
        self.start_due_snapshot(effects);
        if !self.shared.journal.records.is_empty() {
            self.write_positions();
        }
        let Journal { records, count, turn, .. } = &mut self.shared.journal;
        let has_written = !records.is_empty();
        if has_written {
            self.store.write_journal(*turn, records, std::mem::take(count));
            *turn += 1;
        }
        let is_synced = has_written && self.store.synced_journal() >= *turn - 1;
        self.settle_journal(effects);
        is_synced
    }

    /// Marks a journal that may have lost its tail as trustworthy again, once this incarnation is registered and nothing depends on data
    /// that may exist only here. If that happened earlier, the next start would reclaim the memberships of the incarnation that wrote more
    /// than the journal has.
    fn settle_journal<E: Effects<Message>>(&mut self, effects: &mut E) {
        if !self.shared.journal.is_in_doubt {
            return;
        }
        let cluster = self.shared.cluster.clone();
        let me = cluster.as_ref().and_then(|cluster| cluster.server(self.config.me));
        if me.is_none() && !self.config.has_bug(JournalBug::SettledBeforeJoined) {
            return;
        }
        let is_lost = |view: &&View| view.is_lost();
        let lost = cluster.iter().flat_map(|cluster| cluster.stars.iter().filter(is_lost)).map(|view| view.star);
        let offered = me.iter().flat_map(|me| me.claims.iter().chain(&me.doubtful)).map(|claim| claim.star);
        let undecided: BTreeSet<StarId> = lost.chain(offered).collect();
        let is_decided = |replica: &&Replica| replica.is_journal_in_doubt() && !undecided.contains(&replica.star);
        let decided: Vec<StarId> = self.replicas.iter().filter(is_decided).map(|replica| replica.star).collect();
        for star in decided {
            let (replica, mut cx) = self.parts(star.0.into(), effects);
            replica.end_doubt(&mut cx);
        }
        // The next start would treat a last holder's log end as exact, even that of an empty log.
        let is_last_holder = me.is_some_and(|me| !me.held.is_empty());
        if !is_last_holder && !self.replicas.iter().any(Replica::is_journal_in_doubt) {
            self.shared.journal.is_in_doubt = false;
            self.store.settle_journal();
        }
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
