//! What a server writes down before it acknowledges, and how it goes on from that after a restart.
//!
//! Each change of a replica that others may rest on becomes a [`Record`]. At the end of a turn the records of the turn go to the
//! store's journal as one batch ([`Store::write_journal`]). The server acknowledges them when the journal has synced that batch
//! ([`Replica::on_synced`]). [`StarNode::recover`] reads the records back and makes the same changes again, with the same
//! functions.
//!
//! A server that starts again acts in no epoch of an earlier run. Its replicas come back with views that name nobody, and wait for
//! the epochs that begin with the new run. `DESIGN/durable.md` says why that is safe.

use std::{
    borrow::Cow,
    collections::{BTreeSet, VecDeque},
};

use star_core::{
    ClusterState, View,
    ids::{Epoch, Incarnation, Seq, ServerId, StarId},
    message::{ResponseBody, to_postcard},
    protocol::{Effects, Protocol, Token},
    store::Store,
    time::Time,
};

pub(crate) use self::{
    attachment::Attachment,
    fragments::{Fragment, Fragments},
    position::Tally,
};
pub use self::{bug::JournalBug, recover::Recovered};
use self::{
    position::Positions,
    record::{Change, Record, put_ready},
};
use super::{
    config::NodeConfig,
    context::Context,
    message::{Changes, Message, Stamp, WriteHead},
    node::StarNode,
    replica::Replica,
};

/// The records of the turn under way.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// Whether anything is written.
    is_on: bool,
    records: Vec<u8>,
    /// How many they are.
    count: usize,
    /// The number of the turn under way: of its batch.
    pub(crate) turn: u64,
    /// Time has passed since it was written down how much is committed.
    pub(crate) may_say_committed: bool,
    /// Of some star it is not decided yet whether that goes on from what is in it.
    pub(crate) is_in_doubt: bool,
    positions: Positions,
    /// The incarnations that this journal continues, until the server has registered. Each batch repeats them, because one gap can
    /// hide all batches of the incarnation that the control plane knows.
    earlier: Vec<Incarnation>,
}

impl Journal {
    fn add(&mut self, record: &Record<'_>, value: &[u8]) {
        self.add_with(|out| to_postcard(record, out), value);
    }

    /// Adds a record that `put` appends.
    fn add_with(&mut self, put: impl FnOnce(&mut Vec<u8>), value: &[u8]) {
        if !self.is_on {
            return;
        }
        self.count += 1;
        let begin = self.records.len();
        self.records.extend_from_slice(&[0; 8]);
        put(&mut self.records);
        let head = (self.records.len() - begin - 8) as u32;
        self.records.extend_from_slice(value);
        self.records[begin..begin + 4].copy_from_slice(&head.to_le_bytes());
        self.records[begin + 4..begin + 8].copy_from_slice(&(value.len() as u32).to_le_bytes());
    }

    /// A star is ready for the next write.
    fn ready(&mut self, star: StarId, stamp: &Stamp, head: Option<&WriteHead>, value: &[u8]) {
        self.add_with(|out| put_ready(star, stamp, head, out), value);
    }

    /// The server acts on a new state of the cluster.
    pub(crate) fn cluster(&mut self, state: &ClusterState) {
        self.earlier.clear();
        if self.is_on {
            self.add(&Record::Cluster(state.encode().to_vec().into()), &[]);
        }
    }
}

/// How far a replica is with its journal.
#[derive(Debug, Default)]
pub(crate) struct Journaled {
    /// What is on disk and may be acknowledged in this epoch; `None`: not even that the epoch is installed.
    pub(crate) synced: Option<Seq>,
    /// What may be acknowledged once the batch of a turn is on disk, by turns.
    due: VecDeque<(u64, Seq)>,
    /// Whose clients wait for that, by turns.
    awaited_by: VecDeque<(u64, ServerId)>,
    /// What the journal says to be committed.
    committed: Seq,
    /// See [`Replica::taken_over`]: so much is written down of it.
    pub(crate) taken_over: Epoch,
}

