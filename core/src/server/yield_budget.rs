//! Rate-limits the `sched_yield` that a CPU-starved server calls after each turn (one pass of its event loop).
//!
//! Without the yield, the server handles the few requests that have arrived in small turns, while the servers that it waits for cannot
//! run. A CPU-bound process would take a whole time slice at each yield, so slow yields have a budget.

use std::time::Duration;

use crate::time::Time;

/// A yield this long is slow: other servers finish their turns sooner, and a time slice lasts longer.
const SLOW: Duration = Duration::from_millis(1);
/// Slow yields may take 1/`SHARE` of the elapsed time.
const SHARE: u32 = 50;
/// The burst allowance for slow yields, so that occasional background work does not stop the yielding.
const BURST: Duration = Duration::from_millis(20);

/// The budget for slow yields.
#[derive(Debug, Default)]
pub(super) struct YieldBudget {
    /// When the whole budget is available again.
    repaid: Time,
}

impl YieldBudget {
    /// Calls `yield_cpu` unless the budget is used up. `yield_cpu` yields, and returns the time afterwards.
    pub(super) fn try_yield(&mut self, now: Time, yield_cpu: impl FnOnce() -> Time) {
        if self.repaid.since(now) >= BURST * SHARE {
            return;
        }
        let took = yield_cpu().since(now);
        if took >= SLOW {
            // A process that was stopped for minutes must not pay for hours.
            self.repaid = self.repaid.max(now) + took.min(BURST) * SHARE;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TURN: Duration = Duration::from_micros(100);

    /// Runs turns; the yield after turn `n` would take `takes(n)`. Returns the number of yields, their total time, and the elapsed time.
    fn run(turns: u32, takes: impl Fn(u32) -> Duration) -> (u32, Duration, Duration) {
        let mut yield_budget = YieldBudget::default();
        let mut now = Time::ZERO;
        let mut yields = 0;
        let mut lost = Duration::ZERO;
        for turn in 0..turns {
            now = now + TURN;
            yield_budget.try_yield(now, || {
                yields += 1;
                lost += takes(turn);
                now = now + takes(turn);
                now
            });
        }
        (yields, lost, now.since(Time::ZERO))
    }

    #[test]
    fn servers_that_share_a_processor_yield_after_every_turn_despite_rare_stalls() {
        let takes = |turn: u32| if turn.is_multiple_of(1000) { Duration::from_millis(4) } else { 2 * TURN };
        assert_eq!(run(100_000, takes).0, 100_000);
    }

    #[test]
    fn a_program_that_never_sleeps_gains_a_fiftieth_of_the_time() {
        let slice = Duration::from_millis(3);
        let (yields, lost, all) = run(100_000, |_| slice);
        assert!(yields > 10 && lost <= all / SHARE + BURST + slice, "{yields} yields took {lost:?} of {all:?}");
    }

    #[test]
    fn yielding_resumes_soon_after_long_pauses_of_the_process() {
        let takes = |turn| if turn < 2 { Duration::from_secs(600) } else { TURN };
        assert_eq!(run(1000, takes).0, 1000);
    }
}
