//! Removes runs, and then the blobs that no run needs. `DESIGN/repository.md` has the reasons for the order of the steps.

use std::{collections::BTreeSet, time::Duration};

use star_core::{Clock, planted::is_planted};

use super::{
    Contents, Repository, RepositoryError, Result, Retention, Run, RunId, RunState,
    format::{PackId, RunRecord},
    key_files::KeyFiles,
    live_blobs::LiveBlobs,
    names::{DAMAGE, FINISHED, KEYS, PACKS, RUNS, RunFile},
    packs::{Inventory, Packs},
    parallel::{self, REQUESTS_IN_FLIGHT},
    reclaim::Reclaimer,
    retention::Selection,
    runs::{ABANDONED_AFTER, END_FILES, Listing, RunFiles, find_named, is_running},
    storage::TEMPORARY_MARK,
};

/// How long an interrupted run can be resumed, and how long the process of a cancelled one is expected to return.
const UNFINISHED_KEPT_FOR: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// The settings of a prune.
#[derive(Clone, Debug)]
pub struct PruneOptions {
    /// The runs that stay.
    pub retention: Retention,
    /// The names or numbers of runs that go in any case.
    pub remove: Vec<String>,
    /// Reports what would be removed, and changes nothing.
    pub dry_run: bool,
    /// How long a run must have written nothing to count as killed. If it still runs, it fails, and the next one resumes it.
    pub abandoned_after: Duration,
    /// Returns whether a run has all that a new cluster needs beside the objects. No other run displaces such a one.
    pub has_whole_site: fn(&RunRecord) -> bool,
    /// The runs that the cluster has recorded as finished. None of them is removed as an interrupted one.
    pub recorded: Vec<RunId>,
    /// The time that the cluster has reached. Runs that are dated later stay, and displace no other.
    pub cluster_ms: Option<u64>,
}

impl Default for PruneOptions {
    fn default() -> Self {
        Self {
            retention: Retention::default(),
            remove: Vec::new(),
            dry_run: false,
            abandoned_after: ABANDONED_AFTER,
            has_whole_site: |record| record.site.is_some(),
            recorded: Vec::new(),
            cluster_ms: None,
        }
    }
}

/// What a prune has done, or a dry run would do.
#[derive(Clone, Debug, Default)]
pub struct Pruned {
    /// The runs that stay.
    pub kept: Vec<Run>,
    /// The others.
    pub removed: Vec<Run>,
    /// The kept runs that no rule counts, because a wrong clock has dated them.
    pub misdated: BTreeSet<RunId>,
    /// The space that is free again. A dry run estimates it.
    pub freed_bytes: u64,
    /// The size of the packs that stay.
    pub kept_bytes: u64,
    /// The number of packs that kept runs need, and that are missing or known to be damaged.
    pub damaged_packs: u64,
}

/// See [`Repository::prune`].
pub(super) fn run(
    repository: &Repository,
    options: &PruneOptions,
    on_progress: &mut dyn FnMut(u64, u64),
) -> Result<Pruned> {
    let Contents { listing, mut inventory, mut unrecorded } = repository.read_contents()?;
    let packs = Packs::new(repository);
    let (mut pruned, mut live) = loop {
        let plan = plan(repository, options, &listing, &inventory)?;
        let mut live = LiveBlobs::default();
        for run in plan.kept.iter().filter(|run| run.record.is_some()) {
            add_live_run(repository, run.id, &mut live, &packs)?;
        }
        // Damage changes which runs stay.
        if options.dry_run || !inventory.report(repository, packs.take_damaged())? {
            break (plan, live);
        }
    };
    let mut resumable: BTreeSet<RunId> =
        pruned.kept.iter().filter(|run| run.record.is_none()).map(|run| run.id).collect();
    if !options.dry_run {
        unrecorded.extend(pruned.removed.iter().map(|run| run.id));
        // A full storage may refuse even empty files. A second attempt follows the deletes, and reports its error.
        if repository.record_removals(&unrecorded).is_ok() {
            unrecorded.clear();
        }
        remove_runs(repository, &listing, &pruned.removed)?;
        resumable = add_later_runs(repository, &pruned.kept, &mut live, &packs)?;
    }
    let reclaimer =
        Reclaimer { repository, packs: &packs, live: &live, resumable: &resumable, is_dry_run: options.dry_run };
    pruned.freed_bytes = reclaimer.run(&inventory, on_progress)?;
    pruned.kept_bytes =
        inventory.files.iter().map(|file| file.name.size).sum::<u64>().saturating_sub(pruned.freed_bytes);
    if !options.dry_run {
        repository.record_removals(&unrecorded)?;
        inventory.report(repository, packs.take_damaged())?;
        pruned.freed_bytes += remove_leftovers(repository, &inventory, &live, options.abandoned_after)?;
    }
    // The inventory lacks the packs of a run that has ended since.
    let last_ended = listing.iter().rfind(|(_, files)| files.has_ended()).map(|(id, _)| *id);
    let was_listed = |pack: &&PackId| Some(pack.run) <= last_ended;
    pruned.damaged_packs =
        live.packs.keys().filter(was_listed).filter(|pack| !inventory.is_intact(**pack)).count() as u64;
    Ok(pruned)
}

