//! A latency histogram with fixed buckets.

use serde::{Deserialize, Serialize};

use crate::time::Time;

/// Counts of durations. Servers exchange them, so the buckets must not change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram {
    /// The count of each bucket, not cumulative. The last bucket has no upper bound.
    pub counts: [u64; Histogram::BOUNDS_US.len() + 1],
    /// The sum of all durations, in microseconds.
    pub sum_us: u64,
}

impl Histogram {
    /// The inclusive upper bounds of the buckets, in microseconds.
    pub const BOUNDS_US: [u64; 19] = [
        10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
        2_500_000, 5_000_000, 10_000_000,
    ];

    /// Records `count` requests that ran from `start` to `end`, rounded up to microseconds.
    #[inline]
    pub fn record(&mut self, start: Time, end: Time, count: u64) {
        let us = end.0.saturating_sub(start.0).div_ceil(1000);
        self.counts[Self::BOUNDS_US.partition_point(|bound| *bound < us)] += count;
        self.sum_us += us * count;
    }

    /// Returns the number of durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().copied().fold(0, u64::saturating_add)
    }

    /// Adds the durations of `other`.
    pub fn add(&mut self, other: &Self) {
        self.combine(other, u64::saturating_add);
    }

    pub(super) fn combine(&mut self, other: &Self, operator: fn(u64, u64) -> u64) {
        self.counts.iter_mut().zip(other.counts).for_each(|(own, other)| *own = operator(*own, other));
        self.sum_us = operator(self.sum_us, other.sum_us);
    }

    /// Estimates a quantile (0 to 1) in seconds by linear interpolation, as Prometheus does. Returns `None` if the histogram is empty.
    pub fn quantile(&self, quantile: f64) -> Option<f64> {
        let mut rank = quantile * self.count() as f64;
        let mut lower = 0.0;
        for (count, upper) in self.counts.into_iter().zip(Self::BOUNDS_US) {
            let count = count as f64;
            let upper = upper as f64 / 1e6;
            if count > 0.0 && rank <= count {
                return Some(lower + (upper - lower) * rank / count);
            }
            rank -= count;
            lower = upper;
        }
        (self.count() > 0).then_some(lower)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive_and_quantiles_are_interpolated() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.quantile(0.5), None);
        for (nanoseconds, count) in [(10_000, 40), (10_001, 20), (60_000_000_000, 40)] {
            histogram.record(Time(5), Time(5 + nanoseconds), count);
        }
        assert_eq!((histogram.counts[0], histogram.counts[1], histogram.counts[19]), (40, 20, 40));
        assert_eq!((histogram.count(), histogram.sum_us), (100, 2_400_000_620));
        let nanoseconds = [0.2, 0.5, 0.99].map(|quantile| (histogram.quantile(quantile).unwrap() * 1e9).round() as u64);
        assert_eq!(nanoseconds, [5_000, 17_500, 10_000_000_000]);
    }
}
