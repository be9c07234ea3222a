//! Rebuilds a star (shard) from the damaged snapshots of several servers, and from the salvaged entries of their logs.

use std::collections::{BTreeMap, BTreeSet};

use star_core::{
    View,
    ids::{Seq, Version},
    key::Key,
    protocol::Effects,
    store::{Hint, Store, Summary},
    view::LogEnd,
};

use super::{
    MergeBug, SalvagedEntries, SalvagedEntry,
    damaged_snapshot::{DamagedSnapshot, SnapshotObject},
    publish_reference,
    snapshot::State,
    snapshot_merge::{Correction, Known, Latest, MergedSnapshots},
};
use crate::{config::NodeConfig, context::Context, log_repair::LogRepair, message::Message, replica::Replica};

/// Writes in order, each with whether it is committed.
type Path = Vec<(SalvagedEntry, bool)>;

/// A provably complete copy of a star.
struct Plan<'s, 'a> {
    merged: MergedSnapshots<'s, 'a>,
    /// The state of the latest snapshot that has one.
    state: &'s State,
    /// The writes from the oldest snapshot to that state, and those after it.
    before: Path,
    after: Path,
}

impl<'s, 'a> Plan<'s, 'a> {
    /// Returns `None` unless the snapshots cover every key, and the log has every write from the oldest of them to the goal.
    fn new(
        config: &NodeConfig,
        snapshots: &'s [DamagedSnapshot<'a>],
        salvaged: &SalvagedEntries,
        view: &View,
        goal: LogEnd,
    ) -> Option<Self> {
        let seq_of = |snapshot: &DamagedSnapshot<'_>| snapshot.seq_in(view).filter(|seq| *seq <= goal.ready);
        let seqs: BTreeSet<Seq> = snapshots.iter().filter_map(seq_of).collect();
        let (from, mut before) = seqs.iter().find_map(|seq| Some((*seq, path(salvaged, view, *seq, goal)?)))?;
        let oldest = if config.has_bug(MergeBug::OutdatedSnapshotMerged) { *seqs.first()? } else { from };
        let usable: Vec<_> = snapshots.iter().filter(|snapshot| seq_of(snapshot) >= Some(oldest)).collect();
        let states = usable.iter().filter_map(|snapshot| snapshot.state.as_ref());
        let state = states.max_by_key(|state| state.committed)?;
        let written: BTreeSet<&Key> = before.iter().filter_map(|(entry, _)| Some(entry.change()?.0)).collect();
        let is_written = |key: &Key| written.contains(key) && !config.has_bug(MergeBug::EarlyCopyTakenForScan);
        let merged = MergedSnapshots::new(&usable, view, is_written);
        if !merged.is_complete_from(oldest) && !config.has_bug(MergeBug::CommonHoleIgnored) {
            return None;
        }
        let count = usize::try_from(state.committed.0.checked_sub(from.0)?).ok().filter(|count| *count <= before.len());
        let after = before.split_off(count?);
        Some(Self { merged, state, before, after })
    }

    /// Stores the objects as of the state. Returns false if they do not fit.
    fn store_objects(&self, store: &mut impl Store) -> bool {
        let last_writes: BTreeMap<&Key, &SalvagedEntry> =
            self.before.iter().filter_map(|(entry, _)| Some((entry.change()?.0, entry))).collect();
        let mut unchanged = self.merged.objects.iter().filter(|(key, _)| !last_writes.contains_key(**key));
        unchanged.all(|(_, latest)| store_latest(store, latest)) && last_writes.values().all(|entry| entry.apply(store))
    }
}

/// Returns the writes after `from` that lead to the goal, also across the star's last resumption if that lost nothing.
fn path(salvaged: &SalvagedEntries, view: &View, from: Seq, goal: LogEnd) -> Option<Path> {
    let Some(resumed) = view.resumed_log().filter(|resumed| from < resumed.ready && resumed.ready <= goal.ready) else {
        return salvaged.path(from, goal, view.history());
    };
    let mut path = salvaged.path(from, LogEnd::new(resumed.epoch, resumed.ready, resumed.ready), resumed.epoch)?;
    path.extend(salvaged.path(resumed.ready, goal, view.history())?);
    Some(path)
}

