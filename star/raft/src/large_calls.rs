//! Tracks this server's large calls to the control plane, such as its writes of the views. A wrong MTU blocks them, while small ones pass.
//!
//! They have a connection of their own. Otherwise a leader with that fault would end the leases of all healthy servers.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use star_core::Time;

/// A longer call may need a packet of full size.
pub(crate) const SMALL_CALL_BYTES_MAX: usize = 1024;
/// The time in which a leader steps down if most voters' calls fail. Otherwise the fault is this server's own.
const STEP_DOWN_WITHIN: Duration = Duration::from_secs(4);
/// A caller repeats a failed call within this time, or has lost interest.
const REPEATED_WITHIN: Duration = Duration::from_secs(2);

/// The calls to one address since its last response.
#[derive(Clone, Copy, Debug)]
struct Unanswered {
    /// When two of them have timed out.
    failing_from: Time,
    forgotten_at: Time,
}

/// The unanswered large calls, by address.
#[derive(Debug, Default)]
pub(crate) struct LargeCalls(Mutex<BTreeMap<String, Unanswered>>);

impl LargeCalls {
    /// Records a call that may take `limit`, and returns whether it gets the separate connection.
    ///
    /// Calls that keep failing share that of the lease. A server that cannot write then loses its lease, and the others can remove it.
    pub(crate) fn on_call(&self, now: Time, addr: &str, limit: Duration) -> bool {
        let mut calls = self.current(now);
        let first = Unanswered { failing_from: now + 2 * limit, forgotten_at: now };
        let unanswered = calls.entry(addr.to_owned()).or_insert(first);
        unanswered.forgotten_at = now + limit + REPEATED_WITHIN;
        now < unanswered.failing_from + STEP_DOWN_WITHIN
    }

    /// Records that a call has got a response, or was refused.
    pub(crate) fn on_response(&self, now: Time, addr: &str) {
        self.current(now).remove(addr);
    }

    /// Returns the addresses to which calls keep timing out.
    pub(crate) fn failing(&self, now: Time) -> Vec<String> {
        self.current(now).iter().filter(|(_, calls)| now >= calls.failing_from).map(|(addr, _)| addr.clone()).collect()
    }

    fn current(&self, now: Time) -> MutexGuard<'_, BTreeMap<String, Unanswered>> {
        let mut calls = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        calls.retain(|_, unanswered| now < unanswered.forgotten_at);
        calls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(1);

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn calls_that_keep_timing_out_are_reported_and_then_share_the_connection_of_the_lease() {
        let calls = LargeCalls::default();
        for second in 0..10 {
            assert_eq!(calls.on_call(at(second), "a", LIMIT), second < 6);
            calls.on_response(at(second), "b");
            assert_eq!(calls.failing(at(second)) == ["a"], second >= 2);
        }
        assert!(calls.failing(at(12)).is_empty());
        assert!(calls.on_call(at(12), "a", LIMIT));
        calls.on_response(at(13), "a");
        assert!(calls.failing(at(14)).is_empty());
    }
}
