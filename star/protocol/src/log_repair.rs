//! Repairs a star (shard) whose write-ahead log is damaged on every server, by merging the intact entries of all those logs.
//!
//! While such a star has no members, each server with a consistent prefix fetches the salvaged entries of the others. If they lead from its
//! prefix to the [`RecoveryGoal`], it applies them and reports the longer log. The planner then resumes the star from it.

use std::collections::BTreeMap;

use bytes::Bytes;
use star_core::{
    ids::{Epoch, Incarnation, Seq, ServerId},
    protocol::Effects,
    replication::retransmit::retransmit_timeout,
    store::{Store, ValueFault},
    time::Time,
    view::{Claim, LogEnd, RecoveryGoal},
};

use super::{
    context::Context,
    journal::{DamagedSnapshots, JournalBug, Known, SalvagedEntries, SalvagedEntry},
    message::{Body, Message, SalvagedBatch, SalvagedHead},
    replica::Replica,
};

/// The most epochs of which one message says how far they are committed.
const COMMITS_MAX: usize = 4096;

/// The state of one star's repair.
#[derive(Debug, Default)]
pub(crate) struct LogRepair {
    pub(crate) salvaged: SalvagedEntries,
    pub(crate) snapshots: DamagedSnapshots,
    sources: BTreeMap<ServerId, Source>,
    /// The goal that the salvaged entries were last found not to reach.
    unreached: Option<LogEnd>,
    /// Whether the star has moved beyond what this server first reported.
    pub(crate) has_advanced: bool,
}

/// How far the salvaged entries of another server are fetched.
#[derive(Debug)]
struct Source {
    /// Another incarnation may have other files.
    incarnation: Incarnation,
    /// The last salvaged entry that has come; `None` once all have.
    after: Option<(Seq, Epoch)>,
    asked_at: Option<Time>,
    repeats: u32,
}

