//! Chooses the runs that a prune keeps.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Datelike};
use star_core::planted::is_planted;

use super::{Run, RunId, RunState, format::RunRecord};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// How many runs stay. A run stays if any rule selects it, and all stay if every number is 0.
///
/// A rule selects the last run of each of the latest periods that have one. Periods are in UTC, and weeks start on Monday.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// The latest runs.
    pub last: u32,
    /// The number of days.
    pub daily: u32,
    /// The number of weeks.
    pub weekly: u32,
    /// The number of months.
    pub monthly: u32,
}

/// A run displaces none of a higher quality, which may have the only copy of an object or a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Quality {
    Flawed,
    AllObjects,
    WholeSite,
}

fn month(time_ms: u64) -> u64 {
    DateTime::from_timestamp_millis(time_ms as i64).map_or(0, |time| time.year() as u64 * 12 + u64::from(time.month0()))
}

impl Retention {
    /// Returns the finished runs that stay. Runs of different clusters, prefixes or rights never displace each other.
    pub(super) fn select<'a>(
        self,
        runs: impl Iterator<Item = &'a Run>,
        has_whole_site: fn(&RunRecord) -> bool,
    ) -> BTreeSet<RunId> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (run, record) in runs.filter_map(|run| Some((run, run.record.as_ref()?))) {
            let is_good = (run.state == RunState::Complete || is_planted("prune-counts-damaged-runs"))
                && record.totals.has_matches;
            let quality = match (is_good, has_whole_site(record)) {
                (false, _) => Quality::Flawed,
                (true, false) => Quality::AllObjects,
                (true, true) => Quality::WholeSite,
            };
            let group = (&record.header.cluster, &record.header.prefix, record.totals.lacks_records);
            groups.entry(group).or_default().push((run.id, record.header.started_ms, quality));
        }
        groups.into_values().flat_map(|group| self.select_in_group(&group)).collect()
    }

    /// Each run has its time and its quality. If all are flawed, each may have an object that the others lack.
    fn select_in_group<Id: Copy>(self, ascending: &[(Id, u64, Quality)]) -> Vec<Id> {
        if ascending.iter().all(|run| run.2 == Quality::Flawed) || self == Self::default() {
            return ascending.iter().map(|run| run.0).collect();
        }
        let among = |least: Quality| {
            let runs = ascending.iter().rev().filter(|run| run.2 >= least);
            self.apply(&runs.map(|(id, time_ms, _)| (*id, *time_ms)).collect::<Vec<_>>())
        };
        [Quality::Flawed, Quality::AllObjects, Quality::WholeSite].into_iter().flat_map(among).collect()
    }

    fn apply<Id: Copy>(self, descending: &[(Id, u64)]) -> Vec<Id> {
        let mut kept: Vec<Id> = descending.iter().take(self.last as usize).map(|(id, _)| *id).collect();
        let day: fn(u64) -> u64 = |time_ms| time_ms / DAY_MS;
        // The first day of 1970 was a Thursday.
        let week: fn(u64) -> u64 = |time_ms| (time_ms / DAY_MS + 3) / 7;
        for (count, period) in [(self.daily, day), (self.weekly, week), (self.monthly, month)] {
            let mut seen = BTreeSet::new();
            let lasts = descending.iter().filter(|(_, time_ms)| seen.insert(period(*time_ms)));
            kept.extend(lasts.take(count as usize).map(|(id, _)| *id));
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the kept ones of two runs a day, numbered from Monday, 2024-01-01.
    fn kept(retention: Retention, count: u64, is_good: impl Fn(u64) -> bool) -> Vec<u64> {
        let quality = |id| if is_good(id) { Quality::WholeSite } else { Quality::Flawed };
        let runs: Vec<_> = (0..count).map(|id| (id, 19_723 * DAY_MS + id * DAY_MS / 2, quality(id))).collect();
        retention.select_in_group(&runs).into_iter().collect::<BTreeSet<_>>().into_iter().collect()
    }

    #[test]
    fn the_last_run_of_each_period_stays() {
        let none = Retention::default();
        assert_eq!(kept(none, 3, |_| true), [0, 1, 2]);
        assert_eq!(kept(Retention { last: 2, ..none }, 80, |_| true), [78, 79]);
        assert_eq!(kept(Retention { daily: 3, ..none }, 79, |_| true), [75, 77, 78]);
        assert_eq!(kept(Retention { weekly: 3, ..none }, 80, |_| true), [55, 69, 79]);
        assert_eq!(kept(Retention { daily: 2, monthly: 5, ..none }, 80, |_| true), [61, 77, 79]);
    }

    #[test]
    fn bad_runs_displace_no_good_one() {
        let two = Retention { last: 2, ..Retention::default() };
        assert_eq!(kept(two, 9, |id| id < 4), [2, 3, 7, 8]);
        assert_eq!(kept(two, 4, |_| false), [0, 1, 2, 3]);
    }
}
