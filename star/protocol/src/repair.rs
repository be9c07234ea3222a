//! Repairs damage on this server's disk with the data of other servers: its log, its snapshots, and single values.
//!
//! [`LogRepair`] and [`ValueRepairs`] decide. The functions here carry out a log's repair, which rebuilds the whole replica.
//! `DESIGN/recovery.md` has the safety argument.

mod log;
mod pass;
mod snapshot_exchange;
mod snapshots;
mod values;

use bytes::Bytes;
use star_types::{
    ids::{Epoch, Seq, ServerId},
    store::Store,
    view::{Claim, LogEnd, RecoveryGoal},
};

use self::snapshots::{LossyRepair, Plan};
pub(crate) use self::{
    log::LogRepair,
    pass::RepairPass,
    values::{Next, ValueRepairs},
};
use crate::{
    context::{Context, Io},
    journal::{JournalBug, Path, SalvagedEntries, SalvagedEntry, redo},
    recovered_tail::Renumbering,
    replica::Replica,
};

/// Begins a repair with these salvaged entries, and with the writes that this server holds and does not know to be committed.
pub(crate) fn begin_log_repair(replica: &mut Replica, store: &impl Store, mut salvaged: SalvagedEntries) {
    add_tail(replica, store, &mut salvaged);
    replica.log_repair = Some(Box::new(LogRepair::new(salvaged)));
}

/// Begins a repair of an intact log, unless one is running.
pub(crate) fn ensure_log_repair(replica: &mut Replica, store: &impl Store) {
    if replica.log_repair.is_none() {
        begin_log_repair(replica, store, SalvagedEntries::default());
    }
}

/// Adds the writes that are ready, but not known to be committed.
pub(crate) fn add_tail(replica: &Replica, store: &impl Store, salvaged: &mut SalvagedEntries) {
    for (seq, stamp) in replica.order.iter_ready() {
        let write = replica.buffer.get(&stamp.write).filter(|_| stamp.is_remembered());
        let place = write.and_then(|write| write.place);
        let reference = place.and_then(|place| store.placed_reference(place));
        let loaded = place.filter(|_| reference.is_none());
        let value = loaded.map_or_else(Bytes::new, |place| Bytes::copy_from_slice(store.placed(place)));
        let head = write.map(|write| write.head.clone());
        salvaged.insert(seq, replica.log_end().epoch, SalvagedEntry { stamp: *stamp, head, value, reference });
    }
    salvaged.commit(replica.log_end().epoch, replica.order.committed());
}

/// Fetches and applies salvaged entries while the star has no members, and no server has a copy to resume from.
pub(crate) fn repair_log(replica: &mut Replica, cx: &mut Context<'_, impl Io>) {
    if !replica.view.is_lost() || !replica.recorded.is_journal_in_doubt() {
        return;
    }
    let Some(cluster) = cx.shared.cluster.clone() else { return };
    let goal = match cluster.recovery_goal(&replica.view) {
        RecoveryGoal::Reach { end, .. } if !cluster.has_copy(&replica.view, end) => Some(end),
        // The operator may choose to continue with what is readable.
        RecoveryGoal::Unknown => None,
        _ => return,
    };
    ensure_log_repair(replica, cx.store);
    let Some(repair) = &mut replica.log_repair else { return };
    let facts = cx.facts(&replica.view, &replica.order);
    let requests = repair.requests(&facts, &cluster);
    let pieces = repair.snapshots.pieces(&facts, &cluster);
    requests.into_iter().for_each(|(to, request)| replica.view.send(cx, to, request));
    pieces.into_iter().for_each(|(to, (piece, bytes))| replica.view.send_with_tail(cx, to, piece, bytes));
    if let Some(goal) = goal {
        apply_salvaged(replica, cx, goal);
        merge_snapshots(replica, cx, goal);
    }
}

pub(crate) fn on_ask_salvaged(
    replica: &mut Replica,
    cx: &mut Context<'_, impl Io>,
    from: ServerId,
    after: (Seq, Epoch),
) {
    if !replica.view.is_lost() {
        return; // The sender retries its request.
    }
    ensure_log_repair(replica, cx.store);
    let Some(repair) = &replica.log_repair else { return };
    if let Some((batch, values)) = repair.answer(cx.store, cx.config, after) {
        replica.view.send_with_tail(cx, from, batch, values);
    }
}

