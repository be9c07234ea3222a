//! Waits for other processes by polling.
#![allow(clippy::disallowed_methods, reason = "a test of real processes sleeps and reads the clock")]

use std::time::{Duration, Instant};

/// The longest wait. It is far more than anything takes, even on an overloaded machine.
const TIMEOUT: Duration = Duration::from_mins(2);

/// The shortest and the longest polling interval. A poll often starts a process, so a long wait polls less often.
const INTERVAL_MIN: Duration = Duration::from_millis(30);
const INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Sleeps for the shortest polling interval.
pub fn pause() {
    std::thread::sleep(INTERVAL_MIN);
}

/// Polls until `condition` holds. Panics after two minutes, and each [`Place`](crate::Place) of the test then prints its logs.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} waiting until {what}");
        std::thread::sleep((start.elapsed() / 10).clamp(INTERVAL_MIN, INTERVAL_MAX));
    }
}
