//! Whether the server's thread is short of CPU time. Only then does it trade a little latency for cheaper operations.

use std::time::Duration;

use crate::time::Time;

/// A verdict rests on so long a time, and holds for as long.
const PERIOD: Duration = Duration::from_millis(100);
/// With fewer writes in a period there is little to save, and the scheduler is not asked.
const WRITES_MIN: u64 = 100;

/// What the scheduler has counted for a thread.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Times {
    ran: Duration,
    /// The thread could have run, but others had the processor.
    waited: Duration,
}

impl Times {
    /// The times of the current thread; `None` where the system does not tell.
    pub(super) fn of_this_thread() -> Option<Self> {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
        let mut numbers = text.split(' ').map(|number| number.parse().ok().map(Duration::from_nanos));
        Some(Self { ran: numbers.next()??, waited: numbers.next()?? })
    }
}

/// What the last period showed, and the counts of the current one.
#[derive(Debug, Default)]
pub(super) struct Pressure {
    /// The thread ran, or waited for a processor, for at least half of the time. Turns may linger then.
    pub(super) is_busy: bool,
    /// The thread often waited for a processor, and many requests were writes. Reader threads then add only context switches,
    /// and small batches take time from whoever shares the processor.
    pub(super) is_crowded: bool,
    pub(super) reads: u64,
    /// Requests other than reads of one key.
    pub(super) writes: u64,
    began: Time,
    times: Option<Times>,
}

impl Pressure {
    /// Gives a new verdict if the period is over.
    pub(super) fn tick(&mut self, now: Time, times: impl FnOnce() -> Option<Times>) {
        let period = now.since(self.began);
        if period < PERIOD {
            return;
        }
        let times = if self.writes >= WRITES_MIN { times() } else { None };
        let (after, before) = times.zip(self.times).unwrap_or_default();
        let (ran, waited) = (after.ran.saturating_sub(before.ran), after.waited.saturating_sub(before.waited));
        // Each change moves connections, so it takes more to begin than to go on.
        let slack: u32 = if self.is_crowded { 2 } else { 1 };
        *self = Self {
            is_busy: ran + waited >= period / 2,
            is_crowded: waited >= period / (4 * slack) && self.reads <= self.writes * u64::from(3 * slack),
            began: now,
            times,
            ..Self::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Busy and crowded after these periods: percent run, percent waited, reads, writes.
    fn after(periods: &[(u32, u32, u64, u64)]) -> (bool, bool) {
        let (mut times, mut now) = (Times::default(), Time::ZERO);
        let mut pressure = Pressure { times: Some(times), ..Pressure::default() };
        for &(ran, waited, reads, writes) in periods {
            times = Times { ran: times.ran + PERIOD * ran / 100, waited: times.waited + PERIOD * waited / 100 };
            (pressure.reads, pressure.writes, now) = (reads, writes, now + PERIOD);
            pressure.tick(now, || Some(times));
        }
        (pressure.is_busy, pressure.is_crowded)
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
    fn a_load_near_the_limit_changes_nothing_and_an_idle_period_ends_all() {
        let (crowded, near) = ((30, 60, 1000, 1000), (40, 20, 4000, 1000));
        assert_eq!(after(&[near, near]), (true, false));
        assert_eq!(after(&[crowded, near]), (true, true));
        assert_eq!(after(&[crowded, (0, 0, 0, 0)]), (false, false));
    }

    #[test]
    fn a_system_that_tells_nothing_has_no_pressure() {
        let mut pressure = Pressure { writes: 1000, times: Some(Times::default()), ..Pressure::default() };
        pressure.tick(Time::ZERO + PERIOD, || None);
        assert!(!pressure.is_busy && !pressure.is_crowded);
    }
}
