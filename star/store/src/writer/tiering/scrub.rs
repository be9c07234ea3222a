//! The value scrubber: it reads every value on disk at a bounded rate, so that damage is found while intact copies exist.

use std::time::Duration;

use star_core::{Time, store::ValueFault};

use super::{Disk, Reach, Step, Walk, verification::Checker};
use crate::{
    journal::{JournalOptions, VALUE_BYTES_MIN, ValueRead},
    writer::MappedStore,
};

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
pub(in crate::writer) struct Scrubber {
    /// `None` until the journal runs.
    options: Option<JournalOptions>,
    /// The scrubber has used its rate up to this time. `None` while it is off.
    busy_until: Option<Time>,
    pass: Pass,
    in_flight: usize,
    pub(in crate::writer) passes: u64,
    pub(in crate::writer) last_pass: Option<Time>,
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

impl Scrubber {
    /// Creates a scrubber whose first pass continues at `walk`.
    pub(super) fn new(now: Time, options: &JournalOptions, walk: Walk) -> Self {
        let busy_until = (options.scrub_bytes_per_second > 0).then_some(now + options.scrub_interval.min(FIRST_PAUSE));
        Self { options: Some(options.clone()), busy_until, pass: Pass { walk, ..Pass::default() }, ..Self::default() }
    }

    fn end_pass(&mut self, now: Time) {
        let Pass { cost, has_skipped, walk, .. } = std::mem::take(&mut self.pass);
        self.busy_until = self.options.as_ref().map(|options| now + options.scrub_pause(cost));
        if !has_skipped && !walk.has_skipped() {
            self.passes += 1;
            self.last_pass = Some(now);
        }
    }
}

impl MappedStore {
    /// Handles the checks that have ended, and starts as many as the rate allows by now.
    pub(super) fn scrub(&mut self, now: Time) {
        if !self.tiering.verification.checks.is_empty() {
            self.finish_checks();
        }
        let Scrubber { options: Some(options), busy_until: Some(busy_until), .. } = &self.tiering.scrubber else {
            return;
        };
        if now < *busy_until {
            return;
        }
        let rate = options.scrub_rate(self.pass_cost_max()) as f64;
        let credit = now.since(*busy_until).min(BURST);
        let cost = Duration::from_secs_f64(self.start_checks((credit.as_secs_f64() * rate) as u64) as f64 / rate);
        let scrubber = &mut self.tiering.scrubber;
        scrubber.pass.cost += cost;
        scrubber.busy_until = Some(now + cost.saturating_sub(credit));
        if scrubber.pass.is_finishing && scrubber.in_flight == 0 {
            scrubber.end_pass(now);
            if let Disk::IoPool(io_pool) = &self.tiering.disk {
                io_pool.set_scrub_position(None);
            }
        }
    }

    /// Returns the most that a whole pass costs, in bytes of the rate limit.
    fn pass_cost_max(&self) -> u64 {
        let live_bytes = self.tiering.live_total_bytes();
        let keys = self.objects + self.cold.count();
        live_bytes + keys.min(live_bytes / VALUE_BYTES_MIN as u64) * READ_COST_MIN + keys * KEY_COST
    }

    /// Returns the check of a visited key's value, if that has a copy on disk.
    pub(super) fn check_of(&self, step: Step) -> Option<ValueRead> {
        match step {
            Step::Resident(key) => {
                let (block, stored) = self.disk_copy(&key)?;
                Some(ValueRead::new(key, block.version(&self.memory), block.told_encoding(), stored))
            }
            Step::Cold(key, record) => {
                Some(ValueRead::new(key, record.version(), record.header().encoding, record.stored()?))
            }
            Step::Pending | Step::End => None,
        }
    }

    /// Starts checks. Returns their cost, which exceeds `budget` by one value at most.
    fn start_checks(&mut self, budget: u64) -> u64 {
        let Disk::IoPool(io_pool) = &self.tiering.disk else { return 0 };
        let mut walk = std::mem::take(&mut self.tiering.scrubber.pass.walk);
        let mut spent = 0;
        while spent <= budget
            && !self.tiering.scrubber.pass.is_finishing
            && self.tiering.scrubber.in_flight < IN_FLIGHT_MAX
        {
            let step = if self.tiering.live_total_bytes() == 0 { Step::End } else { walk.next(self, Reach::Values) };
            if matches!(step, Step::Pending | Step::End) {
                self.tiering.scrubber.pass.is_finishing = matches!(step, Step::End);
                break;
            }
            spent += KEY_COST;
            // Damaged values are checked too: their file may be back.
            if let Some(check) = self.check_of(step) {
                spent += READ_COST_MIN.max(check.stored.value_bytes.into());
                io_pool.verify(check);
                self.tiering.scrubber.in_flight += 1;
                self.tiering.verification.checks.push_back(Checker::Scrubber);
            }
        }
        self.tiering.scrubber.pass.walk = walk;
        spent
    }

    /// Handles the checks that have ended, also those of a verification.
    fn finish_checks(&mut self) {
        let Disk::IoPool(io_pool) = &self.tiering.disk else { return };
        let mut position = None;
        for ValueRead { key, version, stored, value, .. } in io_pool.take_verified() {
            let is_unknown =
                value.is_err() && !star_core::planted::is_planted("index-cold-damage-ignored") && !self.load_now(&key);
            let is_skipped = match (self.block_of_read(&key, version, stored), value) {
                (None, _) => is_unknown,
                (Some(_), Ok(_)) => {
                    self.found_intact(&key);
                    false
                }
                (Some(block), Err(ValueFault::Damaged)) => {
                    self.found_damaged(&key, block);
                    false
                }
                (Some(_), Err(_)) => true,
            };
            if self.tiering.verification.end_check(is_skipped) == Some(Checker::Scrubber) {
                self.tiering.scrubber.in_flight -= 1;
                self.tiering.scrubber.pass.has_skipped |= is_skipped;
                position = Some(key);
            }
        }
        if let (Disk::IoPool(io_pool), Some(_)) = (&self.tiering.disk, &position) {
            io_pool.set_scrub_position(position);
        }
    }
}
