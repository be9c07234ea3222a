//! Chooses between the direct route and the ring, from the load of each period.
//!
//! The ring saves CPU time, but takes more message delays and uses fewer links. So a busy server with near peers prefers it. Rare trials
//! of the other route check that preference. One period's rate is noisy, so only several alternating trials change it.

use std::{mem, time::Duration};

use star_core::time::Time;

/// The other route becomes the preferred one when it has won this many trials in a row.
const WINS_MIN: u32 = 3;
/// The load has ended after this many periods in a row that do not suit the ring. Fewer may be a stall of the machine.
const UNSUITED_PERIODS_MIN: u32 = 3;
/// The wait for a trial grows by this factor whenever the preferred route is confirmed.
const BACKOFF_FACTOR: u32 = 4;
const BACKOFF_STEPS_MAX: u32 = 3;

/// When small writes, stamps and acks take the ring.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RingPolicy {
    /// How often the route is chosen.
    pub period: Duration,
    /// The ring is taken from this mean number of writes in flight, and left below half of it.
    pub in_flight_min: f64,
    /// Up to this number of writes in flight, a turn's messages go directly, whatever was chosen.
    pub direct_up_to: usize,
    /// The least share of the writes that fit into batches, and whose origins have other writes in flight.
    pub batched_share_min: f64,
    /// The preferred route loses a trial if it commits less than the other one, by more than this share.
    pub deficit_max: f64,
    /// The periods before the first trial of the other route.
    pub first_trial_periods: u32,
    /// The least periods between two trials while CPU time limits the ring. The direct route can hardly win then.
    pub cpu_bound_trial_periods: u32,
}

