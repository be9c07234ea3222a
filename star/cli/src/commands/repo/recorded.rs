//! Compares a repository with the cluster's record of its last backups, which `star status` shows.

use std::time::Duration;

use star::StarClient;
use star_admin::backups::{self, Problem, RecordedRun};
use star_backup::repository::{Repository, RunId, RunState};
use tokio::runtime::Runtime;

use crate::{
    args::{ConnectArgs, GlobalArgs, TransportArg},
    connection,
    error::CliError,
    output,
};

const CONNECT: ConnectArgs = ConnectArgs { timeout: Duration::from_secs(5), transport: TransportArg::Tcp };

/// The runs of one repository that the cluster has recorded.
struct Recorded {
    client: StarClient,
    runtime: Runtime,
    runs: Vec<RecordedRun>,
}

impl Recorded {
    fn read(global: &GlobalArgs, location: &str) -> Result<Self, CliError> {
        let runtime = connection::runtime()?;
        let client = runtime.block_on(connection::client(global, &CONNECT))?;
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
/// Returns the runs that are gone although no prune has removed them. The cluster may be lost or elsewhere, so that is no error.
pub(crate) fn update(global: &GlobalArgs, repository: &Repository, flawed: &[RunId]) -> Result<Vec<RunId>, CliError> {
    let location = repository.location();
    // The record comes first, so that the listing has every run that it names.
    let recorded = match Recorded::read(global, &location) {
        Ok(recorded) => recorded,
        Err(error) => {
            if !flawed.is_empty() {
                warn(&error);
            }
            return Ok(Vec::new());
        }
    };
    let runs = repository.runs()?;
    let problem_of = |recorded: &RecordedRun| match runs.iter().find(|run| run.id.is_named(&recorded.run)) {
        Some(run) if run.state == RunState::Complete && !flawed.contains(&run.id) => None,
        Some(_) => Some(Problem::Damaged),
        None => Some(Problem::Missing),
    };
    recorded.update(&location, problem_of).unwrap_or_else(|error| warn(&error));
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
    // The caller reports its own error, and its cause may be a mistyped place.
    let _ = Recorded::read(global, location).and_then(|recorded| recorded.update(location, |_| Some(problem)));
}

/// Fails if the cluster has recorded a later run than `chosen` with the keys of `prefix`, which the repository has lost.
pub(crate) fn check_latest(
    global: &GlobalArgs,
    repository: &Repository,
    chosen: RunId,
    prefix: &str,
) -> Result<(), CliError> {
    // A new cluster has no record, and a key without admin rights cannot restore.
    let Ok(recorded) = Recorded::read(global, &repository.location()) else { return Ok(()) };
    let covering = recorded.runs.iter().filter(|run| prefix.starts_with(&run.prefix));
    for later in covering.filter_map(|run| RunId::parse(&run.run)).filter(|run| *run > chosen) {
        if !repository.is_pruned(later)? {
            return Err(CliError::new(format!("the repository has lost the later run {later}, which the cluster has recorded"))
                .hint(format!("nothing was restored. Use a complete copy of the repository, or accept the older state with --run {chosen}")));
        }
    }
    Ok(())
}

fn warn(error: &CliError) {
    output::note(format!("warning: `star status` will not show this damage: {}", error.message()));
}
