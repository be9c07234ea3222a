//! Waits for other processes by polling.
#![allow(clippy::disallowed_methods, reason = "a test of real processes sleeps and reads the clock")]

use std::time::{Duration, Instant};

use crate::times::{out_of_time, test_duration};

/// The longest wait, also in a test that may take hours.
const TIMEOUT_MAX: Duration = Duration::from_secs(150);

/// The shortest and the longest polling interval. A poll often starts a process, so a long wait polls less often.
const INTERVAL_MIN: Duration = Duration::from_millis(30);
const INTERVAL_MAX: Duration = Duration::from_millis(400);
/// The longest polling interval for a state that lasts, which no poll can miss.
const LASTING_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// An interval is at least so many times as long as the poll before it, so that polls leave the CPU to the servers.
const INTERVAL_PER_POLL: u32 = 4;

/// Sleeps for the shortest polling interval.
pub fn pause() {
    std::thread::sleep(INTERVAL_MIN);
}

/// Polls until `condition` holds. Panics after half of the test's time, and each [`Place`](crate::Place) then prints its logs.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    poll(what, INTERVAL_MAX, &mut condition);
}

/// Like [`wait_until`] with fewer polls, for a condition that stays true.
#[track_caller]
pub(crate) fn wait_until_lasting(what: &str, mut condition: impl FnMut() -> bool) {
    poll(what, LASTING_INTERVAL_MAX, &mut condition);
}

#[track_caller]
fn poll(what: &str, interval_max: Duration, condition: &mut dyn FnMut() -> bool) {
    let start = Instant::now();
    let timeout = (test_duration() / 2).min(TIMEOUT_MAX);
    let mut poll_start = start;
    while !condition() {
        assert!(start.elapsed() < timeout, "{}", out_of_time(&format!("waited {timeout:?} until {what}")));
        let interval = (start.elapsed() / 5).max(poll_start.elapsed() * INTERVAL_PER_POLL);
        std::thread::sleep(interval.clamp(INTERVAL_MIN, interval_max));
        poll_start = Instant::now();
    }
}
