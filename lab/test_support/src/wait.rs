//! Waits for other processes by polling.
#![allow(clippy::disallowed_methods, reason = "a test of real processes sleeps and reads the clock")]

use std::time::{Duration, Instant};

use crate::times::{out_of_time, test_duration};

/// The longest wait, also in a test that may take hours.
const TIMEOUT_MAX: Duration = Duration::from_secs(150);

/// The shortest and the longest polling interval. A poll often starts a process, so a long wait polls less often.
const INTERVAL_MIN: Duration = Duration::from_millis(30);
const INTERVAL_MAX: Duration = Duration::from_millis(400);

/// Sleeps for the shortest polling interval.
pub fn pause() {
    std::thread::sleep(INTERVAL_MIN);
}

/// Polls until `condition` holds. Panics after half of the test's time, and each [`Place`](crate::Place) then prints its logs.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    let timeout = (test_duration() / 2).min(TIMEOUT_MAX);
    while !condition() {
        assert!(start.elapsed() < timeout, "{}", out_of_time(&format!("waited {timeout:?} until {what}")));
        std::thread::sleep((start.elapsed() / 5).clamp(INTERVAL_MIN, INTERVAL_MAX));
    }
}
