//! Waits for other processes by polling.
#![allow(clippy::disallowed_methods, reason = "a test of real processes sleeps and reads the clock")]

use std::time::{Duration, Instant};

/// The longest wait. It is far more than anything takes, even on an overloaded machine.
const TIMEOUT: Duration = Duration::from_mins(2);

/// Sleeps for one polling interval.
pub fn pause() {
    std::thread::sleep(Duration::from_millis(30));
}

/// Polls until `condition` holds. Panics after two minutes, and each [`Place`](crate::Place) of the test then prints its logs.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out after {TIMEOUT:?} waiting until {what}");
        pause();
    }
}
