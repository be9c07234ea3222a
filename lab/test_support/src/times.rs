//! The times of tests: leases, timeouts, and the report of a test that runs out of time. `python/times.py` has the same for Python.
#![allow(clippy::disallowed_methods, reason = "a test of real processes sleeps and reads the clock")]

use std::{env, sync::OnceLock, thread, time::Duration};

use crate::{crashes, place};

/// The lease of every test that is not about time. No stall of a busy machine ends it.
pub const LONG_LEASE: Duration = Duration::from_secs(5);

/// The time after which a test has run out of time. nextest ends it ten seconds later.
const TEST_SECONDS: u64 = 290;

/// Returns the timeout for clients and deadlines. It outlasts the test, so only the harness decides that a test is too slow.
pub fn time_limit() -> Duration {
    2 * test_duration()
}

/// Returns how long a test may take, which `TEST_STAR_SECONDS` can change. The first call starts the test's watchdog.
pub(crate) fn test_duration() -> Duration {
    static DURATION: OnceLock<Duration> = OnceLock::new();
    *DURATION.get_or_init(|| {
        let seconds = env::var("TEST_STAR_SECONDS").map_or(TEST_SECONDS, |text| text.parse().expect("seconds"));
        let duration = Duration::from_secs(seconds);
        crashes::adopt_orphans();
        thread::spawn(move || {
            thread::sleep(duration);
            let report = out_of_time(&format!("the test has not ended after {duration:?}"));
            eprintln!("{report}\n{}", place::all_log_tails());
        });
        duration
    })
}

/// Returns the lines by which `scripts/rerun.py` knows that a test ran out of time, and whether a process had crashed.
pub(crate) fn out_of_time(what: &str) -> String {
    let crashes = crashes::find().into_iter().map(|crash| format!("crashed: {crash}"));
    [format!("out of time: {what}")].into_iter().chain(crashes).collect::<Vec<_>>().join("\n")
}

/// Panics if nextest runs this test beside many others. A test calls this before it depends on a short lease.
#[track_caller]
pub fn assert_timed() {
    let is_timed = env::var("NEXTEST_TEST_GROUP").map_or(true, |group| group == "timed");
    assert!(is_timed, "this test depends on time, so put it into a module named `timed`");
}
