//! Lists the runs of a repository, and reads and writes their files.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use star_core::Clock;

use super::{
    Repository, RepositoryError, Result, RunId,
    cipher::PLAIN_BYTES_MAX,
    error::unless_removed,
    format::{Header, RunRecord, decode, encode},
    names::{FINISHED, RUNS, RunFile},
    packs::Inventory,
    process,
    removals::Contents,
};

/// A run that has written no file for this long counts as killed. No data depends on that being true.
pub(super) const ABANDONED_AFTER: Duration = Duration::from_secs(600);
pub(super) const END_FILES: [RunFile; 2] = [RunFile::End(1), RunFile::End(2)];

/// The files that a run has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RunFiles {
    /// In ascending order.
    pub(super) files: Vec<RunFile>,
    pub(super) last_write_ms: u64,
    /// Whether it has finished, and has lost both copies of its record. [`Repository::files_of_run`] does not set this.
    pub(super) is_lost: bool,
}

pub(super) type Listing = BTreeMap<RunId, RunFiles>;

impl RunFiles {
    pub(super) fn has(&self, file: RunFile) -> bool {
        self.files.binary_search(&file).is_ok()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.is_lost || END_FILES.into_iter().any(|file| self.has(file))
    }

    pub(super) fn has_checkpoint(&self) -> bool {
        self.files.iter().any(|file| matches!(file, RunFile::Checkpoint(_)))
    }

    fn key(&self) -> Option<u32> {
        self.files.iter().find_map(|file| if let RunFile::Key(digest) = file { Some(*digest) } else { None })
    }

    /// Returns whether it has begun, and no file shows how it has ended. It runs, was killed, or has lost those files.
    pub(super) fn lacks_outcome(&self) -> bool {
        self.has(RunFile::Begin) && !self.has_outcome()
    }

    fn has_outcome(&self) -> bool {
        self.has_ended() || self.has(RunFile::Cancel)
    }

    /// Returns whether a prune may have removed its blobs. The second copy of the record shows that the first preceded every cancel.
    pub(super) fn is_cancelled(&self) -> bool {
        self.has(RunFile::Cancel) && !END_FILES.into_iter().all(|file| self.has(file))
    }

    /// Returns whether a backup may use the packs that this run has written. A prune then keeps them whole.
    pub(super) fn is_resumable(&self) -> bool {
        self.has(RunFile::Begin) && !self.has_ended()
    }

    pub(super) fn has_written_within(&self, duration: Duration) -> bool {
        u128::from(Clock.unix_ms().saturating_sub(self.last_write_ms)) < duration.as_millis()
    }
}

/// What has become of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunState {
    /// It has every selected object, and no damage is known.
    Complete,
    /// It could not read some objects, or a prune may have removed some while it was stopped.
    Incomplete,
    /// A pack that it needs is missing or damaged.
    Damaged,
    /// Both copies of its record are missing or damaged.
    Unreadable,
    /// It is in progress.
    Running,
    /// It has stopped early. The next backup resumes it.
    Interrupted,
}

/// A run of a repository.
#[derive(Clone, Debug)]
pub struct Run {
    /// Its name.
    pub id: RunId,
    /// What has become of it.
    pub state: RunState,
    /// `None` if it is damaged.
    pub header: Option<Header>,
    /// Its result, if it can be restored. From [`Repository::runs`], it lacks the manifest.
    pub record: Option<RunRecord>,
    /// See [`RunFile::Key`].
    pub(super) key: Option<u32>,
}

impl Repository {
    /// Describes all runs, the oldest first.
    pub fn runs(&self) -> Result<Vec<Run>> {
        let Contents { listing, inventory, .. } = self.read_contents()?;
        self.describe_runs(&listing, &inventory, ABANDONED_AFTER)
    }