impl Replica {
    /// Begins a repair with these salvaged entries, and with the writes that this server holds and does not know to be committed.
    pub(crate) fn begin_log_repair<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &Context<'_, S, E>,
        mut salvaged: SalvagedEntries,
    ) {
        self.add_tail(cx, &mut salvaged);
        self.disk.log_repair = Some(Box::new(LogRepair { salvaged, ..LogRepair::default() }));
    }

    /// Adds the writes that are ready, but not known to be committed.
    pub(crate) fn add_tail<S: Store, E: Effects<Message>>(
        &self,
        cx: &Context<'_, S, E>,
        salvaged: &mut SalvagedEntries,
    ) {
        for (seq, stamp) in self.log.iter_after(self.committed).take_while(|(seq, _)| *seq <= self.ready) {
            let write = self.buffer.get(&stamp.write).filter(|_| stamp.is_remembered());
            let place = write.and_then(|write| write.place);
            let reference = place.and_then(|place| cx.store.placed_reference(place));
            let loaded = place.filter(|_| reference.is_none());
            let value = loaded.map_or_else(Bytes::new, |place| Bytes::copy_from_slice(cx.store.placed(place)));
            let head = write.map(|write| write.head.clone());
            salvaged.insert(seq, self.disk.tally.order, SalvagedEntry { stamp: *stamp, head, value, reference });
        }
        salvaged.commit(self.disk.tally.order, self.committed);
    }

    /// Fetches and applies salvaged entries while the star has no members, and no server has a copy to resume from.
    pub(crate) fn repair_log<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        if !self.view.is_lost() || !self.is_journal_in_doubt() {
            return;
        }
        let Some(cluster) = cx.shared.cluster.clone() else { return };
        let goal = match cluster.recovery_goal(&self.view) {
            RecoveryGoal::Reach { end, .. } if !cluster.has_copy(&self.view, end) => Some(end),
            // The operator may choose to continue with what is readable.
            RecoveryGoal::Unknown => None,
            _ => return,
        };
        if self.disk.log_repair.is_none() {
            self.begin_log_repair(cx, SalvagedEntries::default());
        }
        let me = cx.me();
        let first = (self.committed, Epoch(u64::MAX));
        for peer in cluster.data_servers().filter(|peer| peer.id != me && peer.level >= 1) {
            let Some(repair) = &mut self.disk.log_repair else { return };
            let new = Source { incarnation: peer.incarnation, after: Some(first), asked_at: None, repeats: 0 };
            if repair.sources.get(&peer.id).is_none_or(|source| source.incarnation != peer.incarnation) {
                repair.sources.insert(peer.id, new);
            }
            self.ask_for_salvaged(cx, peer.id);
        }
        self.send_damaged_snapshot(cx, &cluster);
        if let Some(goal) = goal {
            self.apply_salvaged(cx, goal);
            self.merge_snapshots(cx, goal);
        }
    }

    /// Asks a server for its next salvaged entries, unless a reply is still expected.
    fn ask_for_salvaged<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, to: ServerId) {
        let Some(source) = self.disk.log_repair.as_mut().and_then(|repair| repair.sources.get_mut(&to)) else { return };
        let timeout = retransmit_timeout(cx.config.repair_after, source.repeats, 0);
        let is_due = source.asked_at.is_none_or(|at| cx.now.since(at) >= timeout);
        if let Some(after) = source.after.filter(|_| is_due) {
            source.repeats += u32::from(source.asked_at.replace(cx.now).is_some());
            self.send(cx, to, Body::AskFragments { after });
        }
    }

    pub(crate) fn on_ask_salvaged<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        after: (Seq, Epoch),
    ) {
        if !self.view.is_lost() {
            return; // The sender retries its request.
        }
        if self.disk.log_repair.is_none() {
            self.begin_log_repair(cx, SalvagedEntries::default());
        }
        let Some(LogRepair { salvaged, .. }) = self.disk.log_repair.as_deref() else { return };
        let commits = salvaged.commits().take(COMMITS_MAX).collect();
        let mut batch = SalvagedBatch { after, writes: Vec::new(), commits, is_last: true };
        let mut values = Vec::new();
        for (seq, epoch, entry) in salvaged.after(after) {
            if values.len() >= cx.config.part_bytes || batch.writes.len() >= cx.config.part_entries {
                batch.is_last = false;
                break;
            }
            let value = match entry.read(cx.store) {
                Ok(value) => value,
                Err(ValueFault::Damaged) => continue,
                Err(_) => return, // The value may be intact, so the sender must ask again.
            };
            let stamp = entry.stamp;
            let head = entry.head.clone();
            let value_bytes = value.len() as u32;
            batch.writes.push(SalvagedHead { seq, epoch, stamp, head, value_bytes });
            values.extend_from_slice(&value);
        }
        cx.effects.send(from, &Message { tail: values.into(), ..self.message(Body::Fragments(batch)) });
    }

    pub(crate) fn on_salvaged<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        batch: SalvagedBatch,
        values: &Bytes,
    ) {
        let Some(repair) = &mut self.disk.log_repair else { return };
        let Some(source) = repair.sources.get_mut(&from).filter(|source| source.after == Some(batch.after)) else {
            return; // A stale reply.
        };
        if batch.writes.iter().map(|write| write.value_bytes as usize).sum::<usize>() != values.len() {
            return;
        }
        let last = batch.writes.last().map(|write| (write.seq, write.epoch));
        source.after = last.filter(|_| !batch.is_last);
        source.asked_at = None;
        source.repeats = 0;
        let mut values = values.clone();
        for SalvagedHead { seq, epoch, stamp, head, value_bytes } in batch.writes {
            repair.salvaged.insert(
                seq,
                epoch,
                SalvagedEntry { stamp, head, value: values.split_to(value_bytes as usize), reference: None },
            );
        }
        batch.commits.into_iter().for_each(|(epoch, seq)| repair.salvaged.commit(epoch, seq));
        if batch.is_last {
            repair.unreached = None;
            repair.snapshots.unreached = None;
        }
        self.ask_for_salvaged(cx, from);
    }

    /// Whether this server's log is of the star's present history.
    fn is_of_history(&self) -> bool {
        let is_empty = self.committed == Seq(0) && self.view.resumed.is_none();
        is_empty || self.disk.journaled.taken_over >= self.view.history()
    }

    /// The seq after which the writes of the star's present history can be applied to this server's log.
    fn prefix_end(&self) -> Option<Seq> {
        if self.is_of_history() {
            return Some(self.committed);
        }
        let start = self.view.resumed_log()?;
        let is_same_order = self.log_end().covers(start)
            && (self.disk.journaled.taken_over >= start.epoch || self.disk.tally.order == start.epoch);
        (is_same_order && self.committed <= start.ready).then_some(start.ready)
    }

    /// Applies the salvaged entries that lead to `goal`, if none is missing.
    fn apply_salvaged<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, goal: LogEnd) {
        if self.claim().is_some_and(|claim| claim.damaged && Claim { whole: true, ..claim }.covers(&self.view, goal)) {
            return self.request_attachment(cx);
        }
        let Some(from) = self.prefix_end() else { return };
        if self.is_of_history() && self.log_end().covers(goal) {
            return;
        }
        let Some(repair) = self.disk.log_repair.as_mut().filter(|repair| repair.unreached != Some(goal)) else {
            return;
        };
        repair.unreached = Some(goal);
        let mut path = repair.salvaged.path(from, goal, self.view.history());
        if path.is_none() && cx.config.has_bug(JournalBug::MissingFragmentSkipped) {
            let all = repair.salvaged.after((self.committed, Epoch(u64::MAX)));
            path = Some(all.map(|(.., entry)| (entry.clone(), true)).collect());
        }
        let Some(path) = path else { return };
        repair.has_advanced = true;
        self.detach(cx);
        self.commit_to(cx, from);
        self.forget_tail(cx, |_| true);
        if self.committed == Seq(0) {
            self.forget_objects(cx);
        }
        self.redo_salvaged(cx, path, goal);
    }

    /// Appends the writes that lead to `goal` to the log of a detached star, and asks for its snapshot.
    pub(crate) fn redo_salvaged<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        path: Vec<(SalvagedEntry, bool)>,
        goal: LogEnd,
    ) {
        let taken_over = self.disk.journaled.taken_over;
        let no_space = cx.shared.counters.no_space;
        for (SalvagedEntry { stamp, head, value, reference }, is_committed) in path {
            self.redo_ready(cx, stamp, head, &value, reference.as_ref());
            if cx.shared.counters.no_space > no_space {
                self.forget_tail(cx, |_| true);
                break;
            }
            if is_committed {
                self.commit_to(cx, self.ready);
            }
        }
        self.disk.tally.order = goal.epoch;
        self.disk.journaled.taken_over = taken_over.max(goal.epoch);
        if cx.config.has_bug(JournalBug::MissingFragmentSkipped) {
            self.reset_log(goal.ready);
        }
        self.record_journal_progress(cx, cx.shared.cluster_mark);
        if self.log_end().covers(goal) {
            cx.shared.counters.logs_repaired += 1;
            self.request_attachment(cx);
        }
    }

    /// Applies the salvaged entries of the epochs from `history` on and the damaged snapshots, although writes are missing. Only where
    /// their loss is accepted.
    pub(crate) fn apply_readable_salvaged<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        history: Epoch,
    ) {
        let Some(repair) = self.disk.log_repair.take() else { return };
        let salvaged = &repair.salvaged;
        let later = || salvaged.after((self.committed, Epoch(u64::MAX))).filter(|(_, epoch, _)| *epoch >= history);
        // What the latest order has beyond its committed part may have been acknowledged too.
        let latest = later().map(|(_, epoch, _)| epoch).max();
        let counts = |(seq, epoch, _): &(Seq, Epoch, &SalvagedEntry)| {
            salvaged.is_committed(*seq, *epoch) || Some(*epoch) == latest
        };
        let writes: Vec<(Seq, Epoch, &SalvagedEntry)> = later().filter(counts).collect();
        if !writes.is_empty() {
            self.detach(cx);
        }
        let mut written = BTreeMap::new();
        for (seq, _, entry) in writes {
            let Some((key, version)) = entry.change() else { continue };
            self.version_floor = self.version_floor.max(version);
            cx.shared.counters.no_space += u64::from(!entry.apply(cx.store));
            written.insert(key, Known { version: Some(version), seq });
        }
        self.apply_readable_snapshots(cx, &repair, &written);
    }
}
