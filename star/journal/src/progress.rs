//! Logs how far the reading or the replay of a journal has come.

use std::time::Duration;

use star_core::{Clock, Time, planted::test_variable, status::LOADING_JOURNAL};
use tracing::info;

/// The time between two lines.
const INTERVAL: Duration = Duration::from_secs(2);

/// The progress of one stage of a start. It logs only when work was done, so each line proves progress.
#[derive(Debug)]
pub struct Progress {
    stage: &'static str,
    unit: &'static str,
    done: u64,
    total: u64,
    interval: Duration,
    logged_at: Time,
}

impl Progress {
    /// Begins a stage that has `total` units of work.
    pub fn new(stage: &'static str, total: u64, unit: &'static str) -> Self {
        let interval = if test_variable("TEST_STAR_LOG_EACH_STEP").is_some() { Duration::ZERO } else { INTERVAL };
        Self { stage, unit, done: 0, total, interval, logged_at: Clock.now() }
    }

    /// Records further work, and logs a line if one is due.
    pub fn advance(&mut self, units: u64) {
        self.done = (self.done + units).min(self.total);
        let now = Clock.now();
        if now.since(self.logged_at) >= self.interval {
            self.logged_at = now;
            info!("{LOADING_JOURNAL} {}, {} of {} {}", self.stage, self.done, self.total, self.unit);
        }
    }
}
