//! Decides which run of an index is merged into the next older one.
//!
//! A *pass* empties one run, in [steps](super::step). A *full compaction* is a chain of passes from the newest run to the last.

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed};

use lsm_tree::{SeqNo, Table};
use star_core::{Time, storage::IndexCompactionStatus};

use super::{
    IndexTree, Totals,
    tree::{Run, Version, bytes_of, first_key},
};

/// From this number of runs on, a run is merged into the next if it has a third of that one's size.
const MERGED_FROM_RUNS: usize = 5;
const SIZE_RATIO: u64 = 3;

/// From this number on, runs are merged whatever their sizes.
const RUNS_MAX: usize = 9;

/// A full compaction is due once this fraction of the bytes is obsolete.
const OBSOLETE_DIVISOR: u64 = 4;

/// With time to spare, it is due at these fractions: of obsolete bytes, of tombstones, and of entries that scans have skipped.
const SPARE_OBSOLETE_DIVISOR: u64 = 20;
const SPARE_TOMBSTONE_DIVISOR: u64 = 100;
const SPARE_SKIPPED_DIVISOR: u64 = 4;

/// A run may have this many bytes besides its objects.
const RUN_OVERHEAD_BYTES: u64 = 64 << 10;

/// How little a full compaction may free.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effort {
    /// The server needs its disk for requests.
    Necessary,
    /// There is time to spare.
    Spare,
    /// The disk refuses writes, so every obsolete entry counts.
    Utmost,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pass {
    /// Whether the next run is emptied afterwards.
    is_full: bool,
    /// Whether it has begun only because there was time to spare.
    pub(super) is_optional: bool,
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// By the id of the run that they empty.
    passes: BTreeMap<u64, Pass>,
    /// The operator's last request, the last one whose compaction has begun, and the last one that is fulfilled.
    pub(super) requested: u64,
    begun: u64,
    pub(super) finished: u64,
    /// Why the last step has failed.
    pub(super) failure: Option<Failure>,
    /// When to try again to copy the manifest, unless a step changes it.
    pub(super) next_copy: Time,
}

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) cause: String,
    /// The next attempt waits for this time, or for a flush after this one.
    pub(super) retry_at: Time,
    pub(super) seqno: SeqNo,
}

/// An estimate of what a full compaction removes.
#[derive(Default)]
struct Obsolete {
    bytes: u64,
    tombstones: u64,
}

fn count_entries(version: &Version) -> u64 {
    version.iter_tables().map(|table| table.metadata.item_count).sum()
}

fn scale(number: u64, numerator: u64, denominator: u64) -> u64 {
    (u128::from(number) * u128::from(numerator)).div_ceil(denominator.max(1).into()) as u64
}

impl Obsolete {
    fn of(version: &Version, totals: &Totals) -> Self {
        let Some((_, newer @ [_, ..])) = version.runs.split_last() else { return Self::default() };
        let runs = version.runs.len() as u64;
        let tombstones = newer.iter().flat_map(|run| &run.tables).map(Table::tombstone_count).sum();
        // The last run may have tombstones too, if the library has compacted the tree. No pass looks for those.
        let all_tombstones: u64 = version.iter_tables().map(Table::tombstone_count).sum();
        // Each run of tables has a padding and a header. Each run of chunks has an entry, and also a chunk or a hold.
        let values = count_entries(version).saturating_sub(all_tombstones + 2 * runs);
        let replaced = values.saturating_sub(totals.objects + totals.deadlines + totals.internal_keys);
        let by_count = scale(version.bytes(), replaced.max(tombstones).min(values), values);
        // The replaced entries may be the large ones. A deadline repeats its object's key.
        let live_bytes_max = scale(totals.bytes, totals.objects + totals.deadlines, totals.objects) * 9 / 8;
        let by_size = version.bytes().saturating_sub(live_bytes_max + runs * RUN_OVERHEAD_BYTES);
        Self { bytes: by_count.max(by_size), tombstones }
    }
}

impl Schedule {
    fn has_full_pass(&self) -> bool {
        self.passes.values().any(|pass| pass.is_full)
    }

    /// Returns the runs that may be merged for their sizes: the pair in which the newer is relatively largest.
    fn similar_runs(&self, runs: &[Run]) -> Option<u64> {
        let is_source = |position: usize| self.passes.contains_key(&runs[position].id);
        let is_free = |position: usize| !is_source(position) && (position == 0 || !is_source(position - 1));
        let ratio = |position: usize| scale(runs[position].bytes(), 1 << 16, runs[position + 1].bytes());
        let pairs = (0..runs.len().saturating_sub(1)).filter(|position| is_free(*position) && is_free(position + 1));
        let best = pairs.max_by_key(|position| ratio(*position))?;
        let is_similar = runs.len() >= MERGED_FROM_RUNS && ratio(best) * SIZE_RATIO >= 1 << 16;
        (is_similar || runs.len() >= RUNS_MAX).then_some(runs[best].id)
    }

