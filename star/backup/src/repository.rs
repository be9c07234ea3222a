//! A repository of encrypted, incremental backups, in a directory or on an S3 server. `DESIGN/repository.md` describes it.
//!
//! All calls block. No file changes after it is written, and only a prune removes files.

mod backup;
mod cipher;
mod error;
pub mod format;
pub mod fuzzing;
mod key_files;
pub(crate) mod manifest;
mod migrate;
mod names;
mod pack;
pub(crate) mod packs;
mod parallel;
mod prune;
mod retention;
mod runs;
mod search;
pub(crate) mod short_list;
pub mod storage;
mod verify;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use star_client::StarClient;
use tokio::runtime::Handle;

pub use self::{
    backup::{BackupEvent, BackupOptions},
    error::RepositoryError,
    names::RunId,
    prune::{PruneOptions, Pruned},
    retention::Retention,
    runs::{Run, RunState},
    search::{Search, Sighting},
    verify::{Finding, Verified, VerifyOptions},
};
use self::{
    cipher::{Cipher, PLAIN_BYTES_MAX},
    error::unless_removed,
    format::{Header, RunRecord, Segment, decode, encode},
    names::{FINISHED, HAS_TOMBSTONES, RUNS, RunFile},
    packs::Inventory,
    runs::{ABANDONED_AFTER, END_FILES, Listing, RunFiles, find_named, is_running},
    storage::Storage,
};

type Result<T, E = RepositoryError> = std::result::Result<T, E>;

/// An open repository. Clones share it.
#[derive(Clone)]
pub struct Repository {
    storage: Arc<dyn Storage>,
    cipher: Arc<Cipher>,
    /// The contents of its key files.
    locked_key: Arc<[u8]>,
}

/// All runs and packs of a repository.
struct Contents {
    /// Includes the runs of which only packs are left.
    listing: Listing,
    /// Newer than `listing`.
    inventory: Inventory,
    /// The removed runs that have packs, and no tombstone yet.
    unrecorded: BTreeSet<RunId>,
}

impl Repository {
    /// Creates a repository in an empty place.
    pub fn create(storage: Arc<dyn Storage>, passphrase: &str) -> Result<Self> {
        key_files::create(storage, passphrase)
    }

    /// Opens a repository. It writes nothing.
    pub fn open(storage: Arc<dyn Storage>, passphrase: &str) -> Result<Self> {
        key_files::open(storage, passphrase)
    }

    /// Returns the place of the repository, for messages.
    pub fn location(&self) -> String {
        self.storage.location()
    }

    /// Returns the same repository, reached in another way. That saves the slow check of the passphrase.
    #[must_use]
    pub fn with_storage(&self, storage: Arc<dyn Storage>) -> Self {
        Self { storage, ..self.clone() }
    }