impl Replica {
    /// What others may be told to be held here.
    pub(crate) fn held(&self, config: &NodeConfig) -> Seq {
        if config.is_durable { self.journaled.synced.unwrap_or_default().min(self.ready) } else { self.ready }
    }

    /// The same, in a greeting.
    pub(crate) fn greeted(&self, config: &NodeConfig) -> Seq {
        if config.slips(JournalBug::GreetingBeforeSync) { self.ready } else { self.held(config) }
    }

    /// The view is installed, or a copy is complete: every other member may wait for that.
    pub(crate) fn hold_for_all<S: Store, E: Effects<Message>>(&mut self, cx: &Context<'_, S, E>) {
        self.ack_awaited_by.clone_from(&self.peers);
        self.hold(cx);
    }

    /// `ready` has moved: others may know once that is on disk, and those whose clients wait hear of it at once then.
    pub(crate) fn hold<S: Store, E: Effects<Message>>(&mut self, cx: &Context<'_, S, E>) {
        if cx.config.is_durable {
            // Without a record in this turn, all that this rests on is in the batches before.
            let journal = &cx.shared.journal;
            let turn = journal.turn - u64::from(journal.records.is_empty());
            match self.journaled.due.back_mut().filter(|due| due.0 == turn) {
                Some(due) => due.1 = self.ready,
                None => self.journaled.due.push_back((turn, self.ready)),
            }
            let awaited_by = &mut self.journaled.awaited_by;
            for origin in &self.ack_awaited_by {
                if !awaited_by.iter().rev().take_while(|one| one.0 == turn).any(|one| one.1 == *origin) {
                    awaited_by.push_back((turn, *origin));
                }
            }
        }
        if !cx.config.is_durable || cx.config.slips(JournalBug::OwnAckBeforeSync) {
            self.count_ack(cx.me(), self.ready);
        }
        self.ack_due |= !cx.config.is_durable || cx.config.slips(JournalBug::AckBeforeSync);
    }

    /// Whether this much may be told to others.
    pub(crate) fn has_synced(&self, config: &NodeConfig, seq: Seq) -> bool {
        !config.is_durable || self.journaled.synced >= Some(seq)
    }

