//! Compares a repository with the cluster's record of its last backups, which `star status` shows.

use std::time::Duration;

use star::{ClientError, StarClient};
use star_admin::backups::{self, Problem, RecordedRun};
use star_backup::repository::{PruneOptions, Repository, RunId, RunState};
use star_core::ErrorCode;
use tokio::{runtime::Runtime, task::spawn_blocking};

use crate::{
    args::{ConnectArgs, GlobalArgs, TransportArg},
    connection,
    error::CliError,
    output,
};

const CONNECT: ConnectArgs = ConnectArgs { timeout: Duration::from_secs(5), transport: TransportArg::Tcp };

const UNRECORDED: &str = "`star status` will not show this result";

/// The runs of one repository that the cluster has recorded.
struct Recorded {
    client: StarClient,
    runtime: Runtime,
    runs: Vec<RecordedRun>,
}

impl Recorded {
    fn read(global: &GlobalArgs, connect: &ConnectArgs, location: &str) -> Result<Self, CliError> {
        let runtime = connection::runtime()?;
        let client = runtime.block_on(connection::client(global, connect))?;
        let runs = runtime.block_on(backups::recorded_runs(&client, location))?;
        Ok(Self { client, runtime, runs })
    }

    fn update(&self, location: &str, problem_of: impl Fn(&RecordedRun) -> Option<Problem>) -> Result<(), CliError> {
        for old in &self.runs {
            let checked = RecordedRun { problem: problem_of(old), ..old.clone() };
            if checked.problem != old.problem {
                self.runtime.block_on(backups::record_problem(&self.client, location, &checked))?;
            }
        }
        Ok(())
    }
}

/// Records in the cluster which of its last runs are damaged or gone. `flawed` are those in which the caller has met damage.
///
/// Returns the runs that are gone although no prune has removed them. The cluster may be lost or elsewhere, so that is only a warning.
pub(crate) fn update(global: &GlobalArgs, repository: &Repository, flawed: &[RunId]) -> Result<Vec<RunId>, CliError> {
    let location = repository.location();
    // The record comes first, so that the listing has every run that it names.
    let recorded = match Recorded::read(global, &CONNECT, &location) {
        Ok(recorded) => recorded,
        Err(error) => {
            warn(
                "a last run that has lost all its files goes unnoticed, and `star status` will show no damage",
                &error,
            );
            return Ok(Vec::new());
        }
    };
    let runs = repository.runs()?;
    let problem_of = |recorded: &RecordedRun| match runs.iter().find(|run| run.id.is_named(&recorded.run)) {
        Some(run) if run.state == RunState::Complete && !flawed.contains(&run.id) => None,
        Some(_) => Some(Problem::Damaged),
        None => Some(Problem::Missing),
    };
    recorded.update(&location, problem_of).unwrap_or_else(|error| warn(UNRECORDED, &error));
    let mut gone = Vec::new();
    let missing = recorded.runs.iter().filter(|run| problem_of(run) == Some(Problem::Missing));
    for run in missing.filter_map(|missing| RunId::parse(&missing.run)) {
        if !repository.is_pruned(run)? {
            gone.push(run);
        }
    }
    Ok(gone)
}

/// Records in the cluster that no run of a repository can be read.
pub(super) fn mark_all(global: &GlobalArgs, location: &str, problem: Problem) {
    Recorded::read(global, &CONNECT, location)
        .and_then(|recorded| recorded.update(location, |_| Some(problem)))
        .unwrap_or_else(|error| warn(UNRECORDED, &error));
}

/// Adds the cluster's time and its recorded runs to the options of a prune.
pub(super) fn add_to_prune(global: &GlobalArgs, location: &str, options: &mut PruneOptions) {
    let result = Recorded::read(global, &CONNECT, location).and_then(|recorded| {
        options.recorded = recorded.runs.iter().filter_map(|run| RunId::parse(&run.run)).collect();
        options.cluster_ms = Some(recorded.runtime.block_on(recorded.client.time())?.reached_ms);
        Ok(())
    });
    result.unwrap_or_else(|error| warn("the prune checks the runs' dates only by this machine's clock", &error));
}

/// Marks the recorded runs as finished in the repository, before a new run replaces the cluster's record of them.
pub(super) async fn confirm_finished(client: &StarClient, repository: &Repository) -> Result<(), CliError> {
    let recorded = backups::recorded_runs(client, &repository.location()).await?;
    let repository = repository.clone();
    let mut runs = recorded.into_iter().filter_map(|run| RunId::parse(&run.run));
    Ok(spawn_blocking(move || runs.try_for_each(|run| repository.confirm_finished(run))).await??)
}

/// Fails if the cluster has recorded a later run than `chosen` with the keys of `prefix`, which the repository has lost.
///
/// It also fails if the record cannot be read. A new cluster has an empty one.
pub(crate) fn check_latest(
    global: &GlobalArgs,
    connect: &ConnectArgs,
    repository: &Repository,
    chosen: RunId,
    prefix: &str,
) -> Result<(), CliError> {
    let recorded = Recorded::read(global, connect, &repository.location()).map_err(|error| {
        match error.client_error() {
            // Then --run cannot help, and the error has its own advice.
            Some(ClientError::NoCluster { .. }) => error,
            Some(cause) if cause.has_code(ErrorCode::Forbidden) => error.context("a restore needs an admin key"),
            _ => error
                .context(format!("cannot check in the cluster that run {chosen} is the latest one"))
                .hint(format!("nothing was restored. Try again, or skip this check with --run {chosen}")),
        }
    })?;
    let covering = recorded.runs.iter().filter(|run| prefix.starts_with(&run.prefix));
    for later in covering.filter_map(|run| RunId::parse(&run.run)).filter(|run| *run > chosen) {
        if !repository.is_pruned(later)? {
            return Err(CliError::new(format!("the repository has lost the later run {later}, which the cluster has recorded"))
                .hint(format!("nothing was restored. Use a complete copy of the repository, or accept the older state with --run {chosen}")));
        }
    }
    Ok(())
}

/// Prints the consequence of a failed request for the cluster's record.
pub(super) fn warn(consequence: &str, error: &CliError) {
    output::note(format!("warning: {consequence}, because the cluster's record is unavailable: {}", error.message()));
}