    /// Backs up a cluster. Check [`RunRecord::is_complete`]. After any error, the next call resumes.
    ///
    /// It blocks this thread, while another one must drive the client's `runtime`. It only adds files.
    pub fn back_up(
        &self,
        client: &StarClient,
        runtime: &Handle,
        options: &BackupOptions,
        on_event: &mut dyn FnMut(BackupEvent<'_>),
    ) -> Result<(RunId, RunRecord)> {
        backup::run(self, client, runtime, options, on_event)
    }

    /// Verifies finished runs. It may run beside backups and prunes.
    pub fn verify(&self, options: &VerifyOptions, on_finding: &mut dyn FnMut(Finding<'_>)) -> Result<Verified> {
        verify::run(self, options, on_finding)
    }

    /// Removes runs and unused data. `on_progress` gets the number of packs that are done, and of all.
    ///
    /// It may be killed, and run beside other prunes. It fails with [`RepositoryError::Running`] beside a backup.
    pub fn prune(&self, options: &PruneOptions, on_progress: &mut dyn FnMut(u64, u64)) -> Result<Pruned> {
        prune::run(self, options, on_progress)
    }

    /// Describes all runs, the oldest first.
    pub fn runs(&self) -> Result<Vec<Run>> {
        let Contents { listing, inventory, .. } = self.read_contents()?;
        self.describe_runs(&listing, &inventory, ABANDONED_AFTER)
    }

    /// Returns the finished run with this name or number. For `None`, that is the latest one with all keys of `prefix`.
    ///
    /// It does not choose between the runs of several clusters.
    pub fn find_run(&self, name: Option<&str>, prefix: &str) -> Result<(RunId, RunRecord)> {
        let Some(name) = name else { return self.find_latest_run(None, prefix) };
        let listing = self.read_contents()?.listing;
        let id = find_named(listing.iter().filter(|(_, files)| files.has_ended()).map(|(id, _)| *id), name)?;
        Ok((id, self.read_record(id)?.ok_or(RepositoryError::RunDamaged(id))?))
    }

    /// Returns the latest run with all keys of `prefix`, among those that had ended by `until_ms`.
    pub fn find_latest_run(&self, until_ms: Option<u64>, prefix: &str) -> Result<(RunId, RunRecord)> {
        let listing = self.read_contents()?.listing;
        let mut latest = None::<(RunId, RunRecord)>;
        let mut has_others = false;
        for (id, files) in listing.iter().rev().filter(|(_, files)| files.has_ended() && !files.is_cancelled()) {
            let unclear = |reason: String| Err(RepositoryError::UnclearRun(reason));
            let record = match self.read_record(*id) {
                Ok(Some(record)) if until_ms.is_some_and(|until_ms| record.ended_ms > until_ms) => continue,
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
            (false, _) => RepositoryError::NoSuchRun(until_ms.map_or("yet", |_| "by that time").to_owned()),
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

    fn list_runs(&self) -> Result<Listing> {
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

    fn files_of_run(&self, run: RunId) -> Result<RunFiles> {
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
    fn describe_runs(&self, listing: &Listing, inventory: &Inventory, abandoned_after: Duration) -> Result<Vec<Run>> {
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
    fn read_record(&self, run: RunId) -> Result<Option<RunRecord>> {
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
    fn read_run_file<T: DeserializeOwned>(&self, run: RunId, file: RunFile) -> Result<Option<T>> {
        let name = file.name(run);
        let Some(message) = self.storage.get(&name, 0..PLAIN_BYTES_MAX)? else {
            return Err(RepositoryError::Removed(name));
        };
        Ok(self.cipher.decrypt(&name, &message).and_then(|plain| decode(&plain)))
    }

    /// Returns the size of the file.
    fn write_run_file(&self, run: RunId, file: RunFile, record: &impl Serialize) -> Result<u64> {
        let name = file.name(run);
        let message = self.cipher.encrypt(&name, &encode(record));
        let size = message.len() as u64;
        self.storage.put(&name, message.into())?;
        Ok(size)
    }

    /// Keeps a run from reporting success. The file is empty, so that it fits on a full disk.
    fn cancel(&self, run: RunId) -> Result<()> {
        Ok(self.storage.put(&RunFile::Cancel.name(run), Bytes::new())?)
    }

    /// Returns whether a prune has removed a run, or has begun to.
    pub fn is_pruned(&self, run: RunId) -> Result<bool> {
        self.has_file(&run.tombstone())
    }

    /// Makes a run unreadable instead of interrupted, if it has lost its records and its marker. The caller knows that it has finished.
    pub fn confirm_finished(&self, run: RunId) -> Result<()> {
        if self.files_of_run(run)?.lacks_outcome() {
            self.storage.put(&run.marker(), Bytes::new())?;
        }
        Ok(())
    }

    /// Returns whether a later run shares blobs with `run` that only its record can have named. A checkpoint names only values.
    fn was_parent(&self, run: RunId, listing: &Listing) -> Result<bool> {
        for (later, _) in listing.range(run..).filter(|(_, files)| files.has_ended()) {
            let Some(record) = unless_removed(self.read_record(*later))?.flatten() else { continue };
            if record.segments.iter().flat_map(Segment::blobs).any(|blob| blob.pack.run == run)
                || !listing[&run].has_checkpoint() && record.packs.iter().any(|(pack, ..)| pack.run == run)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn has_file(&self, name: &str) -> Result<bool> {
        Ok(self.storage.list_all(name)?.iter().any(|file| file.name == name))
    }

    /// Tells a pruned run from a lost one. A prune leaves a tombstone, so packs of a run without any other file show a loss.
    fn read_contents(&self) -> Result<Contents> {
        let mut listing = self.list_runs()?;
        let inventory = Inventory::read(self)?;
        let mut writers: BTreeSet<RunId> = inventory.files.iter().map(|file| file.name.id.run).collect();
        for run in &writers {
            let Some(files) = listing.get(run).filter(|files| files.lacks_outcome()).cloned() else { continue };
            // It may have written further files since the listing.
            if self.was_parent(*run, &listing)? && self.files_of_run(*run)? == files {
                listing.insert(*run, RunFiles { is_lost: true, ..files });
            }
        }
        writers.retain(|run| !listing.get(run).is_some_and(|files| files.has_ended() || files.is_resumable()));
        let mut unrecorded = BTreeSet::new();
        if !writers.is_empty() {
            if !self.has_file(HAS_TOMBSTONES)? {
                unrecorded = migrate::pruned_without_tombstones(self, &listing, &inventory, &writers)?;
            }
            for run in self.storage.list_all(FINISHED)?.iter().filter_map(|file| RunId::of_tombstone(&file.name)) {
                writers.remove(&run);
                unrecorded.remove(&run);
            }
        }
        for run in &writers - &unrecorded {
            // It may have begun since the listing, and even have been pruned.
            let files = self.files_of_run(run)?;
            if files.has_ended() || files.is_resumable() || self.is_pruned(run)? {
                continue;
            }
            if files.is_cancelled() {
                unrecorded.insert(run);
            } else {
                listing.insert(run, RunFiles { is_lost: true, ..files });
            }
        }
        Ok(Contents { listing, inventory, unrecorded })
    }

    /// Writes the tombstones of `runs`, which must include all of [`Contents::unrecorded`].
    fn record_removals(&self, runs: &BTreeSet<RunId>) -> Result<()> {
        runs.iter().try_for_each(|run| self.storage.put(&run.tombstone(), Bytes::new()))?;
        if !self.has_file(HAS_TOMBSTONES)? {
            self.storage.put(HAS_TOMBSTONES, Bytes::new())?;
        }
        Ok(())
    }
}
