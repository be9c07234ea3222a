//! The servers' wall clocks, and the bounds that follow from them for deadlines and expiry.

use star_core::{
    ids::{ServerId, StarId},
    key::Key,
};

use crate::{
    random::Random,
    world::settings::{ClockFaults, MS, Settings},
};

/// The true time at the start of a run, in milliseconds since 1970.
const START_MS: u64 = 1_800_000_000_000;

/// The largest error of a skewed clock.
const SKEW_MS: i64 = 300;

/// The error of a wildly wrong clock.
const WILD_MS: i64 = 3_600_000;

/// More than any skew and any delay of a message, and much less than [`WILD_MS`].
const COARSE_TOLERANCE_MS: u64 = 120_000;

/// Returns the true time in milliseconds since 1970.
pub(super) fn true_ms(now: u64) -> u64 {
    START_MS + now / MS
}

/// A report of a wall clock that a server has received.
struct Report {
    link: (ServerId, ServerId),
    /// When its receiver stops using it.
    used_until: u64,
    /// How long it was on its way.
    delay_ms: u64,
}

pub(super) struct Clocks {
    faults: ClockFaults,
    random: Random,
    /// By server: the error of its clock, and the highest one so far. Reports outlive a jump.
    offsets_ms: Vec<(i64, i64)>,
    /// The servers whose clocks may be wildly wrong: a minority, or one of two.
    wild: Vec<usize>,
    /// Whether they were ever no minority of the servers in a cluster state.
    were_wild_many: bool,
    /// When a leader last knew the clocks of no majority, so that nothing expired.
    stalled_at: Option<u64>,
    /// The most that a monotonic clock drifts, in millionths.
    drift_max: u64,
    /// The time of the last check.
    checked_at: u64,
    reports: Vec<Report>,
    /// By star, in the order of time: upper bounds of what the clocks of a majority of the servers had reached.
    reached_ms: Vec<Vec<Reached>>,
}

/// An upper bound of the clocks of a majority, at the simulated time `at`.
#[derive(Clone, Copy, Debug)]
struct Reached {
    at: u64,
    unix_ms: u64,
}

impl Clocks {
    pub(super) fn new(faults: ClockFaults, world: &Settings, mut random: Random) -> Self {
        let servers = usize::from(world.servers);
        let first = random.below(servers as u64) as usize;
        let count = if faults == ClockFaults::WildMinority { ((servers - 1) / 2).max(1) } else { 0 };
        let mut clocks = Self {
            faults,
            wild: (first..first + count).map(|server| server % servers).collect(),
            random,
            offsets_ms: vec![(0, i64::MIN); servers],
            were_wild_many: false,
            stalled_at: None,
            drift_max: world.clock_drift_max,
            checked_at: 0,
            reports: Vec::new(),
            reached_ms: vec![Vec::new(); world.stars.into()],
        };
        for server in 0..servers {
            clocks.jump(server);
        }
        clocks
    }

    /// Returns what a server's clock shows.
    pub(super) fn time_ms(&self, server: ServerId, now: u64) -> u64 {
        true_ms(now).saturating_add_signed(self.offsets_ms[usize::from(server.0)].0)
    }

    fn set(&mut self, server: usize, offset_ms: i64) {
        self.offsets_ms[server] = (offset_ms, self.offsets_ms[server].1.max(offset_ms));
    }

    fn jump(&mut self, server: usize) -> i64 {
        let offset_ms = match self.faults {
            ClockFaults::Skewed => self.random.between(0, 2 * SKEW_MS as u64) as i64 - SKEW_MS,
            ClockFaults::WildMinority if self.wild.contains(&server) => *self.random.pick(&[-WILD_MS, WILD_MS]),
            ClockFaults::None | ClockFaults::WildMinority => 0,
        };
        self.set(server, offset_ms);
        offset_ms
    }

    /// Sometimes makes a clock jump. Returns its server and its new error.
    pub(super) fn maybe_jump(&mut self) -> Option<(usize, i64)> {
        let server = self.random.below(self.offsets_ms.len() as u64) as usize;
        (self.faults != ClockFaults::None && self.random.chance(100_000)).then(|| (server, self.jump(server)))
    }

