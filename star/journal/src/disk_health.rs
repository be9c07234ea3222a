//! Whether a disk is too slow, or too full, for others to wait for it.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use star_core::Time;

/// A disk that takes longer than this with one batch is in trouble. One under heavy load, which all servers of a machine may
/// share, is not.
const SLOW: Duration = Duration::from_secs(1);

/// How often a disk in trouble is tried, so that it is known when that is over.
pub(crate) const TRIED_EVERY: Duration = Duration::from_secs(1);

/// A disk that is slow again so soon is not believed at once when it is fast again: it must stay so, first for the shortest of these
/// times, then for twice as long each time. Else its server would leave its stars and come back all the time.
const AGAIN_WITHIN: Duration = Duration::from_mins(10);
const FAST_FOR_MIN: Duration = Duration::from_secs(10);
const FAST_FOR_MAX: Duration = Duration::from_mins(5);

/// See the module. Times are nanoseconds, 0 for none.
#[derive(Debug, Default)]
pub(crate) struct DiskHealth {
    /// When the batch under way was begun.
    begun: AtomicU64,
    /// Since when the disk has been slow, or has not been fast for long enough.
    slow_since: AtomicU64,
    /// Since when it has been fast again.
    fast_since: AtomicU64,
    /// For how long it must be.
    fast_for: AtomicU64,
    /// When it was last known to be slow.
    last_slow: AtomicU64,
    /// Since when there is little room.
    tight_since: AtomicU64,
    is_told: AtomicBool,
}

impl DiskHealth {
    /// A batch is being written.
    pub(crate) fn begin(&self, now: Time) {
        self.begun.store(now.0, Relaxed);
    }

    /// It is on disk. Returns how long that took.
    pub(crate) fn end(&self, now: Time) -> Duration {
        let begun = Time(self.begun.swap(0, Relaxed));
        let took = now.since(begun);
        if took >= SLOW {
            self.note_slow(begun, now);
        } else if self.slow_since.load(Relaxed) != 0 {
            let _ = self.fast_since.compare_exchange(0, begun.0, Relaxed, Relaxed);
            if now.since(Time(self.fast_since.load(Relaxed))).as_nanos() as u64 >= self.fast_for.load(Relaxed) {
                self.slow_since.store(0, Relaxed);
            }
        }
        took
    }

    fn note_slow(&self, begun: Time, now: Time) {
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

    pub(crate) fn is_tight(&self) -> bool {
        self.tight_since.load(Relaxed) != 0
    }

    pub(crate) fn set_tight(&self, now: Option<Time>) {
        self.tight_since.store(now.map_or(0, |now| now.0), Relaxed);
    }

    /// Since when there has been trouble.
    pub(crate) fn since(&self, now: Time) -> Option<Time> {
        let get = |time: &AtomicU64| Some(Time(time.load(Relaxed))).filter(|time| time.0 > 0);
        let is_late = |begun: &Time| now.since(*begun) >= SLOW;
        let all = [get(&self.slow_since), get(&self.tight_since), get(&self.begun).filter(is_late)];
        all.into_iter().flatten().min()
    }

    /// Whether people are to hear now that the disk is slow (`true`), or that it is not any more.
    pub(crate) fn news(&self, now: Time) -> Option<bool> {
        let is_slow = self.since(now).is_some() && !self.is_tight();
        (self.is_told.swap(is_slow, Relaxed) != is_slow).then_some(is_slow)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_in_trouble_from_the_first_slow_batch_to_the_next_fast_one() {
        let (trouble, at) = (DiskHealth::default(), |ms: u64| Time(ms * 1_000_000));
        trouble.begin(at(100));
        assert_eq!((trouble.since(at(1_099)), trouble.since(at(1_100))), (None, Some(at(100))));
        assert_eq!(trouble.end(at(2_000)), Duration::from_millis(1_900));
        trouble.begin(at(2_500));
        assert_eq!(trouble.since(at(2_600)), Some(at(100)));
        trouble.end(at(4_000));
        assert_eq!((trouble.since(at(4_000)), trouble.news(at(4_000))), (Some(at(100)), Some(true)));
        trouble.begin(at(5_000));
        trouble.end(at(5_001));
        assert_eq!(
            (trouble.since(at(9_000)), trouble.news(at(9_000)), trouble.news(at(9_001))),
            (None, Some(false), None)
        );
    }

    #[test]
    fn one_that_is_slow_again_and_again_must_be_fast_for_longer_each_time() {
        let (trouble, mut now) = (DiskHealth::default(), Time(1));
        let mut batch = |took: Duration| {
            trouble.begin(now);
            now = now + took;
            trouble.end(now);
            (now, trouble.since(now).is_some())
        };
        let mut waits = Vec::new();
        for _ in 0..8 {
            let (slow, _) = batch(Duration::from_secs(3));
            let fast = (0..1000).map(|_| batch(Duration::from_millis(500))).find(|(_, is_in_trouble)| !is_in_trouble);
            waits.push(fast.expect("a time").0.since(slow).as_secs());
        }
        assert_eq!(waits, [0, 10, 20, 40, 80, 160, 300, 300]);
        batch(AGAIN_WITHIN);
        batch(Duration::from_millis(500));
        now = now + AGAIN_WITHIN;
        trouble.begin(now);
        trouble.end(now + Duration::from_secs(2));
        trouble.begin(now);
        trouble.end(now + Duration::from_millis(1));
        assert!(trouble.since(now).is_none(), "that was long ago");
    }

    #[test]
    fn so_is_one_that_is_nearly_full() {
        let (trouble, at) = (DiskHealth::default(), |ms: u64| Time(ms * 1_000_000));
        trouble.set_tight(Some(at(5)));
        assert_eq!((trouble.since(at(6)), trouble.news(at(6))), (Some(at(5)), None));
        trouble.set_tight(None);
        assert_eq!(trouble.since(at(7)), None);
    }
}