    /// Everything up to the batch of this turn is on disk.
    fn on_synced<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, turn: u64) {
        let before = self.journaled.synced;
        while let Some((_, seq)) = self.journaled.due.pop_front_if(|due| due.0 <= turn) {
            self.journaled.synced = Some(seq);
        }
        while let Some((_, origin)) = self.journaled.awaited_by.pop_front_if(|one| one.0 <= turn) {
            self.ack_is_awaited_by(origin);
        }
        if self.journaled.synced == before || !self.installed {
            return;
        }
        self.ack_due = true;
        self.count_ack(cx.me(), self.held(cx.config));
        self.advance(cx);
    }

    /// A new epoch begins here: nothing is acknowledged in it yet.
    pub(crate) fn journal_epoch<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.journaled.synced = None;
        self.journaled.due.clear();
        self.journaled.awaited_by.clear();
        let View { epoch, founded, resumed, .. } = self.view;
        self.write(cx, Change::Epoch { epoch, founded, resumed }, &[]);
    }

    /// The latest epoch in which this server had all that came before.
    pub(crate) fn taken_over(&self) -> Epoch {
        if self.installed && self.ready >= self.base { self.view.epoch } else { self.journaled.taken_over }
    }

    /// Writes the epoch down again once this server has all that came before it: otherwise a journal would not say so before the next
    /// write.
    pub(crate) fn journal_taken_over<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        let View { founded, resumed, .. } = self.view;
        let epoch = self.taken_over();
        if self.journaled.taken_over < epoch {
            self.journaled.taken_over = epoch;
            self.follow_order(&mut cx.shared.journal, self.ready);
            self.write(cx, Change::Epoch { epoch, founded, resumed }, &[]);
        }
    }

    pub(crate) fn journal_anew<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.write(cx, Change::Anew, &[]);
        self.tally.order = Epoch(0);
    }

    pub(crate) fn journal_cut<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, keep: Seq) {
        if keep < self.ready {
            self.write(cx, Change::CutAfter(keep), &[]);
        }
    }

    /// The star goes on with what this server has, and with nothing else.
    pub(crate) fn journal_resumed<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        let state = self.state(cx.config);
        self.write(cx, Change::State(Box::new(state)), &[]);
    }

    /// The next write is ready.
    pub(crate) fn journal_ready<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, stamp: &Stamp) {
        if self.tally.order != self.view.epoch {
            self.follow_order(&mut cx.shared.journal, Seq(self.ready.0 - 1));
        }
        if !self.count_record(&mut cx.shared.journal) {
            return;
        }
        let write = self.buffer.get(&stamp.write).filter(|_| stamp.is_remembered());
        // Also of a write that changes nothing: others may have to fetch it here.
        let value = write.and_then(|write| write.place);
        let value = value.map_or(&[][..], |place| cx.store.placed(place));
        cx.shared.journal.ready(self.star, stamp, write.map(|write| &write.head), value);
    }

    /// The log follows the order of the present epoch from now on. It has kept the writes up to `kept`, which are committed.
    fn follow_order(&mut self, journal: &mut Journal, kept: Seq) {
        let before = std::mem::replace(&mut self.tally.order, self.view.epoch);
        if before != self.view.epoch && before > Epoch(0) && self.count_record(journal) {
            journal.add(&Record::Star(self.star, Change::Superseded(before, kept)), &[]);
        }
    }

    /// Counts the next record of the star. Returns false if the journal takes none.
    fn count_record(&mut self, journal: &mut Journal) -> bool {
        let is_written = journal.is_on && self.attachment.is_writing();
        if is_written {
            self.tally.records += 1;
            if std::mem::replace(&mut self.tally.turn, journal.turn) != journal.turn {
                journal.positions.changed.push(self.star);
            }
        }
        is_written
    }

    pub(crate) fn journal_behind<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, seq: Seq) {
        self.write(cx, Change::FellBehind(seq), &[]);
    }

    pub(crate) fn journal_forgotten<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        self.write(cx, Change::OrderForgotten, &[]);
        (self.journaled.committed, self.tally.order) = (Seq(0), Epoch(0));
    }

    /// A part of a copy is taken over.
    pub(crate) fn journal_copy<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        changes: &Changes,
        values: &[u8],
    ) {
        if cx.shared.journal.is_on {
            let mut changes = Cow::Borrowed(changes);
            let is_lost = cx.config.slips(JournalBug::CopiesNotInJournal);
            if is_lost {
                changes.to_mut().objects.clear();
            }
            let since = self.catch_up.since.clone();
            self.write(cx, Change::Copied(since, changes), if is_lost { &[] } else { values });
        }
    }

    pub(crate) fn journal_exact<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, seq: Seq) {
        self.write(cx, Change::Exact(seq), &[]);
        (self.journaled.committed, self.tally.order) = (seq, Epoch(0));
    }

    /// Writes down what has changed, after what was committed before.
    fn write<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, change: Change<'_>, value: &[u8]) {
        self.journal_committed(&mut cx.shared.journal);
        if self.count_record(&mut cx.shared.journal) {
            cx.shared.journal.add(&Record::Star(self.star, change), value);
        }
    }

    /// Writes down how much is committed. That may be late: a server that starts again asks.
    fn journal_committed(&mut self, journal: &mut Journal) {
        if self.journaled.committed != self.committed && self.count_record(journal) {
            self.journaled.committed = self.committed;
            journal.add(&Record::Star(self.star, Change::Committed(self.committed)), &[]);
        }
    }
}

impl<S: Store> StarNode<S> {
    /// Ends a turn in which nothing happened, so that what waits is written down.
    pub fn write_down(&mut self, now: Time) {
        self.end_turn(now, &mut Nobody);
    }

