//! Gives each write its modification time at its origin: the cluster's median clock, but no less than that of earlier writes.
//!
//! The members' medians differ by the delays of their reports. A completed write has reached every member, so the lower bound keeps
//! a later write from getting an earlier time.

use star_types::store::Modified;

use super::{ObjectBug, wall_clock::Reading};
use crate::context::{Context, Io};

/// An earlier write's time is ignored if it is further ahead of the median. A client chose it, or the clocks were set back.
const LEAD_MS_MAX: u64 = 1000;

/// The source of the times of one star's writes.
#[derive(Debug, Default)]
pub(crate) struct WriteClock {
    median: CachedMedian,
    /// The latest time of a write that this server has seen.
    latest_ms: u64,
}

/// The median clock, which is computed once for each tick.
#[derive(Clone, Copy, Debug, Default)]
enum CachedMedian {
    #[default]
    Invalid,
    /// See [`crate::StarNode::plant_set_without_time`].
    Disabled,
    Valid(Reading),
}

impl WriteClock {
    /// Has the next write compute the median again.
    pub(crate) fn invalidate(&mut self) {
        self.median = CachedMedian::Invalid;
    }

    /// Returns the time of a new write, given the median clock.
    #[inline]
    pub(super) fn advance(&mut self, median_ms: u64) -> u64 {
        // Also true if the latest time is below the median.
        if self.latest_ms.wrapping_sub(median_ms) > LEAD_MS_MAX {
            self.latest_ms = median_ms;
        }
        self.latest_ms
    }

    /// Returns the time of a new write that has none in a trailer.
    #[inline]
    pub(crate) fn write_time(&mut self, cx: &Context<'_, impl Io>) -> Modified {
        let Some(median_ms) = self.cached_median_ms(cx) else { return Modified::NONE };
        Modified::from_ms(self.advance(median_ms)).unwrap_or(Modified::MAX)
    }

    /// Records the time of another origin's write.
    #[inline]
    pub(crate) fn observe_time(&mut self, cx: &Context<'_, impl Io>, modified: Modified) {
        let time_ms = modified.bits();
        if time_ms > self.latest_ms
            && self.cached_median_ms(cx).is_some_and(|median_ms| time_ms.saturating_sub(median_ms) <= LEAD_MS_MAX)
            && !cx.config.has_bug(ObjectBug::EarlierTimesIgnored)
        {
            self.latest_ms = time_ms;
        }
    }

    #[inline]
    fn cached_median_ms(&mut self, cx: &Context<'_, impl Io>) -> Option<u64> {
        match self.median {
            CachedMedian::Valid(reading) => Some(reading.at(cx.now)),
            CachedMedian::Disabled => None,
            CachedMedian::Invalid => self.compute_median_ms(cx),
        }
    }

    #[cold]
    fn compute_median_ms(&mut self, cx: &Context<'_, impl Io>) -> Option<u64> {
        if cx.shared.wall_clock.omits_set_times {
            self.median = CachedMedian::Disabled;
            return None;
        }
        let unix_ms = cx.shared.wall_clock.time(cx.now, cx.config).now_ms;
        // A report that is still missing must count as soon as it arrives.
        if !cx.shared.wall_clock.expects_reports(cx.now, cx.config) {
            self.median = CachedMedian::Valid(Reading { unix_ms, taken_at: cx.now });
        }
        Some(unix_ms)
    }
}
