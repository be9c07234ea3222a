//! Chooses the runs that a prune keeps.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Datelike};
use star_core::planted::is_planted;

use super::{Run, RunId, RunState, format::RunRecord};

const HOUR_MS: u64 = 60 * 60 * 1000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The daily rule also keeps all runs that began within this time before the latest one.
const RECENT_MS: u64 = 2 * DAY_MS;
/// Clocks that differ by less count as equal.
const SKEW_MS_MAX: u64 = HOUR_MS;
/// A shorter time between two runs is never taken for the jump of a clock.
const JUMP_MS_MIN: u64 = 26 * HOUR_MS;

/// How many runs stay. A run stays if any rule selects it, and all stay if every number is 0.
///
/// A rule selects the last run of each of the latest periods that have one. Periods are in UTC, and weeks start on Monday.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// The latest runs.
    pub last: u32,
    /// The number of days. Unless it is 0, all runs of the two days up to the latest one stay too.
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

/// The finished runs that stay.
pub(super) struct Selection {
    pub(super) selected: BTreeSet<RunId>,
    /// Those of them that stay because their dates cannot be right.
    pub(super) misdated: BTreeSet<RunId>,
}

/// Removes and returns the runs that are dated in the future, or before an earlier run.
fn take_misdated<Id>(ascending: &mut Vec<(Id, u64, Quality)>, now_ms: u64) -> Vec<Id> {
    let mut latest_ms = 0;
    let is_misdated = |(_, time_ms, _): &mut (Id, u64, Quality)| {
        let is_wrong = time_ms.saturating_sub(SKEW_MS_MAX) > now_ms || *time_ms + SKEW_MS_MAX < latest_ms;
        if !is_wrong {
            latest_ms = latest_ms.max(*time_ms);
        }
        is_wrong
    };
    ascending.extract_if(.., is_misdated).map(|run| run.0).collect()
}

/// Returns the number of runs after an unusual gap that ended in the last two days. A clock that has jumped ahead looks like that.
fn count_after_jump<Id>(descending: &[(Id, u64)]) -> Option<usize> {
    let gap_before = |at: usize| Some(descending.get(at)?.1.saturating_sub(descending.get(at + 1)?.1));
    let is_jump = |at: &usize| gap_before(*at) > Some(JUMP_MS_MIN.max(2 * gap_before(at + 1).unwrap_or(0)));
    (0..recent(descending).count()).find(is_jump).map(|at| at + 1)
}

/// Returns the runs of the two days up to the latest one.
fn recent<Id>(descending: &[(Id, u64)]) -> impl Iterator<Item = &(Id, u64)> {
    descending.iter().take_while(|(_, time_ms)| time_ms + RECENT_MS > descending[0].1)
}

fn month(time_ms: u64) -> u64 {
    DateTime::from_timestamp_millis(time_ms as i64).map_or(0, |time| time.year() as u64 * 12 + u64::from(time.month0()))
}