/// Divides the runs into those that stay and those that go.
fn plan(repository: &Repository, options: &PruneOptions, listing: &Listing, inventory: &Inventory) -> Result<Pruned> {
    let runs = repository.describe_runs(listing, inventory, options.abandoned_after)?;
    let named = options.remove.iter().map(|name| find_named(runs.iter().map(|run| run.id), name));
    let named = named.collect::<Result<BTreeSet<RunId>>>()?;
    for run in &runs {
        let blocks = !named.contains(&run.id) && !options.dry_run && !ignores_backups();
        if blocks && is_running(&listing[&run.id], run.header.as_ref(), options.abandoned_after) {
            return Err(RepositoryError::Running(run.id));
        }
        if run.state == RunState::Unreadable && !named.contains(&run.id) {
            return Err(RepositoryError::RunDamaged(run.id));
        }
    }
    let candidates = runs.iter().filter(|run| !named.contains(&run.id));
    let now_ms = Clock.unix_ms().min(options.cluster_ms.unwrap_or(u64::MAX));
    let Selection { selected, misdated } = options.retention.select(candidates, options.has_whole_site, now_ms);
    if selected.is_empty() && runs.iter().any(|run| run.record.is_some()) {
        return Err(RepositoryError::LastRun);
    }
    // The records may only be missing, as in an unfinished copy of the repository.
    if selected.is_empty() && named.is_empty() && !inventory.files.is_empty() {
        return Err(RepositoryError::RunsMissing(repository.location()));
    }
    let is_lost = |run: &&RunId| !named.contains(run) && listing.get(run).is_some_and(RunFiles::lacks_outcome);
    if let Some(run) = options.recorded.iter().find(is_lost) {
        return Err(RepositoryError::RunDamaged(*run));
    }
    for run in options.recorded.iter().filter(|run| named.is_empty() && listing.keys().all(|listed| listed < run)) {
        if !repository.is_pruned(*run)? {
            return Err(RepositoryError::LastRunLost(*run));
        }
    }
    let is_useless = |run: &Run| {
        let has_its_keys = |later: &Run| {
            run.header
                .as_ref()
                .zip(later.header.as_ref())
                .is_none_or(|(own, later)| own.prefix.starts_with(&later.prefix))
        };
        let files = &listing[&run.id];
        is_long_unused(files, listing)
            || !files.has_checkpoint()
            || runs.iter().any(|later| later.id > run.id && later.record.is_some() && has_its_keys(later))
    };
    let (kept, removed) = runs.iter().cloned().partition(|run| match run.state {
        RunState::Running => !named.contains(&run.id),
        RunState::Interrupted => !named.contains(&run.id) && !is_useless(run),
        _ => selected.contains(&run.id),
    });
    Ok(Pruned { kept, removed, misdated, ..Pruned::default() })
}

/// Fails if the run is gone. A backup that began before its removal may still need its blobs.
fn add_live_run(repository: &Repository, run: RunId, live: &mut LiveBlobs, packs: &Packs) -> Result<()> {
    live.add_run(&repository.read_record(run)?.ok_or(RepositoryError::RunDamaged(run))?, packs)
}