    /// Returns the finished run with this name or number. For `None`, that is the latest one with all keys of `prefix`.
    ///
    /// It does not choose between the runs of several clusters.
    pub fn find_run(&self, name: Option<&str>, prefix: &str) -> Result<(RunId, RunRecord)> {
        let listing = self.read_contents()?.listing;
        if let Some(name) = name {
            let id = find_named(listing.iter().filter(|(_, files)| files.has_ended()).map(|(id, _)| *id), name)?;
            return Ok((id, self.read_record(id)?.ok_or(RepositoryError::RunDamaged(id))?));
        }
        let mut latest = None::<(RunId, RunRecord)>;
        let mut has_others = false;
        for (id, files) in listing.iter().rev().filter(|(_, files)| files.has_ended() && !files.is_cancelled()) {
            let unclear = |reason: String| Err(RepositoryError::UnclearRun(reason));
            let record = match self.read_record(*id) {
                Ok(Some(record)) => record,
                Ok(None) if latest.is_none() => {
                    return unclear(format!("both records of the latest run, {id}, are missing or damaged"));
                }
                Ok(None) | Err(RepositoryError::Removed(_)) => continue,
                Err(error) => return Err(error),
            };
            match &latest {
                _ if !prefix.starts_with(&record.header.prefix) => has_others = true,
                None => latest = Some((*id, record)),
                // The later one may be a backup of a restore that has not finished.
                Some((later_id, later)) if later.header.cluster != record.header.cluster => {
                    return unclear(format!("the latest run, {later_id}, is of another cluster than run {id}"));
                }
                Some((later_id, later)) if !later.totals.has_matches && record.totals.has_matches => {
                    return unclear(format!("the latest run, {later_id}, has no objects, unlike run {id}"));
                }
                Some((later_id, later)) if later.totals.lacks_records && !record.totals.lacks_records => {
                    return unclear(format!("the latest run, {later_id}, has no buckets or versions, unlike run {id}"));
                }
                Some((later_id, _))
                    if listing[later_id].key().zip(files.key()).is_some_and(|keys| keys.0 != keys.1) =>
                {
                    return unclear(format!(
                        "the latest run, {later_id}, was made with another client key than run {id}"
                    ));
                }
                Some(_) => {}
            }
        }
        latest.ok_or_else(|| match (has_others, prefix) {
            (false, _) => RepositoryError::NoSuchRun("yet".to_owned()),
            (true, "") => RepositoryError::UnclearRun("every run has only a part of the keys".to_owned()),
            (true, _) => RepositoryError::UnclearRun(format!("no run has all keys that start with {prefix:?}")),
        })
    }

    /// Returns the runs after `run` that have not finished.
    pub fn unfinished_after(&self, run: RunId) -> Result<Vec<RunId>> {
        let listing = self.list_runs()?;
        Ok(listing.into_iter().filter(|(id, files)| *id > run && files.is_resumable()).map(|(id, _)| id).collect())
    }

    /// Returns the state of one run, without reading the others.
    pub fn state_of(&self, run: RunId) -> Result<RunState> {
        let files = self.files_of_run(run)?;
        Ok(self.describe_run(run, &files, &Inventory::read(self)?, ABANDONED_AFTER)?.state)
    }

    /// Fails if a prune has removed a finished run.
    pub fn check_kept(&self, run: RunId) -> Result<()> {
        if self.files_of_run(run)?.has_ended() || !self.is_pruned(run)? || self.has_lost_record(run)? {
            return Ok(());
        }
        Err(RepositoryError::Removed(format!("run {run}")))
    }

    pub(super) fn list_runs(&self) -> Result<Listing> {
        let mut listing = self.list_runs_below(RUNS)?;
        for run in self.storage.list_all(FINISHED)?.iter().filter_map(|file| RunId::of_marker(&file.name)) {
            if !listing.get(&run).is_some_and(RunFiles::has_outcome) && self.has_lost_record(run)? {
                listing.entry(run).or_default().is_lost = true;
            }
        }
        Ok(listing)
    }

    /// Returns whether a finished run has no copy of its record, although no prune has removed it.
    ///
    /// A backup writes the marker after the first copy, and a prune deletes it first. So it must exist before and after the listing.
    fn has_lost_record(&self, run: RunId) -> Result<bool> {
        let has_marker = || self.has_file(&run.marker());
        Ok(has_marker()? && !self.files_of_run(run)?.has_outcome() && has_marker()?)
    }

    pub(super) fn files_of_run(&self, run: RunId) -> Result<RunFiles> {
        Ok(self.list_runs_below(&format!("{RUNS}{run}."))?.remove(&run).unwrap_or_default())
    }

    fn list_runs_below(&self, prefix: &str) -> Result<Listing> {
        let mut listing = Listing::new();
        self.storage.list(prefix, &mut |found| {
            if let Some((id, file)) = RunFile::parse(&found.name) {
                let run = listing.entry(id).or_default();
                run.files.push(file);
                run.last_write_ms = run.last_write_ms.max(found.modified_ms);
            }
            true
        })?;
        listing.values_mut().for_each(|run| run.files.sort());
        Ok(listing)
    }

