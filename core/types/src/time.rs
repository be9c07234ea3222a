//! Time as a number: protocols get it as an argument, only the edges read a clock.

use std::{
    fmt, fs, io,
    ops::{Add, Sub},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Nanoseconds on the machine's boot-time clock (in the simulator: since the world began).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Time(pub u64);

impl Time {
    /// The beginning, before anything.
    pub const ZERO: Self = Self(0);

    /// How long after `earlier` this is; zero if it is not after.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns the first whole second that is over half a second away. Jobs that repeat by it share their wake-ups.
    #[must_use]
    pub fn next_second(self) -> Self {
        const SECOND: u64 = 1_000_000_000;
        Self(self.0.saturating_add(SECOND + SECOND / 2) / SECOND * SECOND)
    }
}

/// The time of day of a cluster, in milliseconds since 1970. A minority of wrong clocks changes neither field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterTime {
    /// The time to store, and to count a lifetime from. In doubt it is late.
    pub now_ms: u64,
    /// The time to compare a deadline with: a majority of the clocks has reached it. In doubt it is early, down to 0.
    pub reached_ms: u64,
}

impl Add<Duration> for Time {
    type Output = Self;
    fn add(self, span: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Duration> for Time {
    type Output = Self;
    fn sub(self, span: Duration) -> Self {
        Self(self.0.saturating_sub(u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}s", self.0 / 1_000_000_000, self.0 / 1_000 % 1_000_000)
    }
}

/// The one place where time is read: `CLOCK_BOOTTIME`, which never jumps and counts the time a machine was suspended,
/// so that a lease does not outlive a closed lid.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock;

impl Clock {
    /// Now.
    pub fn now(self) -> Time {
        let now = clock_gettime(ClockId::Boottime);
        Time(now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64)
    }

    /// Returns the wall-clock time in milliseconds since 1970. It can jump, so it serves only for dates and expiry.
    #[allow(clippy::disallowed_methods, reason = "the logs and TLS read it through the C library too, and must agree")]
    pub fn unix_ms(self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
    }

    /// Nanoseconds that this process's clock is ahead of the machine's own: a time namespace can shift it. Two processes
    /// of a machine can compare times if their offsets are the same. None if the system does not tell.
    ///
    /// The offset names a clock better than the number of the namespace does: that is given again when the namespace has
    /// ended, and most namespaces shift nothing.
    pub fn offset(self) -> Option<i64> {
        let link = |name| fs::read_link(format!("/proc/self/ns/{name}"));
        match fs::read_to_string("/proc/self/timens_offsets") {
            // The file speaks of the namespace of future children, which is another one for who has just made it.
            Ok(text) if link("time").ok()? == link("time_for_children").ok()? => boottime_offset(&text),
            // A system without time namespaces has neither the file nor the link.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let without = link("time").is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
                (without && link("mnt").is_ok()).then_some(0)
            }
            _ => None,
        }
    }
}

/// The offset of the boot-time clock in what the system says: a clock a line, with seconds and nanoseconds.
fn boottime_offset(text: &str) -> Option<i64> {
    let mut fields = text.lines().find_map(|line| line.trim_start().strip_prefix("boottime"))?.split_whitespace();
    let mut number = || fields.next()?.parse::<i64>().ok();
    number()?.checked_mul(1_000_000_000)?.checked_add(number()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_offset_is_that_of_the_boot_time_clock() {
        let said = |boottime| boottime_offset(&format!("monotonic           7         0\n{boottime}\n"));
        assert_eq!(said("boottime            0         0"), Some(0));
        assert_eq!(said("boottime         -100         0"), Some(-100_000_000_000));
        assert_eq!(said("boottime           -2 500000000"), Some(-1_500_000_000));
        assert_eq!(said("boottime"), None);
        assert_eq!(said(""), None);
    }
}
