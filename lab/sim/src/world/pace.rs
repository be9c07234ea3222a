//! How fast a server's disk is, and what the server says of that: as `star/journal/src/disk_health.rs` does, with a lease for the
//! longest time that a sync may take.

use std::time::Duration;

use star_core::time::Time;

/// See the module. Times are on the server's own clock.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// What each sync takes longer while the disk is slow.
    pub(crate) slowed_by: u64,
    /// When the sync under way was begun.
    begun: Option<Time>,
    /// Since when each sync has taken too long.
    slow_since: Option<Time>,
}

impl Pace {
    pub(crate) fn begin(&mut self, now: Time) {
        self.begun = Some(now);
    }

    pub(crate) fn end(&mut self, now: Time, lease: Duration) {
        // A real server probes a slow disk every second, so it notices the recovery also without writes.
        let late = self.late(now, lease).filter(|_| self.slowed_by > 0);
        self.begun = None;
        self.slow_since = late.map(|begun| self.slow_since.unwrap_or(begun));
    }

    fn late(&self, now: Time, lease: Duration) -> Option<Time> {
        self.begun.filter(|begun| now.since(*begun) >= lease)
    }

    /// Since when there has been trouble.
    pub(crate) fn trouble(&self, now: Time, lease: Duration) -> Option<Time> {
        self.slow_since.or_else(|| self.late(now, lease))
    }

    /// It is as fast as ever, as the next sync shows at once.
    pub(crate) fn recover(&mut self) {
        (self.slowed_by, self.slow_since) = (0, None);
    }
}
