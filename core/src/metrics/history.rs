//! The traffic of the last ten minutes, for the console's charts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Histogram;

/// Reads, writes and errors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// The latency of reads.
    pub reads: Histogram,
    /// The latency of writes.
    pub writes: Histogram,
    /// The number of failed requests.
    pub errors: u64,
}

impl Traffic {
    /// Adds other traffic.
    pub fn add(&mut self, other: &Self) {
        self.combine(other, u64::saturating_add);
    }

    fn combine(&mut self, other: &Self, operator: fn(u64, u64) -> u64) {
        self.reads.combine(&other.reads, operator);
        self.writes.combine(&other.writes, operator);
        self.errors = operator(self.errors, other.errors);
    }
}

/// Traffic by interval. Intervals are aligned to the wall clock, so those of different servers can be added.
#[derive(Debug, Default)]
pub struct History {
    totals: Traffic,
    /// By the interval's start in seconds since 1970. Intervals without traffic are absent.
    intervals: BTreeMap<u64, Traffic>,
}

impl History {
    /// The length of an interval, in seconds.
    pub const INTERVAL_S: u64 = 5;
    /// How long an interval is kept, in seconds.
    pub const KEPT_S: u64 = 600;

    /// Returns the start of the interval that contains a time.
    pub fn interval_of(unix_s: u64) -> u64 {
        unix_s - unix_s % Self::INTERVAL_S
    }

    /// Adds the growth of `totals` since the last call to the current interval. Call it once a second.
    pub fn sample(&mut self, unix_s: u64, totals: &Traffic) {
        let current = Self::interval_of(unix_s);
        let mut growth = *totals;
        growth.combine(&std::mem::replace(&mut self.totals, *totals), u64::saturating_sub);
        if growth != Traffic::default() {
            self.intervals.entry(current).or_default().add(&growth);
        }
        // The upper bound matters when the clock is set back.
        self.intervals.retain(|start, _| (current.saturating_sub(Self::KEPT_S)..=current).contains(start));
    }

    /// Returns the intervals with traffic that start at `unix_s` or later, each with its start.
    pub fn since(&self, unix_s: u64) -> Vec<(u64, Traffic)> {
        self.intervals.range(unix_s..).map(|(start, traffic)| (*start, *traffic)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_is_kept_by_interval_for_ten_minutes() {
        let mut history = History::default();
        let mut sample = |unix_s, errors| {
            history.sample(unix_s, &Traffic { errors, ..Traffic::default() });
            history.since(0).iter().map(|(start, traffic)| (*start, traffic.errors)).collect::<Vec<_>>()
        };
        assert_eq!(sample(1001, 1), [(1000, 1)]);
        assert_eq!(sample(1004, 3), [(1000, 3)]);
        assert_eq!(sample(1005, 3), [(1000, 3)]);
        assert_eq!(sample(1604, 7), [(1000, 3), (1600, 4)]);
        assert_eq!(sample(1605, 7), [(1600, 4)]);
        assert_eq!(sample(20, 8), [(20, 1)]);
    }
}
