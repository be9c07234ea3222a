//! Chooses between the direct route and the ring, from the load of each period.
//!
//! The ring saves CPU time, but takes more message delays and uses fewer links. So it is tried only on a busy server with near peers, and
//! kept only while it commits as many writes as the direct route did.

use std::{mem, time::Duration};

use star_core::time::Time;

/// The direct route's rate is measured again after this many periods on the ring.
const RING_PERIODS_MAX: u32 = 100;
/// A ring that has no deficit after this many periods resets the backoff.
const CONFIRMED_PERIODS: u32 = 3;
/// For how many periods the ring is not tried after it has lost once, twice … in a row. A single loss may be a stall of the machine.
const BACKOFF_PERIODS: [u32; 5] = [0, 10, 40, 160, 640];

/// When small writes, stamps and acks take the ring.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct RingPolicy {
    /// How often the route is chosen.
    pub period: Duration,
    /// The ring is tried from this mean number of writes in flight, and left below half of it.
    pub in_flight_min: f64,
    /// Up to this number of writes in flight, a turn's messages go directly, whatever was chosen.
    pub direct_up_to: usize,
    /// The least share of the writes that fit into batches, and whose origins have other writes in flight.
    pub batched_share_min: f64,
    /// The ring is left when its losses against the direct route add up to this share of one period's writes.
    pub deficit_max: f64,
}

impl Default for RingPolicy {
    fn default() -> Self {
        Self {
            period: Duration::from_millis(100),
            in_flight_min: 12.0,
            direct_up_to: 2,
            batched_share_min: 0.5,
            deficit_max: 0.4,
        }
    }
}

/// What the driver has measured last.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Conditions {
    pub(super) is_busy: bool,
    /// What the network alone adds to a write on the ring.
    pub(super) two_laps: Duration,
}

/// The load of one period.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    /// Commits per second.
    rate: f64,
    /// The mean number of uncommitted writes.
    in_flight: f64,
    batched_share: f64,
}

#[derive(Clone, Copy, Debug, Default)]
enum State {
    /// The last period did not suit the ring.
    #[default]
    Unsuited,
    /// The load suits the ring. This period measures the direct route from its start.
    Measuring,
    Ring(Trial),
}

#[derive(Clone, Copy, Debug)]
struct Trial {
    direct_rate: f64,
    periods: u32,
    /// The mean number of writes in flight during the first period.
    first_in_flight: Option<f64>,
    /// The sum of the relative losses, less the gains, and never below 0.
    deficit: f64,
}

/// Measures the periods, and chooses the route for the next one.
#[derive(Debug, Default)]
pub(crate) struct Selector {
    pub(super) conditions: Conditions,
    state: State,
    /// Trials that were lost in a row.
    losses: usize,
    /// Periods until the next trial.
    backoff: u32,
    began: Time,
    committed_before: u64,
    /// The writes of this period that count for [`RingPolicy::batched_share_min`]. A lone writer must not pass for a load, although its
    /// writes stay uncommitted at members whose acks are deferred.
    pub(crate) batched: u64,
    /// The integral of the writes in flight over this period, in nanoseconds, up to `integrated_until`.
    in_flight_ns: u64,
    integrated_until: Time,
}

impl Selector {
    /// Records that `writes` were in flight since the last call.
    #[inline]
    pub(super) fn record_in_flight(&mut self, now: Time, writes: usize) {
        let elapsed_ns = now.0.saturating_sub(mem::replace(&mut self.integrated_until, now).0);
        self.in_flight_ns = self.in_flight_ns.saturating_add(elapsed_ns.saturating_mul(writes as u64));
    }

    /// Ends the period if it is over. Returns whether to use the ring, or `None` if the members need no message about that.
    pub(super) fn on_tick(
        &mut self,
        now: Time,
        policy: &RingPolicy,
        committed: u64,
        is_possible: impl FnOnce() -> bool,
    ) -> Option<bool> {
        let length = now.since(self.began);
        if length < policy.period {
            return None;
        }
        self.began = now;
        let commits = (committed - mem::replace(&mut self.committed_before, committed)) as f64;
        let sample = Sample {
            rate: commits / length.as_secs_f64(),
            in_flight: mem::take(&mut self.in_flight_ns) as f64 / length.as_nanos() as f64,
            batched_share: mem::take(&mut self.batched) as f64 / commits.max(1.0),
        };
        let used_ring = self.uses_ring();
        self.backoff = self.backoff.saturating_sub(1);
        self.state = if commits > 0.0 && is_possible() { self.next_state(policy, sample) } else { State::Unsuited };
        (used_ring || self.uses_ring()).then(|| self.uses_ring())
    }

    fn uses_ring(&self) -> bool {
        matches!(self.state, State::Ring(_))
    }

    fn next_state(&mut self, policy: &RingPolicy, sample: Sample) -> State {
        match self.state {
            State::Ring(trial) => self.judge(policy, trial, sample),
            _ if !self.suits_ring(policy, sample) => State::Unsuited,
            State::Measuring if self.backoff == 0 && self.conditions.is_busy => {
                State::Ring(Trial { direct_rate: sample.rate, periods: 0, first_in_flight: None, deficit: 0.0 })
            }
            State::Unsuited | State::Measuring => State::Measuring,
        }
    }