/// Applies the salvaged entries that lead to `goal`, if none is missing.
fn apply_salvaged(replica: &mut Replica, cx: &mut Context<'_, impl Io>, goal: LogEnd) {
    if replica.claim().is_some_and(|claim| claim.damaged && Claim { whole: true, ..claim }.covers(&replica.view, goal))
    {
        return replica.journal.request_attachment(cx);
    }
    let log = replica.log_end();
    let Some(repair) = &mut replica.log_repair else { return };
    let facts = cx.facts(&replica.view, &replica.order);
    let Some((from, path)) = repair.path(&facts, log, replica.journal.taken_over(), goal) else { return };
    replica.journal.detach(cx, &replica.order);
    replica.commit_to(cx, from);
    replica.forget_tail(cx, |_| true);
    if replica.order.committed() == Seq(0) {
        replica.forget_objects(cx);
    }
    redo_salvaged(replica, cx, path, goal);
}

/// Replaces this server's copy by a merge of the damaged snapshots, if that provably reaches the goal.
fn merge_snapshots(replica: &mut Replica, cx: &mut Context<'_, impl Io>, goal: LogEnd) {
    if replica.log_end().covers(goal) {
        return;
    }
    let Some(mut repair) = replica.log_repair.take_if(|repair| repair.snapshots.try_merge(goal)) else { return };
    let snapshots = repair.snapshots.decode(Some(cx.shared.cluster_mark), &replica.view, cx.config.stars);
    if let Some(plan) = Plan::new(cx.config, &snapshots, repair.salvaged(), &replica.view, goal) {
        replica.journal.detach(cx, &replica.order);
        replica.forget_tail(cx, |_| true);
        replica.forget_objects(cx);
        if let Some((state, later)) = plan.store_objects(cx.store) {
            redo::restore_state(replica, cx, state);
            redo_salvaged(replica, cx, later, goal);
        } else {
            cx.shared.counters.no_space += 1;
            replica.forget_objects(cx);
            replica.record_journal_progress(cx, cx.shared.cluster_mark);
        }
        repair.has_advanced = true;
    }
    replica.log_repair = Some(repair);
}

/// Appends the writes that lead to `goal` to the log of a detached star, and asks for its snapshot.
fn redo_salvaged(replica: &mut Replica, cx: &mut Context<'_, impl Io>, path: Path, goal: LogEnd) {
    let taken_over = replica.journal.taken_over();
    let no_space = cx.shared.counters.no_space;
    for (SalvagedEntry { stamp, head, value, reference }, is_committed) in path {
        redo::redo_ready(replica, cx, stamp, head, &value, reference.as_ref());
        if cx.shared.counters.no_space > no_space {
            replica.forget_tail(cx, |_| true);
            break;
        }
        if is_committed {
            replica.commit_to(cx, replica.order.ready());
        }
    }
    replica.journal.restore_log_epoch(goal.epoch);
    replica.journal.set_taken_over(taken_over.max(goal.epoch));
    if cx.config.has_bug(JournalBug::MissingFragmentSkipped) {
        replica.reset_log(goal.ready);
    }
    replica.record_journal_progress(cx, cx.shared.cluster_mark);
    if replica.log_end().covers(goal) {
        cx.shared.counters.logs_repaired += 1;
        replica.journal.request_attachment(cx);
    }
}

/// Applies the salvaged entries of the present history and the damaged snapshots, although writes are missing. Only where
/// their loss is accepted.
pub(crate) fn apply_readable_salvaged(replica: &mut Replica, cx: &mut Context<'_, impl Io>, renumbering: &Renumbering) {
    let Some(repair) = replica.log_repair.take() else { return };
    let mut lossy = LossyRepair::default();
    let writes = repair.readable_writes(replica.order.committed(), replica.view.history());
    if !writes.is_empty() {
        replica.journal.detach(cx, &replica.order);
    }
    for (seq, epoch, entry) in writes {
        let is_committed = repair.salvaged().is_committed(seq, epoch);
        let stamp = if is_committed { entry.stamp } else { renumbering.stamp(seq, entry.stamp) };
        lossy.apply_write(cx.store, seq, entry, stamp);
    }
    let snapshots = repair.snapshots.decode(Some(cx.shared.cluster_mark), &replica.view, cx.config.stars);
    let later: Vec<_> =
        snapshots.iter().filter(|one| one.may_be_after(replica.order.committed(), &replica.view)).collect();
    if !later.is_empty() {
        replica.journal.detach(cx, &replica.order);
        lossy.apply_snapshots(cx.store, replica.star, &replica.view, replica.order.committed(), &later, renumbering);
    }
    replica.version_floor = replica.version_floor.max(lossy.version_floor);
    cx.shared.counters.no_space += lossy.refused;
}
