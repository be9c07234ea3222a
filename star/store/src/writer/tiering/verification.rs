//! Reads back all values of a star (shard), before another server drops its copy of that star.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use star_core::{Clock, StarId, Time};

use super::{Disk, Reach, Step, Walk};
use crate::writer::MappedStore;

/// The most keys that one turn visits.
const KEYS_PER_TURN: usize = 512;

/// The most checks that wait for the I/O thread, including those of the scrubber.
const IN_FLIGHT_MAX: usize = 64;

/// Unused time counts up to this much towards the rate.
const BURST: Duration = Duration::from_millis(50);

/// A result is forgotten once nobody has asked for it for this long. A later move gets a new pass.
const RESULT_KEPT: Duration = Duration::from_mins(1);

/// Who has asked for the check of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Checker {
    Scrubber,
    Verification,
}

#[derive(Debug, Default)]
pub(in crate::writer) struct Verification {
    /// Each with the time of the last request.
    verified: BTreeMap<StarId, Time>,
    /// One star at a time.
    pass: Option<Pass>,
    /// The checks in flight, which end in this order.
    pub(super) checks: VecDeque<Checker>,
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
    fn request(&mut self, now: Time, star: StarId, bytes_per_second: u64) -> bool {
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

    pub(in crate::writer) fn forget(&mut self, star: StarId) {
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
    pub(super) fn end_check(&mut self, is_skipped: bool) -> Option<Checker> {
        let checker = self.checks.pop_front()?;
        if let Some(pass) = self.pass.as_mut().filter(|_| checker == Checker::Verification) {
            pass.is_void |= is_skipped;
        }
        Some(checker)
    }
}

impl MappedStore {
    /// Implements [`star_core::store::Store::verify_star`]. A repair counts only once a snapshot has made it durable.
    pub(in crate::writer) fn request_verification(&mut self, star: StarId, bytes_per_second: u64) -> bool {
        self.handle_lost_files();
        let Some(journaling) = &self.journaling else { return true };
        let is_durable = self.tiering.faults.is_current(star)
            && journaling.engine.has_requested_snapshot(star)
            && self.cold.damaged_stars().all(|damaged| damaged != star);
        self.tiering.verification.request(Clock.now(), star, bytes_per_second) && (is_durable || journaling.is_idle)
    }

    /// Starts as many checks as the rate allows, and ends the pass after its last one.
    #[inline]
    pub(super) fn continue_verification(&mut self, now: Time) {
        let Some(mut pass) = self.tiering.verification.pass.take() else { return };
        if !pass.is_void {
            self.start_verifying(&mut pass, now);
        }
        let verification = &mut self.tiering.verification;
        if pass.walk.is_some() && !pass.is_void || verification.checks.contains(&Checker::Verification) {
            verification.pass = Some(pass);
        } else if !pass.is_void {
            verification.verified.insert(pass.star, now);
        }
    }

    #[cold]
    fn start_verifying(&mut self, pass: &mut Pass, now: Time) {
        let Disk::IoPool(io_pool) = &self.tiering.disk else { return };
        pass.busy_until = pass.busy_until.max(Time(now.0.saturating_sub(BURST.as_nanos() as u64)));
        for _ in 0..KEYS_PER_TURN {
            if pass.busy_until > now || self.tiering.verification.checks.len() >= IN_FLIGHT_MAX {
                return;
            }
            // Reading all cold keys verifies their index.
            let step = match pass.walk.as_mut().map_or(Step::End, |walk| walk.next(self, Reach::AllKeys)) {
                Step::Pending => return,
                Step::End => return pass.is_void |= pass.walk.take().is_some_and(|walk| walk.has_skipped()),
                step => step,
            };
            let Some(check) = self.check_of(step) else { continue };
            let stored = check.stored;
            io_pool.verify(check);
            self.tiering.verification.checks.push_back(Checker::Verification);
            let nanoseconds = (u64::from(stored.value_bytes) * 1_000_000_000).checked_div(pass.bytes_per_second);
            pass.busy_until = pass.busy_until + Duration::from_nanos(nanoseconds.unwrap_or_default());
        }
        self.request_turn();
    }
}
