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
        let failure = failures.iter().find(|(name, _)| is_total || problem.servers.iter().any(|server| server == name));
        match failure {
            Some((name, advice)) => Some(format!("{name} has exited with an error: {advice}")),
            None => (is_total && problem.servers.is_empty() && is_single_directory(directory)).then(|| {
                format!("start it with `star s3 --single --data {}`, and your usual flags", path_word(directory))
            }),
        }
    });
}
