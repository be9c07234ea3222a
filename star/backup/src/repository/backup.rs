//! One run: copies what has changed in a cluster, and writes a manifest of everything.

mod cluster;
mod copier;
mod known;
mod session;
mod values;

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use star_client::{ClientError, StarClient};
use star_core::{Clock, planted::is_planted};
use tokio::runtime::Handle;

use self::{cluster::Cluster, copier::Copier, known::Known, session::Session};
use super::{
    Repository, RepositoryError, Result, RunId,
    error::unless_removed,
    format::{Header, RunRecord, StarHistory, Totals},
    key_files::replace_lost_key_files,
    manifest_writer::ManifestWriter,
    names::RunFile,
    packs::{Inventory, Packs},
    runs::{END_FILES, Listing, current_process},
};
use crate::{Flaw, cluster_state};

/// How many runs a backup begins, if the cluster may lose writes during each, or the repository a pack.
const RUNS_MAX: u32 = 3;

/// The settings of a backup into a repository.
#[derive(Clone, Debug)]
pub struct BackupOptions {
    /// Selects the keys with this prefix, and their S3 records.
    pub prefix: String,
    /// Fails with [`RepositoryError::NoMatch`] if the prefix selects nothing, or if the client key may not read S3 records.
    pub needs_match: bool,
    /// The id of the client key. Runs of different keys that may read only a part never displace each other.
    pub key_id: Option<String>,
    /// Bytes to save beside the objects.
    pub site: Option<Vec<u8>>,
    /// How long the cluster may fail without a break. After that, stars that cannot be listed are left out, and a read ends the run.
    pub stall_max: Duration,
    /// Once this is `true`, the run writes a checkpoint, and fails with [`RepositoryError::Interrupted`].
    pub stop: Arc<AtomicBool>,
    /// The run's time, in milliseconds since 1970. The default is the cluster's time.
    pub started_ms: Option<u64>,
    /// The most bytes of values that a kill can cost. It also costs at most a minute.
    pub checkpoint_bytes: u64,
}

impl Default for BackupOptions {
    fn default() -> Self {
        Self {
            prefix: String::new(),
            needs_match: false,
            key_id: None,
            site: None,
            stall_max: Duration::from_secs(15 * 60),
            stop: Arc::default(),
            started_ms: None,
            checkpoint_bytes: 128 << 20,
        }
    }
}