    /// Ends the passes of runs that are gone. A full compaction continues with the run that has received their entries.
    fn advance(&mut self, before: &[u64], after: &Version) {
        let has_older_run = |id: u64| after.runs.iter().rev().skip(1).any(|run| run.id == id);
        for pair in before.windows(2).filter(|pair| !has_older_run(pair[0])) {
            let ended = self.passes.remove(&pair[0]);
            if let Some(pass) = ended.filter(|pass| pass.is_full && has_older_run(pair[1])) {
                self.passes.insert(pair[1], pass);
            }
        }
    }

    fn finish_request(&mut self) {
        if !self.has_full_pass() {
            self.finished = self.begun;
        }
    }
}

/// Returns the least effort at which a full compaction is due.
fn due_at(index: &IndexTree, version: &Version) -> Option<Effort> {
    let obsolete = Obsolete::of(version, &index.totals.lock());
    let entries = count_entries(version);
    if obsolete.bytes == 0 && obsolete.tombstones == 0 {
        None
    } else if obsolete.bytes * OBSOLETE_DIVISOR >= version.bytes() {
        Some(Effort::Necessary)
    } else if obsolete.bytes * SPARE_OBSOLETE_DIVISOR >= version.bytes()
        || obsolete.tombstones * SPARE_TOMBSTONE_DIVISOR >= entries
        || obsolete.tombstones > 0 && index.skipped_entries.load(Relaxed) * SPARE_SKIPPED_DIVISOR >= entries
    {
        Some(Effort::Spare)
    } else {
        Some(Effort::Utmost)
    }
}

/// Begins the passes that are due. Returns the one that takes the next step, with the id of its run.
pub(super) fn next_pass(index: &IndexTree, effort: Effort, now: Time) -> Option<(u64, Pass)> {
    let mut schedule = index.schedule.lock();
    // Read after the request, so that it has every flush from before that.
    let version = index.tree.current_version();
    let is_requested = schedule.begun != schedule.requested;
    schedule.begun = schedule.requested;
    if let [newest, _, ..] = &version.runs[..] {
        let due_at = due_at(index, &version).filter(|due_at| *due_at <= effort && !schedule.has_full_pass());
        if is_requested || due_at.is_some() {
            let is_optional = !is_requested && due_at == Some(Effort::Spare);
            schedule.passes.insert(newest.id, Pass { is_full: true, is_optional });
            index.skipped_entries.store(0, Relaxed);
        }
    }
    if let Some(run) = schedule.similar_runs(&version.runs) {
        schedule.passes.insert(run, Pass { is_full: false, is_optional: false });
    }
    schedule.finish_request();
    let must_wait = |failure: &Failure| now < failure.retry_at && failure.seqno == version.seqno();
    if !is_requested && schedule.failure.as_ref().is_some_and(must_wait) {
        return None;
    }
    // A run that is being emptied receives nothing. Small runs go first, so that a long pass lets none pile up.
    let pairs = version.runs.windows(2).filter(|pair| !schedule.passes.contains_key(&pair[1].id));
    let ready = pairs.filter_map(|pair| Some((pair, *schedule.passes.get(&pair[0].id)?)));
    ready.min_by_key(|(pair, _)| pair[1].bytes()).map(|(pair, pass)| (pair[0].id, pass))
}

/// Records a successful step, before which the runs had these ids.
pub(super) fn after_step(index: &IndexTree, before: &[u64]) {
    let mut schedule = index.schedule.lock();
    schedule.advance(before, &index.tree.current_version());
    schedule.finish_request();
    schedule.failure = None;
}

/// Implements [`IndexTree::report_compaction`].
pub(super) fn report_compaction(index: &IndexTree, status: &mut IndexCompactionStatus) {
    let version = index.tree.current_version();
    status.reclaimable_bytes += Obsolete::of(&version, &index.totals.lock()).bytes;
    status.processed_entries += index.compacted_entries.load(Relaxed);
    if index.damaged_since().is_some() {
        return;
    }
    let schedule = index.schedule.lock();
    let is_full_pass = |run: &Run| schedule.passes.get(&run.id).is_some_and(|pass| pass.is_full);
    if let Some([newer, older, below @ ..]) = version.runs.iter().position(is_full_pass).map(|at| &version.runs[at..]) {
        let unmerged = &older.tables[older.position(first_key(&newer.tables[0]))..];
        status.remaining_bytes += newer.bytes() + bytes_of(unmerged) + below.iter().map(Run::bytes).sum::<u64>();
    }
    if let Some(failure) = &schedule.failure {
        status.error.clone_from(&failure.cause);
    }
}
