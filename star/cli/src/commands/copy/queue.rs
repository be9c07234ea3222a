//! Runs the jobs of a copy concurrently, with limits on their number and their memory.

use std::sync::Arc;

use star::ErrorCode;
use tokio::task::JoinSet;

use super::{
    job::{Context, Job, Outcome},
    report::Report,
};
use crate::{
    error::{CliError, CliResult},
    output,
};

/// The most bytes that the running jobs buffer together. A larger job runs alone.
const BUFFER_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug)]
pub(super) struct Queue {
    pub(super) context: Arc<Context>,
    pub(super) report: Report,
    running: JoinSet<(Job, Result<Outcome, CliError>)>,
    jobs_max: usize,
    buffer_bytes: u64,
    value_bytes_max: u64,
    /// Blocked downloads that wait for deletes. `None` if they are skipped at once.
    deferred: Option<Vec<Job>>,
}

impl Queue {
    pub(super) fn new(context: Arc<Context>, jobs_max: usize, report: Report) -> Self {
        let value_bytes_max = context.client.value_bytes_max() as u64;
        Self { context, report, running: JoinSet::new(), jobs_max, buffer_bytes: 0, value_bytes_max, deferred: None }
    }

    /// Starts a job as soon as the limits allow. Fails if an earlier job has an error that all jobs would have.
    pub(super) async fn push(&mut self, job: Job) -> Result<(), CliError> {
        let job_bytes = job.buffer_bytes(self.value_bytes_max);
        while self.running.len() >= self.jobs_max
            || (!self.running.is_empty() && self.buffer_bytes + job_bytes > BUFFER_BYTES_MAX)
        {
            self.join_one().await?;
        }
        self.buffer_bytes += job_bytes;
        let context = Arc::clone(&self.context);
        self.running.spawn(async move {
            let result = Box::pin(job.run(&context)).await;
            (job, result)
        });
        Ok(())
    }

    /// Waits for all running jobs.
    pub(super) async fn drain(&mut self) -> Result<(), CliError> {
        while !self.running.is_empty() {
            self.join_one().await?;
        }
        Ok(())
    }

    /// Keeps blocked downloads for [`Self::retry_blocked`], instead of skipping them.
    pub(super) fn defer_blocked(&mut self) {
        self.deferred = Some(Vec::new());
    }

    pub(super) async fn retry_blocked(&mut self) -> Result<(), CliError> {
        for job in self.deferred.take().unwrap_or_default() {
            if self.context.dry_run { self.report.copied(&job, job.size()) } else { self.push(job).await? }
        }
        Ok(())
    }

    /// Cancels the jobs that still run after an error, and prints the summary.
    pub(super) async fn finish(mut self, result: Result<(), CliError>) -> CliResult {
        self.context.interrupt.raise();
        while !self.running.is_empty() {
            // `result` has the first error.
            let _ = self.join_one().await;
        }
        self.report.finish(result)
    }

    async fn join_one(&mut self) -> Result<(), CliError> {
        let Some(joined) = self.running.join_next().await else { return Ok(()) };
        let (job, result) = joined?;
        self.buffer_bytes -= job.buffer_bytes(self.value_bytes_max);
        match (result, &mut self.deferred) {
            (Ok(Outcome::Copied(bytes)), _) => self.report.copied(&job, bytes),
            (Ok(Outcome::Deleted), _) => self.report.deleted(&job),
            (Ok(Outcome::Unchanged), _) => self.report.unchanged(),
            (Ok(Outcome::Vanished), _) if matches!(job, Job::DeleteObject { .. }) => {}
            (Ok(Outcome::Vanished), _) => self.report.skipped(&job.subject(), "it was deleted during the copy"),
            (Ok(Outcome::Blocked(_)), Some(deferred)) => deferred.push(job),
            (Ok(Outcome::Blocked(reason) | Outcome::Unsupported(reason)), _) => {
                self.report.skipped(&job.subject(), &reason);
            }
            (Err(error), _) if error.is_interrupted() => return Err(error),
            (Err(error), _) if affects_all_jobs(&error) => {
                return Err(error.context(format!("stopped at {}", output::printable(&job.subject()))));
            }
            (Err(error), _) => self.report.failed(&job.subject(), &error.message()),
        }
        Ok(())
    }
}

/// Returns whether the cluster is unreachable, full or too old.
fn affects_all_jobs(error: &CliError) -> bool {
    use ErrorCode::{BadRequest, Damaged, Incomplete, Replaced, TooLarge};
    let of_one_object = [BadRequest, Damaged, Incomplete, Replaced, TooLarge];
    error.client_error().is_some_and(|error| !of_one_object.iter().any(|code| error.has_code(*code)))
}