    /// Sets wrong clocks to one time, which is later than every deadline that they have produced.
    pub(super) fn synchronize(&mut self) {
        if self.faults != ClockFaults::None {
            (0..self.offsets_ms.len()).for_each(|server| self.set(server, 24 * WILD_MS));
        }
    }

    /// Records that a server receives a peer's time.
    pub(super) fn record_report(&mut self, now: u64, link: (ServerId, ServerId), unix_ms: u64) {
        if let Some(previous) = self.reports.iter_mut().rfind(|report| report.link == link) {
            previous.used_until = previous.used_until.min(now);
        }
        let delay_ms = true_ms(now).saturating_sub(unix_ms);
        self.reports.push(Report { link, used_until: u64::MAX, delay_ms });
    }

    /// Returns the error from rounding, and from extrapolating a report with a monotonic clock that drifts.
    fn error_ms(&self) -> u64 {
        3 + self.drift_max * (self.checked_at / MS) / 1_000_000
    }

    /// Returns an upper bound of the time that the clocks of a majority of `servers` have reached.
    fn majority_ms(&self, now: u64, servers: &[ServerId]) -> u64 {
        let mut offsets_ms: Vec<i64> = servers.iter().map(|server| self.offsets_ms[usize::from(server.0)].1).collect();
        offsets_ms.sort_unstable();
        true_ms(now).saturating_add_signed(offsets_ms[(servers.len() - 1) / 2]) + self.error_ms()
    }

    /// Records the servers of a cluster state, and the stars that one of them leads with the time `reached_ms`.
    pub(super) fn record_server(&mut self, now: u64, servers: &[ServerId], led: &[StarId], reached_ms: u64) {
        self.checked_at = now;
        let wild = servers.iter().filter(|server| self.wild.contains(&usize::from(server.0))).count();
        self.were_wild_many |= 2 * wild >= servers.len();
        for star in led {
            let unix_ms = self.majority_ms(now, servers);
            self.reached_ms[usize::from(star.0)].push(Reached { at: now, unix_ms });
            if reached_ms == 0 {
                self.stalled_at = Some(now);
            }
        }
    }

    /// Checks the time by which a server expires objects, and which it gives to gateways for their rules and locks.
    pub(super) fn check_reached(&self, now: u64, servers: &[ServerId], reached_ms: u64) -> Result<(), String> {
        match reached_ms.saturating_sub(self.majority_ms(now, servers)) {
            0 => Ok(()),
            early_ms => Err(format!(
                "nothing expires early while a minority of clocks is wrong: its time is {early_ms} ms ahead of the majority's"
            )),
        }
    }

    /// Returns the first moment from `written` on at which a leader was allowed to expire a key's object with this deadline.
    pub(super) fn first_due(&self, key: &Key, written: u64, deadline_ms: u64) -> Option<u64> {
        let reached = &self.reached_ms[usize::from(key.star(self.reached_ms.len() as u16).0)];
        reached.iter().find(|bound| bound.at >= written && bound.unix_ms >= deadline_ms).map(|bound| bound.at)
    }

    /// Returns by how much a server's idea of a star's time may have been wrong since `since`. `None` unless all clocks are correct.
    pub(super) fn tolerance_ms(&self, since: u64) -> Option<u64> {
        let delays = self.reports.iter().filter(|report| report.used_until >= since).map(|report| report.delay_ms);
        (self.faults == ClockFaults::None && self.stalled_at < Some(since))
            .then(|| delays.max().unwrap_or(0) + 2 * self.error_ms())
    }

    /// Returns the earliest time that a write which was sent at `call` may count its lifetime from.
    pub(super) fn earliest_write_ms(&self, call: u64) -> u64 {
        if self.were_wild_many { 0 } else { true_ms(call) - self.tolerance_ms(call).unwrap_or(COARSE_TOLERANCE_MS) }
    }
}