/// Cancels the unfinished runs, and removes the files of `removed`, and those that finished runs no longer need.
fn remove_runs(repository: &Repository, listing: &Listing, removed: &[Run]) -> Result<()> {
    for (id, files) in listing {
        let is_removed = removed.iter().any(|run| run.id == *id);
        let may_continue = files.is_resumable() || is_removed && !files.has(END_FILES[1]);
        if may_continue && !files.has(RunFile::Cancel) && !ignores_backups() {
            repository.cancel(*id)?;
        }
        let delete = |file: &RunFile| Ok(repository.storage.delete(&file.name(*id))?);
        if is_removed || !files.is_resumable() {
            let checkpoints: Vec<_> =
                files.files.iter().copied().filter(|file| matches!(file, RunFile::Checkpoint(_))).collect();
            parallel::map(&checkpoints, REQUESTS_IN_FLIGHT, delete)?;
        }
        if is_removed {
            repository.storage.delete(&id.marker())?;
            // A kill in between leaves a whole run, not one that seems to be in progress.
            files
                .files
                .iter()
                .filter(|file| matches!(file, RunFile::Begin | RunFile::End(_) | RunFile::Key(_)))
                .try_for_each(delete)?;
        } else if files.files == [RunFile::Cancel] && is_long_unused(files, listing) {
            // A cancelled run may have written its marker after its removal.
            repository.storage.delete(&id.marker())?;
            delete(&RunFile::Cancel)?;
        }
    }
    Ok(())
}

/// Adds the runs that have ended since the first listing, and returns the resumable ones.
///
/// A backup that begins after this listing uses only their blobs, and packs that the inventory lacks.
fn add_later_runs(
    repository: &Repository,
    kept: &[Run],
    live: &mut LiveBlobs,
    packs: &Packs,
) -> Result<BTreeSet<RunId>> {
    let mut listing = repository.list_runs()?;
    // One listing can miss both a run that is removed meanwhile, and its successor.
    loop {
        let again = repository.list_runs()?;
        if std::mem::replace(&mut listing, again).keys().eq(listing.keys()) {
            break;
        }
    }
    for (id, files) in &listing {
        if files.is_resumable() && !files.has(RunFile::Cancel) && !ignores_backups() {
            return Err(RepositoryError::Running(*id));
        }
        if files.has_ended() && !kept.iter().any(|run| run.id == *id && run.record.is_some()) {
            add_live_run(repository, *id, live, packs)?;
        }
    }
    Ok(listing.into_iter().filter(|(_, files)| files.is_resumable() && !ignores_backups()).map(|(id, _)| id).collect())
}

/// Removes the reports about removed packs, replaced key files, and the files of killed writes. Returns the size of those.
fn remove_leftovers(
    repository: &Repository,
    inventory: &Inventory,
    live: &LiveBlobs,
    abandoned_after: Duration,
) -> Result<u64> {
    let mut names = Vec::new();
    for (pack, reports) in inventory.reports.iter().filter(|(pack, _)| !live.packs.contains_key(pack)) {
        if repository.storage.list_all(&pack.prefix())?.is_empty() {
            names.extend_from_slice(reports);
        }
    }
    let keys = KeyFiles::read(&*repository.storage)?;
    if keys.missing_copies() == 0 {
        names.extend(keys.damaged);
    }
    let mut bytes = 0;
    let limit_ms = Clock.unix_ms().saturating_sub(abandoned_after.as_millis() as u64);
    for folder in [KEYS, RUNS, FINISHED, PACKS, DAMAGE] {
        repository.storage.list(folder, &mut |file| {
            if file.name.contains(TEMPORARY_MARK) && file.modified_ms <= limit_ms {
                bytes += file.size;
                names.push(file.name);
            }
            true
        })?;
    }
    names.iter().try_for_each(|name| repository.storage.delete(name))?;
    Ok(bytes)
}

/// Returns whether both this machine's clock and the storage's say that a run has written nothing for [`UNFINISHED_KEPT_FOR`].
fn is_long_unused(files: &RunFiles, listing: &Listing) -> bool {
    let storage_ms = listing.values().next_back().map_or(0, |latest| latest.last_write_ms);
    !files.has_written_within(UNFINISHED_KEPT_FOR)
        && Duration::from_millis(storage_ms.saturating_sub(files.last_write_ms)) >= UNFINISHED_KEPT_FOR
}

fn ignores_backups() -> bool {
    is_planted("prune-ignores-running-backups")
}
