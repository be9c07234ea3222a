//! Detects whether the server's thread is short of CPU time. Only then does the server trade a little latency for throughput.

use std::time::Duration;

use crate::time::Time;

/// The sampling period. Each result holds for the following period.
const PERIOD: Duration = Duration::from_millis(100);
/// With fewer writes and peer messages in a period there is little to save, so the scheduler's statistics are not read.
const WRITES_MIN: u64 = 100;

/// The kernel's scheduler statistics for a thread.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SchedTimes {
    ran: Duration,
    /// Time spent runnable, waiting for a CPU.
    waited: Duration,
}

impl SchedTimes {
    /// Reads the current thread's statistics. Returns `None` if the kernel does not provide them.
    pub(super) fn of_this_thread() -> Option<Self> {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
        let mut numbers = text.split(' ').map(|number| number.parse().ok().map(Duration::from_nanos));
        Some(Self { ran: numbers.next()??, waited: numbers.next()?? })
    }
}

/// The result of the last period, and the request counts of the current one.
#[derive(Debug, Default)]
pub(super) struct CpuPressure {
    /// The thread ran, or waited for a CPU, for at least half of the period. Turns may linger then.
    pub(super) is_busy: bool,
    /// The thread often waited for a CPU, and many requests were writes. Reader threads then add only context switches, and small batches
    /// take time from other processes on the same CPU.
    pub(super) is_starved: bool,
    pub(super) reads: u64,
    /// Requests other than reads of one key.
    pub(super) writes: u64,
    pub(super) peer_messages: u64,
    /// By how much the ticks were late. A thread that has used up its cgroup's quota does not count as waiting for a CPU.
    pub(super) late: Duration,
    began: Time,
    times: Option<SchedTimes>,
}

impl CpuPressure {
    /// Evaluates the period if it is over, and starts the next. Returns whether it was over.
    pub(super) fn tick(&mut self, now: Time, times: impl FnOnce() -> Option<SchedTimes>) -> bool {
        let period = now.since(self.began);
        if period < PERIOD {
            return false;
        }
        let times = if self.writes + self.peer_messages >= WRITES_MIN { times() } else { None };
        let (after, before) = times.zip(self.times).unwrap_or_default();
        let ran = after.ran.saturating_sub(before.ran);
        let waited = after.waited.saturating_sub(before.waited);
        // Hysteresis: each change moves connections between threads, so the state is harder to enter than to stay in.
        let slack: u32 = if self.is_starved { 2 } else { 1 };
        *self = Self {
            is_busy: times.is_some() && ran + waited.max(self.late) >= period / 2,
            is_starved: waited >= period / (4 * slack)
                && self.writes >= WRITES_MIN
                && self.reads <= self.writes * u64::from(3 * slack),
            began: now,
            times,
            ..Self::default()
        };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns (busy, starved) after these periods. Each is (percent run, percent waited, reads, writes).
    fn after(periods: &[(u32, u32, u64, u64)]) -> (bool, bool) {
        let mut times = SchedTimes::default();
        let mut now = Time::ZERO;
        let mut pressure = CpuPressure { times: Some(times), ..CpuPressure::default() };
        for &(ran, waited, reads, writes) in periods {
            times = SchedTimes { ran: times.ran + PERIOD * ran / 100, waited: times.waited + PERIOD * waited / 100 };
            pressure.reads = reads;
            pressure.writes = writes;
            now = now + PERIOD;
            pressure.tick(now, || Some(times));
        }
        (pressure.is_busy, pressure.is_starved)
    }

    #[test]
    fn reads_stay_with_reader_threads_while_processors_are_free_or_writes_are_few() {
        assert_eq!(after(&[(20, 1, 1000, 1000)]), (false, false));
        assert_eq!(after(&[(99, 1, 1000, 1000)]), (true, false));
        assert_eq!(after(&[(30, 60, 9000, 1000)]), (true, false));
        assert_eq!(after(&[(30, 60, 10, 10)]), (false, false));
        assert_eq!(after(&[(30, 60, 1000, 1000)]), (true, true));
    }

    #[test]
    fn a_load_near_the_threshold_keeps_the_state_and_an_idle_period_clears_it() {
        let starved = (30, 60, 1000, 1000);
        let near = (40, 20, 4000, 1000);
        assert_eq!(after(&[near, near]), (true, false));
        assert_eq!(after(&[starved, near]), (true, true));
        assert_eq!(after(&[starved, (0, 0, 0, 0)]), (false, false));
    }

    #[test]
    fn a_member_without_clients_is_busy_when_its_quota_is_used_up() {
        let times = Some(SchedTimes::default());
        let mut pressure = CpuPressure { peer_messages: 1000, late: PERIOD * 7 / 10, times, ..CpuPressure::default() };
        pressure.tick(Time::ZERO + PERIOD, || Some(SchedTimes { ran: PERIOD / 10, waited: Duration::ZERO }));
        assert!(pressure.is_busy && !pressure.is_starved);
    }

    #[test]
    fn there_is_no_pressure_without_scheduler_statistics() {
        let mut pressure = CpuPressure { writes: 1000, times: Some(SchedTimes::default()), ..CpuPressure::default() };
        pressure.tick(Time::ZERO + PERIOD, || None);
        assert!(!pressure.is_busy && !pressure.is_starved);
    }
}