    /// Describes the runs that still exist. `inventory` must be newer than `listing`.
    pub(super) fn describe_runs(
        &self,
        listing: &Listing,
        inventory: &Inventory,
        abandoned_after: Duration,
    ) -> Result<Vec<Run>> {
        let mut runs = Vec::new();
        for (id, files) in listing.iter().filter(|(_, files)| files.has_ended() || files.is_resumable()) {
            runs.extend(unless_removed(self.describe_run(*id, files, inventory, abandoned_after))?);
        }
        Ok(runs)
    }

    fn describe_run(
        &self,
        id: RunId,
        files: &RunFiles,
        inventory: &Inventory,
        abandoned_after: Duration,
    ) -> Result<Run> {
        let key = files.key();
        if !files.has_ended() {
            let header: Option<Header> = self.read_run_file(id, RunFile::Begin)?;
            let is_running = is_running(files, header.as_ref(), abandoned_after);
            return Ok(Run {
                id,
                state: if is_running { RunState::Running } else { RunState::Interrupted },
                header,
                record: None,
                key,
            });
        }
        let Some(mut record) = self.read_record(id)? else {
            return Ok(Run { id, state: RunState::Unreadable, header: None, record: None, key });
        };
        let state = if !record.packs.iter().all(|(pack, ..)| inventory.is_intact(*pack)) {
            RunState::Damaged
        } else if record.is_complete() && !files.is_cancelled() {
            RunState::Complete
        } else {
            RunState::Incomplete
        };
        record.segments = Vec::new();
        record.packs = Vec::new();
        Ok(Run { id, state, header: Some(record.header.clone()), record: Some(record), key })
    }

    /// Returns `None` if no copy is intact, and fails if a prune has removed the run.
    pub(super) fn read_record(&self, run: RunId) -> Result<Option<RunRecord>> {
        let mut is_damaged = false;
        for file in END_FILES {
            match self.read_run_file(run, file) {
                Ok(None) => is_damaged = true,
                Err(RepositoryError::Removed(_)) => {}
                record => return record,
            }
        }
        if is_damaged || !self.is_pruned(run)? || self.has_lost_record(run)? {
            return Ok(None);
        }
        Err(RepositoryError::Removed(format!("run {run}")))
    }

    /// Returns `None` if the file is damaged, and fails if it is missing.
    pub(super) fn read_run_file<T: DeserializeOwned>(&self, run: RunId, file: RunFile) -> Result<Option<T>> {
        let name = file.name(run);
        let Some(message) = self.storage.get(&name, 0..PLAIN_BYTES_MAX)? else {
            return Err(RepositoryError::Removed(name));
        };
        Ok(self.cipher.decrypt(&name, &message).and_then(|plain| decode(&plain)))
    }

    /// Returns the size of the file.
    pub(super) fn write_run_file(&self, run: RunId, file: RunFile, record: &impl Serialize) -> Result<u64> {
        let name = file.name(run);
        let message = self.cipher.encrypt(&name, &encode(record));
        let size = message.len() as u64;
        self.storage.put(&name, message.into())?;
        Ok(size)
    }

    /// Keeps a run from reporting success. The file is empty, so that it fits on a full disk.
    pub(super) fn cancel(&self, run: RunId) -> Result<()> {
        Ok(self.storage.put(&RunFile::Cancel.name(run), Bytes::new())?)
    }
}

/// Returns whether a run will probably write another file.
pub(super) fn is_running(files: &RunFiles, header: Option<&Header>, abandoned_after: Duration) -> bool {
    files.has(RunFile::Begin)
        && !files.has(RunFile::Cancel)
        && !files.has(END_FILES[1])
        && !files.is_lost
        && files.has_written_within(abandoned_after)
        && !header.and_then(|header| header.process.as_ref()).is_some_and(process::has_ended)
}

pub(super) fn find_named(runs: impl Iterator<Item = RunId>, name: &str) -> Result<RunId> {
    match runs.filter(|id| id.is_named(name)).collect::<Vec<_>>()[..] {
        [] => Err(RepositoryError::NoSuchRun(format!("{name:?}"))),
        [id] => Ok(id),
        [one, other, ..] => Err(RepositoryError::UnclearRun(format!("{name} is the number of both {one} and {other}"))),
    }
}
