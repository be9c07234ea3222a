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
        let misdated = take_misdated(options.retention, &mut candidates);
        let of_all = &select(options.retention, &candidates) | &misdated;
        candidates.retain(|run| run.state == RunState::Complete);
        let of_complete = select(options.retention, &candidates);
        Self { options, finished: finished().map(|run| run.id.to_string()).collect(), of_all, of_complete }
    }
}

fn start_of(run: &Run) -> u64 {
    run.header.as_ref().expect("a header").started_ms
}

/// Removes and returns the runs that began before a run with a lower number. Rules about dates keep them, and do not count them.
///
/// A backup gets such a date if it is paused before it has a number.
fn take_misdated(retention: Retention, runs: &mut Vec<&Run>) -> BTreeSet<String> {
    let has_dates = retention.daily + retention.weekly + retention.monthly > 0;
    let mut latest_ms = 0;
    let is_misdated = |run: &mut &Run| {
        latest_ms = latest_ms.max(start_of(run));
        has_dates && start_of(run) < latest_ms
    };
    runs.extract_if(.., is_misdated).map(|run| run.id.to_string()).collect()
}

/// Returns the selected ones of some runs, which are in ascending order.
fn select(retention: Retention, runs: &[&Run]) -> BTreeSet<String> {
    let times: Vec<u64> = runs.iter().map(|run| start_of(run)).collect();
    let gap = |at: usize| if at == 0 { 0 } else { times[at].saturating_sub(times[at - 1]) };
    let is_jump = |at: &usize| is_recent(&times, *at) && gap(*at) > DAY_MS * 26 / 24 && gap(*at) > 2 * gap(*at - 1);
    let before_jump = &times[..(0..runs.len()).rfind(is_jump).unwrap_or(0)];
    let is_selected = |at: &usize| {
        retention == Retention::default()
            || runs.len() - at <= retention.last as usize
            || [&times, before_jump].iter().any(|times| *at < times.len() && is_kept_by_date(retention, times, *at))
    };
    (0..runs.len()).filter(is_selected).map(|at| runs[at].id.to_string()).collect()
}

fn is_recent(times: &[u64], at: usize) -> bool {
    times[times.len() - 1].saturating_sub(times[at]) < 2 * DAY_MS
}

fn is_kept_by_date(retention: Retention, times: &[u64], at: usize) -> bool {
    let day = |at: usize| (times[at] - START_MS) / DAY_MS;
    let rules: [(u32, &dyn Fn(usize) -> u64); 3] = [
        (retention.daily, &day),
        (retention.weekly, &|at| day(at) / 7),
        (retention.monthly, &|at| MONTH_STARTS.partition_point(|start| *start <= day(at)) as u64),
    ];
    retention.daily > 0 && is_recent(times, at)
        || rules.iter().any(|(count, period)| {
            let later: BTreeSet<u64> = (at + 1..times.len()).map(period).collect();
            !later.contains(&period(at)) && later.len() < *count as usize
        })
}
