//! What a server learns from its own copies: how fast they are, and which stars keep filling it although their sizes seem to fit.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use star_core::{
    ids::StarId,
    space::{CopyRole, Space, StarCopy},
    time::Time,
};
use tracing::warn;

/// The wait after the second copy of a star that did not fit. It doubles with each further one, up to about a day.
///
/// The first needs no wait: usually the measurements were outdated, and the new ones keep the star away until it fits.
const BACKOFF: Duration = Duration::from_mins(10);
const DOUBLINGS_MAX: u32 = 7;

/// The rate is a moving average over about this many measurements.
const RATE_SAMPLES: u64 = 16;

#[derive(Clone, Copy, Debug, Default)]
struct Failures {
    count: u32,
    /// Whether the present copy has run out of space.
    is_failing: bool,
    retry_at: Time,
}

/// The stars whose views name a server.
#[derive(Debug, Default)]
pub(super) struct Assigned {
    pub(super) all: BTreeSet<StarId>,
    /// Those in which it is a new member, and leaves again if it fills up.
    pub(super) extra: BTreeSet<StarId>,
}

#[derive(Debug, Default)]
pub(super) struct Receiver {
    failures: BTreeMap<StarId, Failures>,
    /// The previous measurement, and its time.
    previous: Option<(Time, Space)>,
    /// The bytes that have arrived recently, and the milliseconds that they took.
    recent_bytes: u64,
    recent_millis: u64,
}

impl Receiver {
    /// Adds the postponed stars to a measurement, and replaces its rate limit by the actual rate.
    pub(super) fn update(&mut self, now: Time, space: &mut Space, assigned: &Assigned, is_overcommitted: bool) {
        self.count_failures(now, space, assigned, is_overcommitted);
        space.postponed = self.failures.iter().filter(|(_, one)| now < one.retry_at).map(|(star, _)| *star).collect();

        if let Some((then, before)) = self.previous.replace((now, space.clone()))
            && let Some(bytes) = received_bytes(&before, space)
        {
            self.recent_bytes = self.recent_bytes - self.recent_bytes / RATE_SAMPLES + bytes;
            self.recent_millis =
                self.recent_millis - self.recent_millis / RATE_SAMPLES + now.since(then).as_millis() as u64;
        }
        let rate = (self.recent_bytes * 1000).checked_div(self.recent_millis).filter(|rate| *rate > 0);
        space.bytes_per_second = rate.unwrap_or(space.bytes_per_second);
    }

    fn count_failures(&mut self, now: Time, space: &Space, assigned: &Assigned, is_overcommitted: bool) {
        for star in &assigned.all {
            let role = space.copy(*star).map(|copy| copy.role);
            if role == Some(CopyRole::Arriving) || assigned.extra.contains(star) {
                self.failures.entry(*star).or_default().is_failing = is_overcommitted;
            } else if role == Some(CopyRole::Complete) {
                self.failures.remove(star);
            }
        }
        for (star, failures) in &mut self.failures {
            if assigned.all.contains(star) || !std::mem::take(&mut failures.is_failing) {
                continue;
            }
            failures.count += 1;
            let wait = failures.count.checked_sub(2).map(|doublings| BACKOFF * (1 << doublings.min(DOUBLINGS_MAX)));
            failures.retry_at = now + wait.unwrap_or_default();
            warn!(%star, "the copy of a star was cancelled, because it does not fit: give this server more space");
        }
    }
}

/// Returns what new copies have gained between two measurements; `None` if there was no such copy.
///
/// A small star begins and ends between two measurements. It counts too, because then the steps of a join limit the rate.
fn received_bytes(before: &Space, after: &Space) -> Option<u64> {
    let gain = |copy: &StarCopy| {
        let old = before.copy(copy.star);
        let is_new = match old {
            Some(old) if old.role == CopyRole::Arriving => true,
            None if copy.role == CopyRole::Complete => copy.size.keys > 0,
            _ => copy.role == CopyRole::Arriving,
        };
        is_new.then(|| copy.size.bytes.saturating_sub(old.map_or(0, |old| old.size.bytes)))
    };
    after.copies.iter().filter_map(gain).reduce(u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use star_core::space::Amount;

    use super::*;

    fn measure(receiver: &mut Receiver, second: u64, (role, bytes): (CopyRole, u64), is_overcommitted: bool) -> Space {
        let copy = StarCopy { star: StarId(3), role, size: Amount { bytes, ..Amount::default() } };
        let mut space = Space { copies: vec![copy], bytes_per_second: 1000, ..Space::default() };
        let star_if = |is_so: bool| is_so.then_some(StarId(3)).into_iter().collect();
        let is_complete = role == CopyRole::Complete;
        let assigned =
            Assigned { all: star_if(is_complete || role == CopyRole::Arriving), extra: star_if(is_complete) };
        receiver.update(Time::ZERO + Duration::from_secs(second), &mut space, &assigned, is_overcommitted);
        space
    }

    #[test]
    fn a_star_that_keeps_filling_the_server_is_tried_ever_more_rarely() {
        let mut receiver = Receiver::default();
        let mut attempts = Vec::new();
        for minute in 0..200 {
            if measure(&mut receiver, minute * 60, (CopyRole::Abandoned, 1), false).postponed.is_empty() {
                attempts.push(minute);
                measure(&mut receiver, minute * 60 + 1, (CopyRole::Arriving, 1), true);
            }
        }
        assert_eq!(attempts, [0, 1, 12, 33, 74, 155]);
    }

    #[test]
    fn a_star_that_fills_the_server_once_it_is_a_member_is_postponed_too() {
        let mut receiver = Receiver::default();
        let attempt = |second: u64| {
            measure(&mut receiver, second, (CopyRole::Arriving, 1), false);
            measure(&mut receiver, second + 1, (CopyRole::Complete, 1), true);
            measure(&mut receiver, second + 2, (CopyRole::Outdated, 1), false).postponed.len()
        };
        assert_eq!([0, 10].map(attempt), [0, 1]);
    }

    #[test]
    fn a_copy_that_ends_for_another_reason_is_not_postponed() {
        let mut receiver = Receiver::default();
        for second in 0..10 {
            measure(&mut receiver, 2 * second, (CopyRole::Arriving, 1), false);
            assert_eq!(measure(&mut receiver, 2 * second + 1, (CopyRole::Abandoned, 1), false).postponed, []);
        }
    }

    #[test]
    fn the_rate_begins_at_the_limit_and_then_is_the_actual_one() {
        let mut receiver = Receiver::default();
        let mut rate =
            |second| measure(&mut receiver, second, (CopyRole::Arriving, second * 400), false).bytes_per_second;
        let rates: Vec<u64> = (0..100).map(&mut rate).collect();
        assert_eq!(rates[0], 1000);
        assert!(rates[1..].iter().all(|rate| (390..=410).contains(rate)), "{rates:?}");
    }

    #[test]
    fn stars_that_arrive_between_two_measurements_count_towards_the_rate() {
        let mut receiver = Receiver::default();
        let size = Amount { bytes: 50, keys: 1, ..Amount::default() };
        let rate = |second: u16| {
            let copies = (0..second).map(|star| StarCopy { star: StarId(star), role: CopyRole::Complete, size });
            let mut space = Space { copies: copies.collect(), bytes_per_second: 1000, ..Space::default() };
            receiver.update(Time::ZERO + Duration::from_secs(second.into()), &mut space, &Assigned::default(), false);
            space.bytes_per_second
        };
        assert_eq!([0, 1, 2].map(rate), [1000, 50, 50]);
    }
}