    fn suits_ring(&self, policy: &RingPolicy, sample: Sample) -> bool {
        // Little's law.
        let latency_s = sample.in_flight / sample.rate;
        sample.in_flight >= policy.in_flight_min
            && sample.batched_share >= policy.batched_share_min
            && self.conditions.two_laps.as_secs_f64() <= latency_s / 2.0
    }

    fn judge(&mut self, policy: &RingPolicy, mut trial: Trial, sample: Sample) -> State {
        if sample.in_flight < policy.in_flight_min / 2.0 || sample.batched_share < policy.batched_share_min {
            return State::Unsuited;
        }
        trial.periods += 1;
        trial.deficit = (trial.deficit + 1.0 - sample.rate / trial.direct_rate).max(0.0);
        if trial.periods >= CONFIRMED_PERIODS && trial.deficit == 0.0 {
            self.losses = 0;
        }
        if trial.deficit > policy.deficit_max {
            self.backoff = BACKOFF_PERIODS[self.losses.min(BACKOFF_PERIODS.len() - 1)];
            self.losses += 1;
            return State::Measuring;
        }
        let first = *trial.first_in_flight.get_or_insert(sample.in_flight);
        let is_same_load = (first / 2.0..=first * 2.0).contains(&sample.in_flight);
        if is_same_load && trial.periods < RING_PERIODS_MAX { State::Ring(trial) } else { State::Measuring }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A closed loop: its writes in flight, and its commits per period on the direct route and on the ring.
    #[derive(Clone, Copy)]
    struct Workload {
        in_flight: usize,
        direct: u64,
        ring: u64,
        is_batched: bool,
    }

    const CPU_BOUND: Workload = Workload { in_flight: 64, direct: 1000, ring: 1500, is_batched: true };
    const LINK_BOUND: Workload = Workload { ring: 500, ..CPU_BOUND };

    #[derive(Default)]
    struct Server {
        selector: Selector,
        now: Time,
        committed: u64,
    }

    impl Server {
        fn new(is_busy: bool, two_laps: Duration) -> Self {
            let selector = Selector { conditions: Conditions { is_busy, two_laps }, ..Selector::default() };
            Self { selector, ..Self::default() }
        }

        /// Runs periods, and returns the route of each: `R` for the ring, and `-` for the direct one.
        fn run(&mut self, workload: Workload, periods: usize) -> String {
            let policy = RingPolicy::default();
            let period = |_| {
                let uses_ring = self.selector.uses_ring();
                let commits = if uses_ring { workload.ring } else { workload.direct };
                self.now = self.now + policy.period;
                self.committed += commits;
                self.selector.batched = if workload.is_batched { commits } else { 0 };
                self.selector.record_in_flight(self.now, workload.in_flight);
                self.selector.on_tick(self.now, &policy, self.committed, || true);
                if uses_ring { 'R' } else { '-' }
            };
            (0..periods).map(period).collect()
        }
    }

    fn busy() -> Server {
        Server::new(true, Duration::from_micros(100))
    }

    #[test]
    fn a_faster_ring_is_kept_and_the_direct_route_is_measured_rarely() {
        assert_eq!(busy().run(CPU_BOUND, 105), format!("--{}-RR", "R".repeat(100)));
    }

    #[test]
    fn a_slower_ring_is_tried_ever_more_rarely() {
        let routes = busy().run(LINK_BOUND, 2000);
        let tried: Vec<usize> = routes.match_indices('R').map(|(period, _)| period).collect();
        assert_eq!(tried, [2, 4, 15, 56, 217, 858, 1499]);
    }

    #[test]
    fn stalls_and_short_bursts_cause_no_backoff() {
        let mut server = busy();
        server.run(CPU_BOUND, 5);
        for _ in 0..10 {
            assert_eq!(server.run(Workload { ring: 10, ..CPU_BOUND }, 1), "R");
            assert_eq!(server.run(CPU_BOUND, 5), "-RRRR");
        }
    }

    #[test]
    fn another_load_is_measured_anew() {
        let mut server = busy();
        server.run(CPU_BOUND, 5);
        let heavier = Workload { in_flight: 256, direct: 8000, ring: 4000, is_batched: true };
        assert_eq!(server.run(heavier, 8), "R-R-R---");
    }

    #[test]
    fn idle_servers_distant_peers_and_lone_or_large_writes_never_try_the_ring() {
        // The mean latency of this load is 6.4 ms.
        let distant = Server::new(true, Duration::from_millis(4));
        for (mut server, workload) in [
            (Server::new(false, Duration::ZERO), CPU_BOUND),
            (distant, CPU_BOUND),
            (busy(), Workload { in_flight: 4, ..CPU_BOUND }),
            (busy(), Workload { is_batched: false, ..CPU_BOUND }),
        ] {
            assert_eq!(server.run(workload, 20), "-".repeat(20));
        }
    }
}
