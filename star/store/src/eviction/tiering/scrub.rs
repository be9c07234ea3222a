//! The value scrubber: it reads every value on disk at a bounded rate, so that damage is found while intact copies exist.

use std::time::Duration;

use star_core::{Clock, Time, store::JournalUsage};
use star_journal::{JournalOptions, VALUE_BYTES_MIN};

use super::walk::{Step, Walk};

/// The cost of visiting a key, and the minimum cost of a read, in bytes of the rate limit.
const KEY_COST: u64 = 64;
const READ_COST_MIN: u64 = 8 << 10;

/// Unused time counts up to this much, which bounds the work of one turn.
const BURST: Duration = Duration::from_millis(50);

/// The most checks that wait for the I/O thread.
const IN_FLIGHT_MAX: usize = 64;

/// The longest time before the first pass.
const FIRST_PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Scrubber {
    /// `None` until the journal runs.
    options: Option<JournalOptions>,
    /// The scrubber has used its rate up to this time. `None` while it is off.
    busy_until: Option<Time>,
    pass: Pass,
    in_flight: usize,
    passes: u64,
    last_pass: Option<Time>,
}

#[derive(Debug, Default)]
struct Pass {
    walk: Walk,
    /// The time that the rate allows for its work so far.
    cost: Duration,
    /// The walk has ended, and the pass ends with its last check.
    is_finishing: bool,
    /// A file could not be opened, so the pass does not count.
    has_skipped: bool,
}

/// The checks that one turn may start, in bytes of the rate limit. They exceed `budget` by one value at most.
#[derive(Debug)]
pub(crate) struct ScrubTurn {
    rate: f64,
    credit: Duration,
    budget: u64,
    spent: u64,
}

impl Scrubber {
    /// Creates a scrubber whose first pass continues at `walk`.
    pub(super) fn new(now: Time, options: &JournalOptions, walk: Walk) -> Self {
        let busy_until = (options.scrub_bytes_per_second > 0).then_some(now + options.scrub_interval.min(FIRST_PAUSE));
        Self { options: Some(options.clone()), busy_until, pass: Pass { walk, ..Pass::default() }, ..Self::default() }
    }

    /// Returns what the rate allows by now, for values of `live_bytes`. `keys` counts all keys.
    #[inline]
    pub(crate) fn begin_turn(&self, now: Time, live_bytes: u64, keys: impl FnOnce() -> u64) -> Option<ScrubTurn> {
        let busy_until = self.busy_until.filter(|busy_until| now >= *busy_until)?;
        let keys = keys();
        let pass_cost_max =
            live_bytes + keys.min(live_bytes / VALUE_BYTES_MIN as u64) * READ_COST_MIN + keys * KEY_COST;
        let rate = self.options.as_ref()?.scrub_rate(pass_cost_max) as f64;
        let credit = now.since(busy_until).min(BURST);
        Some(ScrubTurn { rate, credit, budget: (credit.as_secs_f64() * rate) as u64, spent: 0 })
    }

    /// Returns whether the rate allows further checks by `time`.
    pub(crate) fn is_due(&self, time: Time) -> bool {
        self.busy_until.is_some_and(|busy_until| time >= busy_until)
    }

    /// Returns the next key to check in this turn. `advance` moves the walk.
    pub(crate) fn next(&mut self, turn: &mut ScrubTurn, advance: impl FnOnce(&mut Walk) -> Step) -> Option<Step> {
        if turn.spent > turn.budget || self.pass.is_finishing || self.in_flight >= IN_FLIGHT_MAX {
            return None;
        }
        let step = advance(&mut self.pass.walk);
        if matches!(step, Step::Pending | Step::End) {
            self.pass.is_finishing = matches!(step, Step::End);
            return None;
        }
        turn.spent += KEY_COST;
        Some(step)
    }

    pub(crate) fn begin_check(&mut self, turn: &mut ScrubTurn, value_bytes: u32) {
        turn.spent += READ_COST_MIN.max(value_bytes.into());
        self.in_flight += 1;
    }

    /// `is_skipped`: the value's file could not be opened.
    pub(crate) fn end_check(&mut self, is_skipped: bool) {
        self.in_flight -= 1;
        self.pass.has_skipped |= is_skipped;
    }

    /// Returns whether the pass has ended.
    pub(crate) fn end_turn(&mut self, now: Time, turn: &ScrubTurn) -> bool {
        let cost = Duration::from_secs_f64(turn.spent as f64 / turn.rate);
        self.pass.cost += cost;
        self.busy_until = Some(now + cost.saturating_sub(turn.credit));
        let has_ended = self.pass.is_finishing && self.in_flight == 0;
        if has_ended {
            self.end_pass(now);
        }
        has_ended
    }

    fn end_pass(&mut self, now: Time) {
        let Pass { cost, has_skipped, walk, .. } = std::mem::take(&mut self.pass);
        self.busy_until = self.options.as_ref().map(|options| now + options.scrub_pause(cost));
        if !has_skipped && !walk.has_skipped() {
            self.passes += 1;
            self.last_pass = Some(now);
        }
    }

    /// Combines its passes with those of the scrubber of the journal's other files.
    pub(crate) fn report(&self, usage: &mut JournalUsage) {
        usage.scrub_passes = usage.scrub_passes.min(self.passes);
        let age = self.last_pass.filter(|_| usage.scrub_passes > 0).map(|end| Clock.now().since(end).as_secs());
        usage.scrub_age_s = age.map_or(0, |age| age.max(usage.scrub_age_s));
    }
}
