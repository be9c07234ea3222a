//! Says which runs a prune must keep, by the rules of the manual.

use std::{collections::BTreeSet, time::Duration};

use star_backup::repository::{PruneOptions, Retention, Run, RunState};

pub(super) const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// Monday, 2024-01-01, on which the model's time begins.
pub(super) const START_MS: u64 = 19_723 * DAY_MS;
/// The days on which the next months begin.
const MONTH_STARTS: [u64; 11] = [31, 60, 91, 121, 152, 182, 213, 244, 274, 305, 335];

/// Returns the options of a prune that keeps one run, and waits for no backup.
pub(super) fn only_the_last() -> PruneOptions {
    let mut options = PruneOptions::default();
    options.retention.last = 1;
    options.abandoned_after = Duration::ZERO;
    options
}

/// What a prune has found at its start.
pub(super) struct Plan {
    pub(super) options: PruneOptions,
    /// The runs with a record.
    pub(super) finished: Vec<String>,
    /// Those that the rules select among all runs.
    pub(super) of_all: BTreeSet<String>,
    /// Those that the rules select among the complete runs.
    pub(super) of_complete: BTreeSet<String>,
}

impl Plan {
    pub(super) fn new(options: PruneOptions, runs: &[Run]) -> Self {
        let finished = || runs.iter().filter(|run| run.record.is_some());
        let mut candidates: Vec<&Run> =
            finished().filter(|run| !options.remove.contains(&run.id.to_string())).collect();
        let of_all = select(options.retention, &candidates);
        candidates.retain(|run| run.state == RunState::Complete);
        let of_complete = select(options.retention, &candidates);
        Self { options, finished: finished().map(|run| run.id.to_string()).collect(), of_all, of_complete }
    }
}

/// Returns the selected ones of some runs, which are in ascending order.
fn select(retention: Retention, runs: &[&Run]) -> BTreeSet<String> {
    let day = |at: usize| (runs[at].header.as_ref().expect("a header").started_ms - START_MS) / DAY_MS;
    let rules: [(u32, &dyn Fn(usize) -> u64); 4] = [
        (retention.last, &|at| at as u64),
        (retention.daily, &day),
        (retention.weekly, &|at| day(at) / 7),
        (retention.monthly, &|at| MONTH_STARTS.partition_point(|start| *start <= day(at)) as u64),
    ];
    let is_selected = |at: &usize| {
        rules.iter().any(|(count, period)| {
            let later: BTreeSet<u64> = (at + 1..runs.len()).map(period).collect();
            !later.contains(&period(*at)) && later.len() < *count as usize
        })
    };
    let keeps_all = retention == Retention::default();
    (0..runs.len()).filter(|at| keeps_all || is_selected(at)).map(|at| runs[at].id.to_string()).collect()
}