    /// This run has another name than the settings say.
    pub(crate) fn set_incarnation(&mut self, incarnation: Incarnation) {
        self.config.incarnation = incarnation;
        self.shared.last_write = incarnation.first_number();
        self.shared.slow.last_sounding = incarnation.first_number();
        self.shared.journal.add(&Record::Run(incarnation), &[]);
    }

    /// Starts to write records, if the settings ask for a journal. See [`Journal::earlier`].
    pub(crate) fn begin_journal(&mut self, earlier: &[Incarnation]) {
        let (is_on, earlier) = (self.config.is_durable, earlier.to_vec());
        self.shared.journal = Journal { is_on, turn: 1, earlier, ..Journal::default() };
        self.shared.journal.add(&Record::Run(self.config.incarnation), &[]);
    }

    /// Looks what of the turns before is on disk by now.
    pub(crate) fn look_at_disk<E: Effects<Message>>(&mut self, effects: &mut E) {
        if self.shared.journal.is_on {
            let synced = self.store.synced_journal();
            for star in 0..self.replicas.len() {
                let Replica { journaled, attachment, .. } = &self.replicas[star];
                let is_attached =
                    || *attachment == Attachment::Attached || self.config.slips(JournalBug::AckBeforeAttached);
                if journaled.due.front().is_some_and(|due| due.0 <= synced) && is_attached() {
                    let (replica, mut cx) = self.parts(star, effects);
                    replica.on_synced(&mut cx, synced);
                }
            }
        }
    }

    /// The turn ends: what was written down in it goes to the disk. Returns whether it is there by now.
    pub(crate) fn end_batch<E: Effects<Message>>(&mut self, effects: &mut E) -> bool {
        if !self.shared.journal.is_on {
            return false;
        }
        // By itself it is not worth a sync, for which the next write would have to wait.
        if !self.shared.journal.records.is_empty() && std::mem::take(&mut self.shared.journal.may_say_committed) {
            let Self { shared, replicas, .. } = self;
            replicas.iter_mut().for_each(|replica| replica.journal_committed(&mut shared.journal));
        }
        self.tend_snapshots(effects);
        if !self.shared.journal.records.is_empty() {
            self.write_positions();
        }
        let Journal { records, count, turn, .. } = &mut self.shared.journal;
        let has_written = !records.is_empty();
        if has_written {
            self.store.write_journal(*turn, records, std::mem::take(count));
            *turn += 1;
        }
        let is_there = has_written && self.store.synced_journal() >= *turn - 1;
        self.settle_journal(effects);
        is_there
    }
}

impl<S: Store> StarNode<S> {
    /// Lets a journal that lacked its end count again: once this run has its place in the cluster, and nothing rests on what may be only
    /// here. Earlier, the next start would take the places of the run that wrote more.
    fn settle_journal<E: Effects<Message>>(&mut self, effects: &mut E) {
        if !self.shared.journal.is_in_doubt {
            return;
        }
        let cluster = self.shared.cluster.clone();
        let me = cluster.as_ref().and_then(|cluster| cluster.server(self.config.me));
        if me.is_none() && !self.config.slips(JournalBug::SettledBeforeJoined) {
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
        // The next start would take a last holder's log end for exact, also that of an empty log.
        let is_last_holder = me.is_some_and(|me| !me.held.is_empty());
        if !is_last_holder && !self.replicas.iter().any(Replica::is_journal_in_doubt) {
            self.shared.journal.is_in_doubt = false;
            self.store.settle_journal();
        }
    }
}

/// While a journal is read back, nobody hears anything.
pub(crate) struct Nobody;

impl Effects<Message> for Nobody {
    fn send(&mut self, _to: ServerId, _message: &Message) {}

    fn reply(&mut self, _token: Token, _body: &ResponseBody, _value: &[u8]) {}
}

mod attachment;
mod bug;
mod fragments;
mod look;
mod position;
mod record;
mod recover;
mod redo;
mod replay;
mod snapshot;
#[cfg(test)]
mod tests;
