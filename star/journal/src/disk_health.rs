//! Detects a degraded disk: one that is too slow or too full for the other replicas to wait for it.

use std::{
    sync::atomic::{
        AtomicBool, AtomicU64,
        Ordering::{Acquire, Relaxed, Release},
    },
    time::Duration,
};

use star_core::Time;

/// A disk is degraded if one batch takes this long. Ordinary heavy load, which all servers of a machine may share, stays below it.
const SLOW: Duration = Duration::from_secs(1);

/// The server checks the disk with each tick. After a gap this long, its process was paused, which says nothing about the disk.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// The interval between probe writes to a degraded disk, which detect its recovery.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Flap damping. A disk that is slow again within this time must stay fast for `FAST_FOR_MIN` before it counts as recovered, and twice
/// as long after each relapse, up to `FAST_FOR_MAX`. Otherwise its server would keep leaving and rejoining its stars.
const AGAIN_WITHIN: Duration = Duration::from_mins(10);
const FAST_FOR_MIN: Duration = Duration::from_secs(10);
const FAST_FOR_MAX: Duration = Duration::from_mins(5);

/// The latency and free-space state of a journal's disk. Times are nanoseconds, 0 for none.
#[derive(Debug, Default)]
pub(crate) struct DiskHealth {
    /// The start of the batch in flight.
    begun: AtomicU64,
    /// When the disk became slow. It is cleared once the disk has been fast for long enough.
    slow_since: AtomicU64,
    /// When it became fast again.
    fast_since: AtomicU64,
    /// How long it must stay fast to count as recovered.
    fast_for: AtomicU64,
    /// When it was last known to be slow.
    last_slow: AtomicU64,
    /// When the disk became nearly full.
    nearly_full_since: AtomicU64,
    /// When the server last checked the disk, and when it first did so after the last pause.
    checked_at: AtomicU64,
    resumed_at: AtomicU64,
    /// Whether the last log line reported the disk as slow.
    is_reported: AtomicBool,
}

impl DiskHealth {
    /// Records that the server runs, and checks the disk.
    pub(crate) fn on_check(&self, now: Time) {
        if self.is_paused(now) {
            self.resumed_at.store(now.0, Relaxed);
        }
        self.checked_at.store(now.0, Release);
    }

    fn is_paused(&self, now: Time) -> bool {
        let checked_at = Time(self.checked_at.load(Acquire));
        checked_at.0 > 0 && now.since(checked_at) >= PAUSE_MIN
    }

    /// Returns whether a batch has taken too long since the last pause.
    fn is_late(&self, begun: Time, now: Time) -> bool {
        !self.is_paused(now) && now.since(begun.max(Time(self.resumed_at.load(Relaxed)))) >= SLOW
    }

    /// Records the start of a batch.
    pub(crate) fn begin(&self, now: Time) {
        self.begun.store(now.0, Relaxed);
    }

    /// Records the end of the batch, and returns its duration.
    pub(crate) fn end(&self, now: Time) -> Duration {
        let begun = Time(self.begun.swap(0, Relaxed));
        let took = now.since(begun);
        if self.is_late(begun, now) {
            self.record_slow(begun, now);
        } else if took < SLOW && self.slow_since.load(Relaxed) != 0 {
            let _ = self.fast_since.compare_exchange(0, begun.0, Relaxed, Relaxed);
            if now.since(Time(self.fast_since.load(Relaxed))).as_nanos() as u64 >= self.fast_for.load(Relaxed) {
                self.slow_since.store(0, Relaxed);
            }
        }
        took
    }

    fn record_slow(&self, begun: Time, now: Time) {
        let last = Time(self.last_slow.swap(now.0, Relaxed));
        let was_fast = self.fast_since.swap(0, Relaxed) != 0;
        if self.slow_since.load(Relaxed) == 0 {
            self.slow_since.store(begun.0, Relaxed);
        } else if !was_fast {
            return;
        }
        let is_again = last.0 > 0 && now.since(last) < AGAIN_WITHIN;
        let before = Duration::from_nanos(self.fast_for.load(Relaxed));
        let wanted = if is_again { (before * 2).clamp(FAST_FOR_MIN, FAST_FOR_MAX) } else { Duration::ZERO };
        self.fast_for.store(wanted.as_nanos() as u64, Relaxed);
    }

