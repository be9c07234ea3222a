//! Repairs damage on this server's disk with the data of other servers: its log, its snapshots, and single values.
//!
//! [`LogRepair`] and [`ValueRepairs`] decide. This file passes facts to them, and carries out their decisions. `DESIGN/recovery.md` has
//! the safety argument.

mod log;
mod pass;
mod snapshot_exchange;
mod snapshots;
mod values;

use bytes::Bytes;
use star_core::{
    collections::Set,
    ids::{Epoch, Incarnation, Seq, ServerId, Version},
    key::Key,
    message::ResponseBody,
    store::{Store, prelude::*},
    view::{Claim, LogEnd, RecoveryGoal},
};

pub(crate) use self::{log::LogRepair, pass::RepairPass, values::ValueRepairs};
use self::{
    snapshots::{LossyRepair, Plan},
    values::Next,
};
use crate::{
    context::{Context, Io},
    journal::{JournalBug, Path, SalvagedEntries, SalvagedEntry},
    message::SalvagedBatch,
    recovered_tail::Renumbering,
    replica::Replica,
};

impl Replica {
    /// Begins a repair with these salvaged entries, and with the writes that this server holds and does not know to be committed.
    pub(crate) fn begin_log_repair(&mut self, store: &impl Store, mut salvaged: SalvagedEntries) {
        self.add_tail(store, &mut salvaged);
        self.disk.log_repair = Some(Box::new(LogRepair::new(salvaged)));
    }

    /// Begins a repair of an intact log, unless one is running.
    pub(crate) fn ensure_log_repair(&mut self, store: &impl Store) {
        if self.disk.log_repair.is_none() {
            self.begin_log_repair(store, SalvagedEntries::default());
        }
    }

    /// Adds the writes that are ready, but not known to be committed.
    pub(crate) fn add_tail(&self, store: &impl Store, salvaged: &mut SalvagedEntries) {
        for (seq, stamp) in self.order.iter_ready() {
            let write = self.buffer.get(&stamp.write).filter(|_| stamp.is_remembered());
            let place = write.and_then(|write| write.place);
            let reference = place.and_then(|place| store.placed_reference(place));
            let loaded = place.filter(|_| reference.is_none());
            let value = loaded.map_or_else(Bytes::new, |place| Bytes::copy_from_slice(store.placed(place)));
            let head = write.map(|write| write.head.clone());
            salvaged.insert(seq, self.disk.tally.order, SalvagedEntry { stamp: *stamp, head, value, reference });
        }
        salvaged.commit(self.disk.tally.order, self.order.committed());
    }

    /// Fetches and applies salvaged entries while the star has no members, and no server has a copy to resume from.
    pub(crate) fn repair_log(&mut self, cx: &mut Context<'_, impl Io>) {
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
        self.ensure_log_repair(cx.store);
        let Some(repair) = &mut self.disk.log_repair else { return };
        let facts = cx.facts(self.star, &self.view, self.order.committed());
        let requests = repair.requests(&facts, &cluster);
        let pieces = repair.snapshots.pieces(&facts, &cluster);
        requests.into_iter().for_each(|(to, request)| self.send(cx, to, request));
        pieces.into_iter().for_each(|(to, (piece, bytes))| self.send_with_tail(cx, to, piece, bytes));
        if let Some(goal) = goal {
            self.apply_salvaged(cx, goal);
            self.merge_snapshots(cx, goal);
        }
    }

    pub(crate) fn on_ask_salvaged(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, after: (Seq, Epoch)) {
        if !self.view.is_lost() {
            return; // The sender retries its request.
        }
        self.ensure_log_repair(cx.store);
        let Some(repair) = &self.disk.log_repair else { return };
        if let Some((batch, values)) = repair.answer(cx.store, cx.config, after) {
            self.send_with_tail(cx, from, batch, values);
        }
    }

    pub(crate) fn on_salvaged(
        &mut self,
        cx: &mut Context<'_, impl Io>,
        from: ServerId,
        batch: SalvagedBatch,
        values: Bytes,
    ) {
        let Some(repair) = &mut self.disk.log_repair else { return };
        if let Some(request) = repair.on_batch(cx.now, cx.config, from, batch, values) {
            self.send(cx, from, request);
        }
    }