impl Default for RingPolicy {
    fn default() -> Self {
        Self {
            period: Duration::from_millis(100),
            in_flight_min: 12.0,
            direct_up_to: 2,
            batched_share_min: 0.5,
            deficit_max: 0.1,
            first_trial_periods: 5,
            cpu_bound_trial_periods: 100,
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

impl Sample {
    fn suits_ring(self, policy: &RingPolicy, in_flight_min: f64) -> bool {
        self.rate > 0.0 && self.in_flight >= in_flight_min && self.batched_share >= policy.batched_share_min
    }

    /// Returns whether CPU time limits the writes, and the network's delay does not.
    fn is_cpu_bound(self, conditions: Conditions) -> bool {
        // Little's law.
        let latency_s = self.in_flight / self.rate;
        conditions.is_busy && conditions.two_laps.as_secs_f64() <= latency_s / 2.0
    }
}

/// What the current period is for. `wins` counts the trials that the other route has won in a row.
#[derive(Clone, Copy, Debug, Default)]
enum State {
    /// No load suits the ring.
    #[default]
    Unsuited,
    Preferred {
        wins: u32,
    },
    Trial {
        wins: u32,
        preferred_rate: f64,
    },
}

/// What the trials have shown. It outlasts a pause of the load.
#[derive(Clone, Copy, Debug, Default)]
struct Preference {
    is_direct: bool,
    /// The mean number of writes in flight when the route was last changed or confirmed.
    in_flight: f64,
    backoff_steps: u32,
    /// The periods on the preferred route since then.
    periods: u32,
}

/// Measures the periods, and chooses the route for the next one.
#[derive(Debug, Default)]
pub(crate) struct Selector {
    pub(super) conditions: Conditions,
    state: State,
    preference: Preference,
    /// The periods in a row that did not suit the ring.
    unsuited_periods: u32,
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
        self.state = if is_possible() { self.next_state(policy, sample) } else { State::Unsuited };
        (used_ring || self.uses_ring()).then(|| self.uses_ring())
    }

    fn uses_ring(&self) -> bool {
        match self.state {
            State::Unsuited => false,
            State::Preferred { .. } => !self.preference.is_direct,
            State::Trial { .. } => self.preference.is_direct,
        }
    }

    fn next_state(&mut self, policy: &RingPolicy, sample: Sample) -> State {
        let is_suited = sample.suits_ring(policy, policy.in_flight_min / 2.0);
        self.unsuited_periods = if is_suited { 0 } else { self.unsuited_periods.saturating_add(1) };
        match self.state {
            State::Unsuited => self.begin(policy, sample),
            _ if self.unsuited_periods >= UNSUITED_PERIODS_MIN => State::Unsuited,
            _ if !is_suited => State::Preferred { wins: 0 },
            State::Preferred { wins } => {
                self.preference.periods = self.preference.periods.saturating_add(1);
                if wins > 0 || self.is_trial_due(policy, sample) {
                    State::Trial { wins, preferred_rate: sample.rate }
                } else {
                    self.state
                }
            }
            State::Trial { wins, preferred_rate } => {
                let has_won = preferred_rate < sample.rate * (1.0 - policy.deficit_max);
                if has_won && wins + 1 < WINS_MIN {
                    return State::Preferred { wins: wins + 1 };
                }
                let Preference { is_direct, backoff_steps, .. } = self.preference;
                self.preference = Preference {
                    is_direct: is_direct != has_won,
                    in_flight: sample.in_flight,
                    backoff_steps: if has_won { 1 } else { BACKOFF_STEPS_MAX.min(backoff_steps + 1) },
                    periods: 0,
                };
                State::Preferred { wins: 0 }
            }
        }
    }

    /// Returns the state after a period that was not part of a suitable load. Earlier trials count only for a similar load.
    fn begin(&mut self, policy: &RingPolicy, sample: Sample) -> State {
        if !sample.suits_ring(policy, policy.in_flight_min) || !sample.is_cpu_bound(self.conditions) {
            return State::Unsuited;
        }
        let Preference { is_direct, in_flight, .. } = self.preference;
        if is_direct && !(in_flight / 2.0..=in_flight * 2.0).contains(&sample.in_flight) {
            self.preference = Preference::default();
        }
        State::Preferred { wins: 0 }
    }

    fn is_trial_due(&self, policy: &RingPolicy, sample: Sample) -> bool {
        let Preference { is_direct, backoff_steps, periods, .. } = self.preference;
        let is_cpu_bound = sample.is_cpu_bound(self.conditions);
        let can_win = if is_direct { is_cpu_bound } else { !is_cpu_bound || periods >= policy.cpu_bound_trial_periods };
        can_win && periods >= policy.first_trial_periods.saturating_mul(BACKOFF_FACTOR.pow(backoff_steps))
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
        /// Whether the server stays busy on the ring.
        is_cpu_bound: bool,
    }

    const CPU_BOUND: Workload =
        Workload { in_flight: 64, direct: 1000, ring: 1500, is_batched: true, is_cpu_bound: true };
    const LINK_BOUND: Workload = Workload { ring: 500, is_cpu_bound: false, ..CPU_BOUND };
    const NONE: Workload = Workload { in_flight: 0, direct: 0, ring: 0, ..CPU_BOUND };

    #[derive(Default)]
    struct Server {
        selector: Selector,
        is_busy: bool,
        now: Time,
        committed: u64,
    }

    impl Server {
        fn new(is_busy: bool, two_laps: Duration) -> Self {
            let selector = Selector { conditions: Conditions { is_busy, two_laps }, ..Selector::default() };
            Self { selector, is_busy, ..Self::default() }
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
                self.selector.conditions.is_busy = self.is_busy && (workload.is_cpu_bound || !uses_ring);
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

    fn periods_of(route: char, routes: &str) -> Vec<usize> {
        routes.match_indices(route).map(|(period, _)| period).collect()
    }

    #[test]
    fn a_busy_server_keeps_the_ring_and_tries_the_direct_route_rarely() {
        assert_eq!(periods_of('-', &busy().run(CPU_BOUND, 1000)), [0, 101, 202, 303, 624, 945]);
    }

    #[test]
    fn a_faster_ring_is_kept_although_the_server_is_no_longer_busy() {
        let routes = busy().run(Workload { is_cpu_bound: false, ..CPU_BOUND }, 500);
        assert_eq!(periods_of('-', &routes), [0, 6, 27, 108, 429]);
    }

    #[test]
    fn a_slower_ring_is_left_after_three_trials_and_tried_ever_more_rarely() {
        let mut server = busy();
        assert_eq!(server.run(LINK_BOUND, 12), "-RRRRR-R-R--");
        assert_eq!(periods_of('R', &server.run(LINK_BOUND, 800)), [19, 100, 421, 742]);
    }

    #[test]
    fn a_slower_ring_is_also_left_if_other_programs_keep_the_server_busy() {
        let routes = busy().run(Workload { is_cpu_bound: true, ..LINK_BOUND }, 120);
        assert_eq!(routes, format!("-{}-R-R{}", "R".repeat(100), "-".repeat(15)));
    }

    #[test]
    fn the_ring_returns_when_it_has_become_faster() {
        let mut server = busy();
        server.run(LINK_BOUND, 11);
        assert_eq!(server.run(CPU_BOUND, 30), format!("{}R-R-RRRRRR", "-".repeat(20)));
    }

    #[test]
    fn stalls_do_not_change_the_route() {
        let mut server = busy();
        server.run(CPU_BOUND, 1);
        let mut routes = String::new();
        for round in 0..1000 {
            let stall = if round % 2 == 0 { NONE } else { Workload { direct: 10, ring: 10, ..CPU_BOUND } };
            routes += &server.run(stall, 1 + round % 3 / 2);
            routes += &server.run(CPU_BOUND, 3 + round % 5);
        }
        assert!(!routes.contains("--") && periods_of('-', &routes).len() < routes.len() / 100, "{routes}");
    }

    #[test]
    fn the_ring_is_left_when_the_load_has_ended() {
        let mut server = busy();
        server.run(CPU_BOUND, 5);
        assert_eq!(server.run(Workload { in_flight: 4, ..CPU_BOUND }, 5), "RRR--");
    }

    #[test]
    fn after_a_pause_earlier_trials_count_only_for_a_similar_load() {
        for (workload, routes) in [(LINK_BOUND, "----"), (Workload { in_flight: 256, ..CPU_BOUND }, "-RRR")] {
            let mut server = busy();
            server.run(LINK_BOUND, 12);
            server.run(NONE, 5);
            assert_eq!(server.run(workload, 4), routes);
        }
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