impl Retention {
    /// Returns the finished runs that stay. Runs of different clusters, prefixes or narrow client keys never displace each other.
    pub(super) fn select<'a>(
        self,
        runs: impl Iterator<Item = &'a Run>,
        has_whole_site: fn(&RunRecord) -> bool,
        now_ms: u64,
    ) -> Selection {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (run, record) in runs.filter_map(|run| Some((run, run.record.as_ref()?))) {
            let is_good = (run.state == RunState::Complete || is_planted("prune-counts-damaged-runs"))
                && record.totals.has_matches;
            let quality = match (is_good, has_whole_site(record)) {
                (false, _) => Quality::Flawed,
                (true, false) => Quality::AllObjects,
                (true, true) => Quality::WholeSite,
            };
            let group = (&record.header.cluster, &record.header.prefix, record.totals.lacks_records, run.key);
            groups.entry(group).or_default().push((run.id, record.header.started_ms, quality));
        }
        let mut misdated = BTreeSet::new();
        if self.daily.max(self.weekly).max(self.monthly) > 0 {
            groups.values_mut().for_each(|group| misdated.extend(take_misdated(group, now_ms)));
        }
        let selected = groups.values().flat_map(|group| self.select_in_group(group)).chain(misdated.iter().copied());
        Selection { selected: selected.collect(), misdated }
    }

    /// Each run has its time and its quality. If all are flawed, each may have an object that the others lack.
    fn select_in_group<Id: Copy>(self, ascending: &[(Id, u64, Quality)]) -> Vec<Id> {
        if ascending.iter().all(|run| run.2 == Quality::Flawed) || self == Self::default() {
            return ascending.iter().map(|run| run.0).collect();
        }
        let among = |least: Quality| {
            let runs = ascending.iter().rev().filter(|run| run.2 >= least);
            let descending: Vec<_> = runs.map(|(id, time_ms, _)| (*id, *time_ms)).collect();
            let mut kept: Vec<Id> = descending.iter().take(self.last as usize).map(|(id, _)| *id).collect();
            kept.extend(self.select_by_date(&descending));
            kept.extend(
                count_after_jump(&descending).into_iter().flat_map(|at| self.select_by_date(&descending[at..])),
            );
            kept
        };
        [Quality::Flawed, Quality::AllObjects, Quality::WholeSite].into_iter().flat_map(among).collect()
    }

    fn select_by_date<Id: Copy>(self, descending: &[(Id, u64)]) -> Vec<Id> {
        let mut kept: Vec<Id> = recent(descending).filter(|_| self.daily > 0).map(|(id, _)| *id).collect();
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
        assert_eq!(kept(Retention { daily: 4, ..none }, 79, |_| true), [73, 75, 76, 77, 78]);
        assert_eq!(kept(Retention { weekly: 3, ..none }, 80, |_| true), [55, 69, 79]);
        assert_eq!(kept(Retention { daily: 2, monthly: 5, ..none }, 80, |_| true), [61, 76, 77, 78, 79]);
    }

    /// Prunes after each run, with the clock of that run. Returns the kept ones of 200 nights, which `shifts` follow, in days.
    fn kept_after(shifts: &[i64]) -> BTreeSet<u64> {
        let nightly = Retention { last: 0, daily: 7, weekly: 4, monthly: 6 };
        let mut runs = Vec::new();
        for (id, shift) in (0_u64..).zip([0; 200].iter().chain(shifts)) {
            let now_ms = (19_723 + id).saturating_add_signed(*shift) * DAY_MS;
            runs.push((id, now_ms, Quality::WholeSite));
            let mut dated = runs.clone();
            let misdated = take_misdated(&mut dated, now_ms);
            let kept = [misdated, nightly.select_in_group(&dated)].concat();
            runs.retain(|run| kept.contains(&run.0));
        }
        runs.into_iter().map(|run| run.0).collect()
    }

    #[test]
    fn a_wrong_clock_removes_no_run_that_a_right_one_keeps() {
        for shift in [-19_000, -400, -3, 3, 40, 400] {
            for wrong_nights in 1..=2 {
                for later_nights in [0, 1, 10, 300] {
                    let kept = kept_after(&[vec![shift; wrong_nights], vec![0; later_nights]].concat());
                    let mut expected = kept_after(&vec![0; wrong_nights + later_nights]);
                    // Once the wrong date has passed, nothing shows that it was wrong.
                    expected.retain(|_| !(0..=later_nights as i64).contains(&shift));
                    let case = format!("{shift} days for {wrong_nights} nights, then {later_nights}: {kept:?}");
                    assert!(kept.is_superset(&expected) && kept.len() <= 20, "{case} instead of {expected:?}");
                }
            }
        }
    }

    #[test]
    fn bad_runs_displace_no_good_one() {
        let two = Retention { last: 2, ..Retention::default() };
        assert_eq!(kept(two, 9, |id| id < 4), [2, 3, 7, 8]);
        assert_eq!(kept(two, 4, |_| false), [0, 1, 2, 3]);
    }
}
