//! Limits an action to once per interval, among all threads.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use star_core::Time;

/// The time from which an action is due again. The default is due at once.
#[derive(Debug, Default)]
pub(super) struct Throttle(AtomicU64);

impl Throttle {
    pub(super) fn due_at(time: Time) -> Self {
        Self(AtomicU64::new(time.0))
    }

    /// Returns true to one caller if the action is due. It is then due again after `interval`.
    #[inline]
    pub(super) fn claim(&self, now: Time, interval: Duration) -> bool {
        let due = self.0.load(Relaxed);
        now >= Time(due) && self.0.compare_exchange(due, (now + interval).0, Relaxed, Relaxed).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_claim_succeeds_per_interval() {
        let throttle = Throttle::due_at(Time(5));
        let claims = [4, 7, 7, 16, 17].map(|now| throttle.claim(Time(now), Duration::from_nanos(10)));
        assert_eq!(claims, [false, true, false, false, true]);
    }
}
