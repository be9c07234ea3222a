//! Merges damaged snapshots of one star (shard) object by object, and finds out whether an object can still be missing.
//!
//! A snapshot has its objects in the order of their keys, except for those that were copied early because a write changed them. So an
//! intact run of objects *covers* a range of keys: a key in that range is in the run, did not exist, or was written later.
//! `DESIGN/recovery.md` has the safety argument.

use std::collections::BTreeMap;

use star_types::{
    View,
    ids::{Seq, Version},
    key::Key,
};

use super::damaged_snapshot::{DamagedSnapshot, SnapshotObject, SnapshotPart};

/// The keys from `first` to `last`, which a snapshot covers.
#[derive(Debug)]
struct Coverage<'s> {
    first: &'s str,
    /// `None` if the range has no end.
    last: Option<&'s str>,
    /// The seq of the snapshot; 0 if it is unknown.
    seq: Seq,
}

impl Coverage<'_> {
    fn contains(&self, key: &Key) -> bool {
        self.first <= key.as_str() && self.last.is_none_or(|last| key.as_str() <= last)
    }
}

/// The latest object of a key in any of the snapshots.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Latest<'s, 'a> {
    pub(crate) object: &'s SnapshotObject<'a>,
    /// Whether its reference is to this server's value log.
    pub(crate) is_own: bool,
    /// The highest seq of a snapshot that has this version; 0 if none is known.
    seq: Seq,
}

impl Latest<'_, '_> {
    /// Prefers the higher version, and then the value that is easiest to get.
    fn rank(&self) -> (Version, bool, bool) {
        (self.object.version, self.object.reference.is_none(), self.is_own)
    }
}

/// What a copy of a star has of one key, apart from the snapshots.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Known {
    /// The version of its object or of its delete; `None` if there is neither.
    pub(crate) version: Option<Version>,
    /// The latest seq at which that is known to have been the key's state.
    pub(crate) seq: Seq,
}

/// How the snapshots change a key of a copy that lacks writes.
pub(crate) enum Correction<'s, 'a> {
    Set(Latest<'s, 'a>),
    Remove,
}

/// The union of some damaged snapshots.
#[derive(Debug, Default)]
pub(crate) struct MergedSnapshots<'s, 'a> {
    pub(crate) objects: BTreeMap<&'s Key, Latest<'s, 'a>>,
    /// Sorted by their first keys.
    coverage: Vec<Coverage<'s>>,
}

impl<'s, 'a> MergedSnapshots<'s, 'a> {
    /// Merges snapshots. `is_written` must be true for each key that was written after the oldest one began.
    pub(crate) fn new(snapshots: &[&'s DamagedSnapshot<'a>], view: &View, is_written: impl Fn(&Key) -> bool) -> Self {
        let mut merged = Self::default();
        for snapshot in snapshots {
            let seq = snapshot.seq_in(view).unwrap_or_default();
            merged.add_coverage(snapshot, seq, &is_written);
            snapshot.objects().for_each(|object| merged.add(Latest { object, is_own: snapshot.is_own, seq }));
        }
        merged.coverage.sort_unstable_by_key(|range| range.first);
        for snapshot in snapshots {
            for part in &snapshot.parts {
                if let SnapshotPart::Unconfirmed(object) = part
                    && !merged.objects.contains_key(&object.key)
                    && !merged.coverage.iter().any(|range| range.contains(&object.key))
                {
                    let seq = snapshot.seq_in(view).unwrap_or_default();
                    merged.add(Latest { object, is_own: snapshot.is_own, seq });
                }
            }
        }
        merged
    }

    fn add(&mut self, mut new: Latest<'s, 'a>) {
        let known = self.objects.entry(&new.object.key).or_insert(new);
        if known.object.version == new.object.version {
            known.seq = known.seq.max(new.seq);
            new.seq = known.seq;
        }
        if new.rank() > known.rank() {
            *known = new;
        }
    }

    /// Adds the ranges that the runs of a snapshot cover.
    fn add_coverage(&mut self, snapshot: &'s DamagedSnapshot<'a>, seq: Seq, is_written: impl Fn(&Key) -> bool) {
        let runs: Vec<_> = snapshot.parts.split(|part| !matches!(part, SnapshotPart::Object(_))).collect();
        // The lowest key in the rest of the file. The scan had not reached it yet.
        let mut lowest_later: Option<&str> = None;
        for (index, run) in runs.iter().enumerate().rev() {
            let mut lowest: Option<&str> = None;
            let mut last_scanned = None;
            for part in run.iter().rev() {
                let SnapshotPart::Object(SnapshotObject { key, is_scanned, .. }) = part else { continue };
                let text = key.as_str();
                if lowest_later.is_none_or(|later| text < later) {
                    lowest_later = Some(text);
                    last_scanned = last_scanned.or_else(|| (*is_scanned || !is_written(key)).then_some(text));
                }
                lowest = Some(lowest.map_or(text, |lowest| lowest.min(text)));
            }
            let Some(first) = (if index == 0 { Some("") } else { lowest }) else { continue };
            if index + 1 == runs.len() {
                self.coverage.push(Coverage { first, last: None, seq });
            } else if last_scanned.is_some() {
                self.coverage.push(Coverage { first, last: last_scanned, seq });
            }
        }
    }

    /// Returns whether the snapshots from this seq on cover every key.
    pub(crate) fn is_complete_from(&self, seq: Seq) -> bool {
        let mut reached = "";
        for range in self.coverage.iter().filter(|range| range.seq >= seq) {
            match range.last {
                _ if range.first > reached => return false,
                Some(last) => reached = reached.max(last),
                None => return true,
            }
        }
        false
    }

    /// Returns how to correct a key of a copy that lacks writes; `None` if the snapshots know nothing later.
    pub(crate) fn correction(&self, key: &Key, known: Known) -> Option<Correction<'s, 'a>> {
        let latest = self.objects.get(key).filter(|latest| match known.version {
            Some(version) => latest.object.version >= version,
            None => latest.seq >= known.seq,
        });
        let seq = latest.map_or(known.seq, |latest| latest.seq.max(known.seq));
        if self.coverage.iter().any(|range| range.seq > seq && range.contains(key)) {
            return Some(Correction::Remove);
        }
        latest.filter(|latest| Some(latest.object.version) != known.version).copied().map(Correction::Set)
    }
}
