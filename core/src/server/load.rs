//! Measures the load of the server's thread, and the speed of its links.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use super::Io;
use crate::{protocol::Load, time::Time};

/// The sampling period. Each result holds for the following period.
const PERIOD: Duration = Duration::from_millis(100);
/// With fewer writes in a period, a recall of the reads would save little.
const WRITES_MIN: u64 = 100;
/// How long the highest rate of a link stays the estimate.
const RATE_LIFETIME: Duration = Duration::from_secs(10);

/// What has happened in one period.
#[derive(Debug, Default)]
pub(super) struct LoadMeter {
    pub(super) reads: u64,
    /// Requests other than reads of one key.
    pub(super) writes: u64,
    pub(super) peer_messages: u64,
    /// The time from the start of each turn to its end.
    pub(super) turn_time: Duration,
    /// Whether the thread shares its CPU, and many requests are writes. Reader threads then add only context switches.
    pub(super) is_starved: bool,
    has_one_cpu: bool,
    began: Time,
    /// The thread's CPU time when the period began.
    cpu_time: Duration,
    /// The highest recent rate of a link in bytes per second, and when it was seen.
    highest_rate: Option<(u64, Time)>,
}

impl LoadMeter {
    pub(super) fn new() -> Self {
        Self { has_one_cpu: std::thread::available_parallelism().is_ok_and(|cpus| cpus.get() == 1), ..Self::default() }
    }

    /// Starts the next period if this one is over. Returns its load if it had writes or peer messages.
    pub(super) fn on_tick(&mut self, now: Time, io: &Io) -> Option<Load> {
        if now.since(self.began) < PERIOD {
            return None;
        }
        let load = (self.writes + self.peer_messages > 0).then(|| self.measure(now, io));
        let cpu_time = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
        self.reads += io.offloaded.take_reads();
        let is_starved = self.was_starved(cpu_time.saturating_sub(self.cpu_time));
        let Self { has_one_cpu, highest_rate, .. } = *self;
        *self = Self { is_starved, has_one_cpu, began: now, cpu_time, highest_rate, ..Self::default() };
        load
    }

    /// Turns that took longer than the thread has run were preempted.
    fn was_starved(&self, ran: Duration) -> bool {
        // Each change moves connections between threads, so the state is harder to enter than to stay in.
        let (turn_time_min, reads_per_write_max) = if self.is_starved { (ran, 6) } else { (ran + ran / 4, 3) };
        (self.has_one_cpu || self.turn_time > turn_time_min)
            && self.writes >= WRITES_MIN
            && self.reads <= self.writes * reads_per_write_max
    }

    fn measure(&mut self, now: Time, io: &Io) -> Load {
        let links = io.link_statistics();
        let rate = links.iter().filter_map(|(_, info)| info.network_bytes_per_second).max();
        let recent = self.highest_rate.filter(|(_, seen)| now.since(*seen) < RATE_LIFETIME);
        self.highest_rate = recent.max(rate.map(|rate| (rate, now)));
        Load {
            round_trips: links.iter().filter_map(|(to, info)| Some((*to, info.min_round_trip?))).collect(),
            send_bytes_per_second: self.highest_rate.map(|(rate, _)| rate),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_stay_with_reader_threads_while_processors_are_free_or_writes_are_few() {
        let ran = Duration::from_millis(40);
        for (was_starved, turn_ms, reads, writes, is_starved) in [
            (false, 35, 1000, 1000, false),
            (false, 90, 9000, 1000, false),
            (false, 90, 10, 10, false),
            (false, 90, 1000, 1000, true),
            (false, 45, 4000, 1000, false),
            (true, 45, 4000, 1000, true),
            (true, 0, 0, 0, false),
        ] {
            let turn_time = Duration::from_millis(turn_ms);
            let meter = LoadMeter { reads, writes, turn_time, is_starved: was_starved, ..LoadMeter::default() };
            assert_eq!(meter.was_starved(ran), is_starved, "{meter:?}");
        }
    }
}
