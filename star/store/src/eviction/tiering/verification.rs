//! Reads back all values of a star (shard), before another server drops its copy of that star.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use star_core::{StarId, Time};
use star_journal::{IoPool, ValueRead};

use super::walk::{Reach, Step, Walk};
use crate::{eviction::cold::ColdKeys, table::SortedKeys};

/// The most checks that wait for the I/O thread, including those of the scrubber.
const IN_FLIGHT_MAX: usize = 64;

/// Unused time counts up to this much towards the rate.
const BURST: Duration = Duration::from_millis(50);

/// A result is forgotten once nobody has asked for it for this long. A later move gets a new pass.
const RESULT_KEPT: Duration = Duration::from_mins(1);

/// Who has asked for the check of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Checker {
    Scrubber,
    Verification,
}

#[derive(Debug, Default)]
pub(crate) struct Verification {
    /// Each with the time of the last request.
    verified: BTreeMap<StarId, Time>,
    /// One star at a time.
    pass: Option<Pass>,
    /// The checks in flight, which end in this order.
    checks: VecDeque<Checker>,
}

#[derive(Debug)]
struct Pass {
    star: StarId,
    /// `None` once all keys are visited.
    walk: Option<Walk>,
    bytes_per_second: u64,
    /// The pass has used its rate up to this time.
    busy_until: Time,
    /// A file could not be opened, or the result is no longer wanted.
    is_void: bool,
}

impl Verification {
    pub(crate) fn request(&mut self, now: Time, star: StarId, bytes_per_second: u64) -> bool {
        let is_verified = self.verified.remove(&star).is_some_and(|asked| now.since(asked) < RESULT_KEPT);
        self.verified.extend(is_verified.then_some((star, now)));
        if !is_verified && self.pass.is_none() {
            self.pass = Some(Pass {
                star,
                walk: Some(Walk::of_star(star)),
                bytes_per_second,
                busy_until: Time::ZERO,
                is_void: false,
            });
        }
        is_verified
    }

    pub(crate) fn forget(&mut self, star: StarId) {
        self.verified.remove(&star);
        if let Some(pass) = self.pass.as_mut().filter(|pass| pass.star == star) {
            pass.is_void = true;
        }
    }

    pub(super) fn forget_all(&mut self) {
        self.verified.clear();
        self.pass.iter_mut().for_each(|pass| pass.is_void = true);
    }

    /// Records the end of the oldest check, and returns whose it was. `is_skipped`: its file could not be opened.
    pub(crate) fn end_check(&mut self, is_skipped: bool) -> Option<Checker> {
        let checker = self.checks.pop_front()?;
        if let Some(pass) = self.pass.as_mut().filter(|_| checker == Checker::Verification) {
            pass.is_void |= is_skipped;
        }
        Some(checker)
    }

    #[inline]
    pub(crate) fn has_checks(&self) -> bool {
        !self.checks.is_empty()
    }

    #[inline]
    pub(crate) fn has_pass(&self) -> bool {
        self.pass.is_some()
    }

    /// Returns the next key to check, if the rate allows one by now.
    pub(crate) fn next(&mut self, now: Time, keys: &SortedKeys, cold: &ColdKeys) -> Option<Step> {
        let pass = self.pass.as_mut().filter(|pass| !pass.is_void)?;
        pass.busy_until = pass.busy_until.max(Time(now.0.saturating_sub(BURST.as_nanos() as u64)));
        if pass.busy_until > now || self.checks.len() >= IN_FLIGHT_MAX {
            return None;
        }
        // Reading all cold keys verifies their index.
        match pass.walk.as_mut()?.next(keys, cold, Reach::AllKeys) {
            Step::Pending => {}
            Step::End => pass.is_void |= pass.walk.take().is_some_and(|walk| walk.has_skipped()),
            step => return Some(step),
        }
        None
    }

    pub(crate) fn begin_check(&mut self, io_pool: &IoPool, check: ValueRead, checker: Checker) {
        if let Some(pass) = self.pass.as_mut().filter(|_| checker == Checker::Verification) {
            let nanoseconds = (u64::from(check.stored.value_bytes) * 1_000_000_000).checked_div(pass.bytes_per_second);
            pass.busy_until = pass.busy_until + Duration::from_nanos(nanoseconds.unwrap_or_default());
        }
        io_pool.verify(check);
        self.checks.push_back(checker);
    }

    /// Ends the pass after its last check.
    pub(crate) fn end_turn(&mut self, now: Time) {
        let has_ended =
            |pass: &mut Pass| (pass.walk.is_none() || pass.is_void) && !self.checks.contains(&Checker::Verification);
        if let Some(pass) = self.pass.take_if(has_ended).filter(|pass| !pass.is_void) {
            self.verified.insert(pass.star, now);
        }
    }
}