    /// Handles a piece of a damaged snapshot. Without a repair there is no reply, so the sender repeats its piece.
    pub(crate) fn on_snapshot_piece(
        &mut self,
        cx: &mut Context<'_, impl Io>,
        from: ServerId,
        piece: (Incarnation, u64, bool),
        bytes: &[u8],
    ) {
        let repair = self.disk.log_repair.as_mut().filter(|_| self.view.is_lost());
        if let Some(reply) = repair.and_then(|repair| repair.snapshots.on_piece(from, piece, bytes)) {
            self.send(cx, from, reply);
        }
    }

    /// Sends the next piece of this server's damaged snapshot to a server that has received this many bytes.
    pub(crate) fn on_snapshot_received(
        &mut self,
        cx: &mut Context<'_, impl Io>,
        from: ServerId,
        owner: Incarnation,
        bytes: u64,
    ) {
        let repair = self.disk.log_repair.as_mut().filter(|_| self.view.is_lost() && owner == cx.config.incarnation);
        if let Some((piece, tail)) =
            repair.and_then(|repair| repair.snapshots.on_received(cx.now, cx.config, from, bytes))
        {
            self.send_with_tail(cx, from, piece, tail);
        }
    }

    /// Applies the salvaged entries that lead to `goal`, if none is missing.
    fn apply_salvaged(&mut self, cx: &mut Context<'_, impl Io>, goal: LogEnd) {
        if self.claim().is_some_and(|claim| claim.damaged && Claim { whole: true, ..claim }.covers(&self.view, goal)) {
            return self.request_attachment(cx);
        }
        let log = self.log_end();
        let Some(repair) = &mut self.disk.log_repair else { return };
        let facts = cx.facts(self.star, &self.view, self.order.committed());
        let Some((from, path)) = repair.path(&facts, log, self.disk.journaled.taken_over, goal) else { return };
        self.detach(cx);
        self.commit_to(cx, from);
        self.forget_tail(cx, |_| true);
        if self.order.committed() == Seq(0) {
            self.forget_objects(cx);
        }
        self.redo_salvaged(cx, path, goal);
    }

    /// Replaces this server's copy by a merge of the damaged snapshots, if that provably reaches the goal.
    fn merge_snapshots(&mut self, cx: &mut Context<'_, impl Io>, goal: LogEnd) {
        if self.log_end().covers(goal) {
            return;
        }
        let Some(mut repair) = self.disk.log_repair.take_if(|repair| repair.snapshots.try_merge(goal)) else { return };
        let snapshots = repair.snapshots.decode(Some(cx.shared.cluster_mark), &self.view, cx.config.stars);
        if let Some(plan) = Plan::new(cx.config, &snapshots, repair.salvaged(), &self.view, goal) {
            self.detach(cx);
            self.forget_tail(cx, |_| true);
            self.forget_objects(cx);
            if let Some((state, later)) = plan.store_objects(cx.store) {
                self.restore_state(cx, state);
                self.redo_salvaged(cx, later, goal);
            } else {
                cx.shared.counters.no_space += 1;
                self.forget_objects(cx);
                self.record_journal_progress(cx, cx.shared.cluster_mark);
            }
            repair.has_advanced = true;
        }
        self.disk.log_repair = Some(repair);
    }