/// Stores an object of a snapshot. A value in another server's value log counts as damaged, until a search or a repair supplies it.
fn store_latest(store: &mut impl Store, latest: &Latest<'_, '_>) -> bool {
    let SnapshotObject { key, version, encoding, value, reference, .. } = latest.object;
    let modified = latest.object.modified();
    match reference {
        None => {
            let place = store.place_value(key, *encoding, value);
            place.map(|place| store.publish_with_time(key, Hint::default(), place, (*version, modified), false)).is_ok()
        }
        Some(reference) if latest.is_own => publish_reference(store, key, (*version, modified), *encoding, reference),
        Some(reference) => {
            let value_bytes = reference.value_bytes as usize;
            let summary = Summary { version: *version, value_bytes, digest: reference.digest };
            let time = modified.to_bytes();
            let trailer = if encoding.plain().is_some() { &time[..] } else { &reference.trailer };
            store.publish_damaged(key, *encoding, summary, trailer).is_ok()
        }
    }
}

impl Replica {
    /// Replaces this server's copy by a merge of the damaged snapshots, if that provably reaches the goal.
    pub(crate) fn merge_snapshots<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, goal: LogEnd) {
        let is_due = |repair: &mut Box<LogRepair>| {
            repair.snapshots.own.is_some() && repair.snapshots.unreached.replace(goal) != Some(goal)
        };
        if self.log_end().covers(goal) {
            return;
        }
        let Some(mut repair) = self.disk.log_repair.take_if(is_due) else { return };
        let snapshots = repair.snapshots.decode(Some(cx.shared.cluster_mark), &self.view, cx.config.stars);
        if let Some(plan) = Plan::new(cx.config, &snapshots, &repair.salvaged, &self.view, goal) {
            repair.has_advanced = true;
            self.detach(cx);
            self.forget_tail(cx, |_| true);
            self.forget_objects(cx);
            if plan.store_objects(cx.store) {
                self.restore_state(cx, plan.state.clone());
                self.redo_salvaged(cx, plan.after, goal);
            } else {
                cx.shared.counters.no_space += 1;
                self.forget_objects(cx);
                self.record_journal_progress(cx, cx.shared.cluster_mark);
            }
        }
        self.disk.log_repair = Some(repair);
    }

    /// Adds what the damaged snapshots know to a copy that lacks writes, once their loss is accepted. `written` has the last write of
    /// each key that was applied after the committed seq.
    pub(crate) fn apply_readable_snapshots<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        repair: &LogRepair,
        written: &BTreeMap<&Key, Known>,
    ) {
        let mut snapshots = repair.snapshots.decode(Some(cx.shared.cluster_mark), &self.view, cx.config.stars);
        snapshots.retain(|snapshot| snapshot.may_be_after(self.committed, &self.view));
        if snapshots.is_empty() {
            return;
        }
        self.detach(cx);
        let snapshots: Vec<_> = snapshots.iter().collect();
        let merged = MergedSnapshots::new(&snapshots, &self.view, |key| written.contains_key(key));
        let states = snapshots.iter().filter_map(|snapshot| snapshot.state.as_ref());
        self.version_floor = states.map(|state| state.version_floor).fold(self.version_floor, Version::max);
        let stored = cx.store.keys(self.star);
        for key in stored.iter().chain(merged.objects.keys().copied()).collect::<BTreeSet<_>>() {
            let version = cx.store.look_up(key).0;
            let known = written.get(key).copied().unwrap_or(Known { version, seq: self.committed });
            match merged.correction(key, known) {
                Some(Correction::Set(latest)) => {
                    self.version_floor = self.version_floor.max(latest.object.version);
                    cx.shared.counters.no_space += u64::from(!store_latest(cx.store, &latest));
                }
                Some(Correction::Remove) => cx.store.remove(key, false),
                None => {}
            }
        }
    }
}
