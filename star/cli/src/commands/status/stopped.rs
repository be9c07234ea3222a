//! The advice for servers of this machine that do not run.

use star_core::{
    config::Config,
    health::{Assessment, ProblemKind},
};

use crate::{
    commands::s3::is_single_directory,
    restart::{FailureFile, path_word},
    status::ClusterStatus,
};

/// A part of the error with which a removed server exits.
const REMOVED: &str = "was removed from the cluster";

/// Returns the servers that do not answer and have recorded an error, each with that error and its next step.
pub(super) fn failures<'c>(cluster: &'c ClusterStatus, config: &Config) -> Vec<(&'c str, String)> {
    let stopped = cluster.servers.iter().filter(|line| line.own.is_none()).map(|line| line.name.as_str());
    let advice = |name| FailureFile::new(&config.service.directory, &config.cluster.name, name).advice();
    stopped.filter_map(|name| Some((name, advice(name)?))).collect()
}

/// Replaces the advice to start a server, if it has exited with an error or belongs to `star s3 --single`.
pub(super) fn name_next_steps(health: &mut Assessment, cluster: &ClusterStatus, config: &Config) {
    let directory = &config.service.directory;
    let failures = failures(cluster, config);
    health.replace_advice(|problem| {
        let is_total = problem.kind == ProblemKind::NoAnswer;
        let is_concerned = |name: &str| is_total || problem.servers.iter().any(|server| server == name);
        let (removed, failed): (Vec<_>, Vec<_>) =
            failures.iter().filter(|(name, _)| is_concerned(name)).partition(|(_, advice)| advice.contains(REMOVED));
        let stopped = cluster.servers.iter().filter(|line| line.own.is_none()).map(|line| line.name.as_str());
        let others: Vec<_> =
            stopped.filter(|name| is_concerned(name) && removed.iter().all(|one| one.0 != *name)).collect();
        // Undoing a removal needs a running cluster.
        match failed.first().or(removed.first().filter(|_| others.is_empty())) {
            None if problem.kind == ProblemKind::NoMajority && !removed.is_empty() => Some(format!(
                "start {}: {} was removed, so the servers that respond may be outdated. After a permanent loss, see \
                 `star server recover`",
                others.join(" and "),
                removed[0].0
            )),
            Some((name, advice)) => Some(format!("{name} has exited with an error: {advice}")),
            None => (is_total && problem.servers.is_empty() && is_single_directory(directory)).then(|| {
                format!("start it with `star s3 --single --data {}`, and your usual flags", path_word(directory))
            }),
        }
    });
}
