//! Rebuilds a star (shard) from the damaged snapshots of several servers, and from the salvaged entries of their logs.

use std::collections::{BTreeMap, BTreeSet};

use star_types::{
    View,
    ids::{Seq, StarId, Version},
    key::Key,
    store::{Commit, Store, Summary, first_keys},
    view::LogEnd,
};

use crate::{
    catch_up::publish_damaged,
    config::NodeConfig,
    journal::{
        Correction, DamagedSnapshot, Known, Latest, MergeBug, MergedSnapshots, Path, SalvagedEntries, SalvagedEntry,
        SnapshotObject, State, publish_reference,
    },
    message::Stamp,
    recovered_tail::Renumbering,
};

/// A provably complete copy of a star.
pub(super) struct Plan<'s, 'a> {
    merged: MergedSnapshots<'s, 'a>,
    /// The state of the latest snapshot that has one.
    state: &'s State,
    /// The writes from the oldest snapshot to that state, and those after it.
    before: Path,
    after: Path,
}

impl<'s, 'a> Plan<'s, 'a> {
    /// Returns `None` unless the snapshots cover every key, and the log has every write from the oldest of them to the goal.
    pub(super) fn new(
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

    /// Stores the objects as of the state. Returns that state and the writes after it, or `None` if the objects do not fit.
    pub(super) fn store_objects(self, store: &mut impl Store) -> Option<(State, Path)> {
        let last_writes: BTreeMap<&Key, &SalvagedEntry> =
            self.before.iter().filter_map(|(entry, _)| Some((entry.change()?.0, entry))).collect();
        let mut unchanged = self.merged.objects.iter().filter(|(key, _)| !last_writes.contains_key(**key));
        let fits = unchanged.all(|(_, latest)| store_latest(store, latest))
            && last_writes.values().all(|entry| entry.apply(store));
        fits.then(|| (self.state.clone(), self.after))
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
            place.map(|place| store.publish(Commit { modified, ..Commit::new(key, place, *version) })).is_ok()
        }
        Some(reference) if latest.is_own => publish_reference(store, key, (*version, modified), *encoding, reference),
        Some(reference) => {
            let value_bytes = reference.value_bytes as usize;
            let summary = Summary { version: *version, value_bytes, digest: reference.digest };
            publish_damaged(store, key, *encoding, summary, (modified, &reference.trailer))
        }
    }
}

/// Adds what can be read to a copy that lacks writes, once their loss is accepted.
#[derive(Default)]
pub(super) struct LossyRepair<'w> {
    /// The last write of each key that was applied after the committed seq.
    written: BTreeMap<&'w Key, Known>,
    /// The highest version that was seen.
    pub(super) version_floor: Version,
    /// The number of objects that did not fit.
    pub(super) refused: u64,
}

impl<'w> LossyRepair<'w> {
    /// Applies a write with the version in `stamp`. The snapshots are compared with the entry's own.
    pub(super) fn apply_write(&mut self, store: &mut impl Store, seq: Seq, entry: &'w SalvagedEntry, stamp: Stamp) {
        let Some((key, version)) = entry.change() else { return };
        self.version_floor = self.version_floor.max(stamp.effect().unwrap_or(version));
        self.refused += u64::from(!SalvagedEntry { stamp, ..entry.clone() }.apply(store));
        self.written.insert(key, Known { version: Some(version), seq });
    }

    /// Corrects the objects with what damaged snapshots know. The writes must have been applied.
    pub(super) fn apply_snapshots(
        &mut self,
        store: &mut impl Store,
        star: StarId,
        view: &View,
        committed: Seq,
        snapshots: &[&DamagedSnapshot<'_>],
        renumbering: &Renumbering,
    ) {
        let merged = MergedSnapshots::new(snapshots, view, |key| self.written.contains_key(key));
        let states = snapshots.iter().filter_map(|snapshot| snapshot.state.as_ref());
        self.version_floor = states.map(|state| state.version_floor).fold(self.version_floor, Version::max);
        let stored = first_keys(store, star, usize::MAX);
        for key in stored.iter().chain(merged.objects.keys().copied()).collect::<BTreeSet<_>>() {
            let version = store.look_up(key).0.map(|version| renumbering.former_version(key, version));
            let known = self.written.get(key).copied().unwrap_or(Known { version, seq: committed });
            match merged.correction(key, known) {
                Some(Correction::Set(latest)) => {
                    self.version_floor = self.version_floor.max(latest.object.version);
                    self.refused += u64::from(!store_latest(store, &latest));
                }
                Some(Correction::Remove) => store.remove(key, false),
                None => {}
            }
        }
    }
}