/// What a running backup reports.
#[derive(Debug)]
pub enum BackupEvent<'a> {
    /// A run has begun. Flaws of an earlier run of this backup no longer count.
    Began(RunId),
    /// It uses what this interrupted run has stored.
    Resumes(RunId),
    /// Its figures so far.
    Progress(Totals),
    /// The cluster has begun to fail with this error, and the run waits for it.
    Waiting(&'a ClientError),
    /// The run lacks something, and records that.
    Flaw(&'a Flaw),
}

/// See [`Repository::back_up`].
pub(super) fn run(
    repository: &Repository,
    client: &StarClient,
    runtime: &Handle,
    options: &BackupOptions,
    on_event: &mut dyn FnMut(BackupEvent<'_>),
) -> Result<(RunId, RunRecord)> {
    let _context = runtime.enter();
    let cluster = Cluster::new(client, runtime, options.stall_max);
    cluster.check_access(&options.prefix)?;
    replace_lost_key_files(repository)?;
    let mut runs = 0;
    loop {
        runs += 1;
        let (state, now_ms) = cluster.first_state(options, on_event)?;
        let header = Header {
            started_ms: options.started_ms.unwrap_or(now_ms),
            cluster: state.cluster.clone(),
            prefix: options.prefix.clone(),
            process: current_process(),
            stars: StarHistory::of_stars(&state),
        };
        // A run of which only packs are left must not stay the latest one.
        let last_writer = Inventory::read(repository)?.files.last().map(|file| file.name.id.run);
        let last = repository.list_runs()?.into_keys().next_back().max(last_writer);
        let id = RunId::after(last).map_err(RepositoryError::HighestRun)?;
        repository.write_run_file(id, RunFile::Begin, &header)?;
        on_event(BackupEvent::Began(id));
        let mut session = Session::new(repository, id, options, on_event);
        let copied = copy(repository, &cluster, &mut session, header).and_then(|mut record| {
            let loss = cluster_state::loss_between(&state, &cluster.state(&mut session)?);
            if let Some(loss) = loss {
                if runs < RUNS_MAX {
                    return Ok(None);
                }
                session.add_gap(&mut record.gaps, format!("{loss} during the run"));
            }
            Ok(Some(record))
        });
        match copied {
            Ok(Some(record)) => {
                if let Some(key_id) = options.key_id.as_ref().filter(|_| record.totals.lacks_records) {
                    let digest = u128::from_le_bytes(repository.cipher.digest(key_id.as_bytes())) as u32;
                    repository.storage.put(&RunFile::Key(digest).name(id), Bytes::new())?;
                }
                return finish(repository, id, &record).map(|()| (id, record));
            }
            Ok(None) => session.abandon()?,
            // The next run knows of the damage from its start.
            Err(RepositoryError::Lost(_)) if runs < RUNS_MAX => session.abandon()?,
            Err(error) => {
                // Without that, the run counts as killed.
                let _ = session.abandon();
                return Err(error);
            }
        }
    }
}

/// Stores all blobs of a run, and returns its record.
fn copy(repository: &Repository, cluster: &Cluster, session: &mut Session<'_>, header: Header) -> Result<RunRecord> {
    let began = Clock.now();
    // Only what is listed after the run's first file is safe from a prune.
    let mut listing = repository.list_runs()?;
    listing.remove(&session.id);
    let packs = Packs::new(repository);
    let mut inventory = Inventory::read(repository)?;
    let parent = choose_parent(repository, &listing, &header)?;
    if let Some(parent) = &parent {
        check_changed_packs(repository, parent, &mut inventory, &packs, session)?;
    }
    let (segments, used, mut record) = Known::with_temporary_file(session.id, &header, &inventory, |known| {
        known.load(repository, &listing, parent.as_ref(), &packs, session)?;
        let manifest = ManifestWriter::new(parent.map_or_default(|parent| parent.segments));
        Copier::new(cluster, session, known, &packs, manifest).copy_all(header.clone())
    })?;
    let Totals { has_matches, lacks_records, .. } = session.totals;
    if session.options.needs_match && (lacks_records || !has_matches && record.gaps.is_empty()) {
        return Err(RepositoryError::NoMatch(header.prefix));
    }
    session.writer.flush()?;
    let mut latest = Inventory::read(repository)?;
    latest.report(repository, packs.take_damaged())?;
    for pack in used {
        let listed = latest.files_of(pack).to_vec();
        let files = if listed.is_empty() { packs.list(pack)? } else { listed };
        let is_reported = latest.reports.contains_key(&pack) && !is_planted("backup-ignores-damage");
        let Some(file) = files.iter().find(|file| file.has_its_size).filter(|_| !is_reported) else {
            return Err(RepositoryError::Lost(format!("pack {pack} during the run")));
        };
        // The next run must also check a file that has changed during this one.
        let file = inventory.files_of(pack).iter().find(|old| old.name == file.name).unwrap_or(file);
        record.packs.push((pack, file.name.tag, file.stamp));
    }
    record.segments = segments;
    record.totals = session.totals();
    record.site.clone_from(&session.options.site);
    record.ended_ms = header.started_ms + Clock.now().since(began).as_millis() as u64;
    Ok(record)
}

/// Returns the latest run with the same keys, or else with some of them.
fn choose_parent(repository: &Repository, listing: &Listing, header: &Header) -> Result<Option<RunRecord>> {
    let mut fallback = None;
    for (id, _) in listing.iter().rev().filter(|(_, files)| files.has_ended() && !files.is_cancelled()) {
        let Some(record) = unless_removed(repository.read_record(*id))?.flatten() else { continue };
        let Header { cluster, prefix, .. } = &record.header;
        if *prefix == header.prefix && *cluster == header.cluster && record.totals.has_matches {
            return Ok(Some(record));
        }
        if (header.prefix.starts_with(prefix) || prefix.starts_with(&header.prefix)) && record.totals.has_matches {
            fallback.get_or_insert(record);
        }
    }
    Ok(fallback)
}

/// Reads the packs whose files were written again since `parent`, and records their damage.
fn check_changed_packs(
    repository: &Repository,
    parent: &RunRecord,
    inventory: &mut Inventory,
    packs: &Packs,
    session: &mut Session<'_>,
) -> Result<()> {
    for (pack, tag, stamp) in &parent.packs {
        let changed = inventory.files_of(*pack).iter().find(|file| file.name.tag == *tag && file.stamp != *stamp);
        if let Some(name) = changed.map(|file| file.name).filter(|_| inventory.is_intact(*pack)) {
            if unless_removed(packs.scan(name, |_, _| {}))? == Some(false) {
                inventory.report(repository, [*pack])?;
            }
            session.tick()?;
        }
    }
    Ok(())
}

/// Writes the record. A prune that has cancelled the run before that may have removed its blobs.
fn finish(repository: &Repository, id: RunId, record: &RunRecord) -> Result<()> {
    let check = || {
        let files = repository.files_of_run(id)?;
        if files.is_cancelled() || !files.has(RunFile::Begin) && !files.has_ended() {
            return Err(RepositoryError::Cancelled(id));
        }
        Ok(())
    };
    check()?;
    repository.write_run_file(id, END_FILES[0], record)?;
    repository.storage.put(&id.marker(), Bytes::new())?;
    check()?;
    repository.write_run_file(id, END_FILES[1], record)?;
    check()
}