    /// Returns the start of the batch in flight.
    pub(crate) fn batch_begun(&self) -> Option<Time> {
        Some(Time(self.begun.load(Relaxed))).filter(|begun| begun.0 > 0)
    }

    pub(crate) fn is_nearly_full(&self) -> bool {
        self.nearly_full_since.load(Relaxed) != 0
    }

    pub(crate) fn set_nearly_full(&self, now: Option<Time>) {
        self.nearly_full_since.store(now.map_or(0, |now| now.0), Relaxed);
    }

    /// Returns the time at which the disk became degraded, if it is.
    pub(crate) fn since(&self, now: Time) -> Option<Time> {
        let get = |time: &AtomicU64| Some(Time(time.load(Relaxed))).filter(|time| time.0 > 0);
        let is_late = |begun: &Time| self.is_late(*begun, now);
        let all = [get(&self.slow_since), get(&self.nearly_full_since), get(&self.begun).filter(is_late)];
        all.into_iter().flatten().min()
    }

    /// Returns a change to log, once: `true` if the disk has become slow, and `false` if it no longer is.
    pub(crate) fn take_change(&self, now: Time) -> Option<bool> {
        let is_slow = self.since(now).is_some() && !self.is_nearly_full();
        (self.is_reported.swap(is_slow, Relaxed) != is_slow).then_some(is_slow)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_degraded_from_the_first_slow_batch_to_the_next_fast_one() {
        let health = DiskHealth::default();
        let at = |ms: u64| Time(ms * 1_000_000);
        health.begin(at(100));
        assert_eq!((health.since(at(1_099)), health.since(at(1_100))), (None, Some(at(100))));
        assert_eq!(health.end(at(2_000)), Duration::from_millis(1_900));
        health.begin(at(2_500));
        assert_eq!(health.since(at(2_600)), Some(at(100)));
        health.end(at(4_000));
        assert_eq!((health.since(at(4_000)), health.take_change(at(4_000))), (Some(at(100)), Some(true)));
        health.begin(at(5_000));
        health.end(at(5_001));
        assert_eq!(
            (health.since(at(9_000)), health.take_change(at(9_000)), health.take_change(at(9_001))),
            (None, Some(false), None)
        );
    }

    #[test]
    fn a_flapping_disk_must_be_fast_for_longer_each_time() {
        let health = DiskHealth::default();
        let mut now = Time(1);
        let mut batch = |took: Duration| {
            health.begin(now);
            now = now + took;
            health.end(now);
            (now, health.since(now).is_some())
        };
        let mut waits = Vec::new();
        for _ in 0..8 {
            let (slow, _) = batch(Duration::from_secs(3));
            let fast = (0..1000).map(|_| batch(Duration::from_millis(500))).find(|(_, is_degraded)| !is_degraded);
            waits.push(fast.expect("a time").0.since(slow).as_secs());
        }
        assert_eq!(waits, [0, 10, 20, 40, 80, 160, 300, 300]);
        batch(AGAIN_WITHIN);
        batch(Duration::from_millis(500));
        now = now + AGAIN_WITHIN;
        health.begin(now);
        health.end(now + Duration::from_secs(2));
        health.begin(now);
        health.end(now + Duration::from_millis(1));
        assert!(health.since(now).is_none(), "that was long ago");
    }

    #[test]
    fn a_pause_of_the_process_is_no_slow_disk() {
        let health = DiskHealth::default();
        let at = |ms: u64| Time(ms * 1_000_000);
        let check = |ms| {
            health.on_check(at(ms));
            health.since(at(ms))
        };
        check(100);
        health.begin(at(100));
        health.end(at(2_000));
        assert_eq!(check(2_000), None, "the journal's thread has resumed first");
        health.begin(at(2_000));
        assert_eq!(check(4_000), None, "the server's thread has resumed first");
        assert_eq!([4_400, 4_800, 5_000].map(check), [None, None, Some(at(2_000))]);
    }

    #[test]
    fn a_nearly_full_disk_is_degraded() {
        let health = DiskHealth::default();
        let at = |ms: u64| Time(ms * 1_000_000);
        health.set_nearly_full(Some(at(5)));
        assert_eq!((health.since(at(6)), health.take_change(at(6))), (Some(at(5)), None));
        health.set_nearly_full(None);
        assert_eq!(health.since(at(7)), None);
    }
}