    /// Appends the writes that lead to `goal` to the log of a detached star, and asks for its snapshot.
    fn redo_salvaged(&mut self, cx: &mut Context<'_, impl Io>, path: Path, goal: LogEnd) {
        let taken_over = self.disk.journaled.taken_over;
        let no_space = cx.shared.counters.no_space;
        for (SalvagedEntry { stamp, head, value, reference }, is_committed) in path {
            self.redo_ready(cx, stamp, head, &value, reference.as_ref());
            if cx.shared.counters.no_space > no_space {
                self.forget_tail(cx, |_| true);
                break;
            }
            if is_committed {
                self.commit_to(cx, self.order.ready());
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

    /// Applies the salvaged entries of the present history and the damaged snapshots, although writes are missing. Only where
    /// their loss is accepted.
    pub(crate) fn apply_readable_salvaged(&mut self, cx: &mut Context<'_, impl Io>, renumbering: &Renumbering) {
        let Some(repair) = self.disk.log_repair.take() else { return };
        let mut lossy = LossyRepair::default();
        let writes = repair.readable_writes(self.order.committed(), self.view.history());
        if !writes.is_empty() {
            self.detach(cx);
        }
        for (seq, epoch, entry) in writes {
            let is_committed = repair.salvaged().is_committed(seq, epoch);
            let stamp = if is_committed { entry.stamp } else { renumbering.stamp(seq, entry.stamp) };
            lossy.apply_write(cx.store, seq, entry, stamp);
        }
        let snapshots = repair.snapshots.decode(Some(cx.shared.cluster_mark), &self.view, cx.config.stars);
        let later: Vec<_> =
            snapshots.iter().filter(|one| one.may_be_after(self.order.committed(), &self.view)).collect();
        if !later.is_empty() {
            self.detach(cx);
            lossy.apply_snapshots(cx.store, self.star, &self.view, self.order.committed(), &later, renumbering);
        }
        self.version_floor = self.version_floor.max(lossy.version_floor);
        cx.shared.counters.no_space += lossy.refused;
    }

    /// Starts the repair of a damaged value, if none is running. Returns the error for its readers once no copy can be found.
    pub(crate) fn repair_value(&mut self, cx: &mut Context<'_, impl Io>, key: &Key) -> Option<ResponseBody> {
        let summary = cx.store.summary(key)?;
        let facts = cx.facts(self.star, &self.view, self.order.committed());
        // A server has no list of peers until it has registered.
        let cluster = facts.shared.cluster.as_deref()?;
        let Some(Next::Ask(to, request)) = self.disk.value_repairs.start(&facts, cluster, key, summary) else {
            return self.disk.value_repairs.refusal(&facts, cluster, key);
        };
        self.send(cx, to, request);
        None
    }

    fn ask_next_source(&mut self, cx: &mut Context<'_, impl Io>, key: &Key) {
        match self.disk.value_repairs.next_source(cx.now, key) {
            Some(Next::Ask(to, request)) => self.send(cx, to, request),
            Some(Next::Failed) => self.on_fetched(cx, &Set::from_iter([key.clone()])),
            None => {}
        }
    }

    pub(crate) fn on_ask_value(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, key: Key, version: Version) {
        if let Some((reply, value)) = self.disk.value_repairs.answer(cx.store, from, key, version) {
            self.send_with_tail(cx, from, reply, value);
        }
    }

    /// Answers the requests of other servers for values that have been read from disk.
    pub(crate) fn answer_value_requests(&mut self, cx: &mut Context<'_, impl Io>, keys: &Set<Key>) {
        for (from, key, version) in self.disk.value_repairs.take_requests(keys) {
            self.on_ask_value(cx, from, key, version);
        }
    }

    /// Handles another server's reply, with or without a copy.
    pub(crate) fn on_value(
        &mut self,
        cx: &mut Context<'_, impl Io>,
        from: ServerId,
        (key, version): (&Key, Version),
        value: Option<&[u8]>,
    ) {
        let repairs = &mut self.disk.value_repairs;
        if value.is_some_and(|value| cx.store.repair_value(key, version, value)) {
            if let Some(latency) = repairs.finish(cx.now, key) {
                cx.shared.repair_pass.on_repaired(latency);
            }
        } else if repairs.on_useless_reply(cx.store, &self.view, from, (key, version), value) {
            self.ask_next_source(cx, key);
        }
    }

    /// Handles the timeouts of repairs.
    pub(crate) fn expire_value_repairs(&mut self, cx: &mut Context<'_, impl Io>) {
        let late = self.disk.value_repairs.expire_requests(cx.now, cx.config.repair_after);
        if !late.is_empty() {
            cx.shared.repair_pass.on_timeout();
        }
        let searched = self.disk.value_repairs.expire_failures(cx.now, cx.store);
        if !searched.is_empty() {
            self.on_fetched(cx, &searched);
        }
        late.iter().for_each(|key| self.ask_next_source(cx, key));
    }
}
