//! Repairs the damaged values that no client reads, with a window of requests in flight that adapts to the other servers' disks.

use std::time::Duration;

use star_types::{key::Key, store::Store, time::Time};

use crate::replica::Replica;

/// The limits of the window, in requests.
const WINDOW_MIN: usize = 16;
const WINDOW_MAX: usize = 1024;

/// No further repair begins while the values in flight have this many bytes.
const IN_FLIGHT_BYTES_MAX: u64 = 16 << 20;

/// The window shrinks once replies take this much longer than the fastest. The reads of the source's clients wait in the same queue.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(100);

/// The pause after a pass over the damaged keys that has repaired none.
const PASS_PAUSE: Duration = Duration::from_secs(5);

/// Where the pass over the damaged keys is.
#[derive(Debug, Default)]
pub(crate) struct RepairPass {
    after: Option<Key>,
    paused_until: Time,
    /// Whether a value was repaired since the pass began.
    has_progress: bool,
    /// Whether a reply has made space in the window, which the end of the turn fills.
    pub(crate) is_due: bool,
    /// How far the window exceeds its minimum.
    growth: usize,
    fastest_reply: Option<Duration>,
}

impl RepairPass {
    /// Records a repair whose reply has taken this long.
    pub(crate) fn on_repaired(&mut self, latency: Duration) {
        let fastest = self.fastest_reply.map_or(latency, |fastest| fastest.min(latency));
        self.fastest_reply = Some(fastest);
        self.growth = if latency <= fastest + QUEUE_DELAY_MAX {
            (self.growth + 1).min(WINDOW_MAX - WINDOW_MIN)
        } else {
            self.growth.saturating_sub(1)
        };
        self.has_progress = true;
        self.is_due = true;
    }

    /// Records that a server has not replied in time.
    pub(crate) fn on_timeout(&mut self) {
        self.growth = 0;
    }

    /// Returns as many repairs as the window allows, unless the pass pauses.
    pub(crate) fn due_repairs(&mut self, now: Time, store: &impl Store, replicas: &[Replica]) -> Option<DueRepairs> {
        self.is_due = false;
        if now < self.paused_until || !store.accepts_repairs() {
            return None;
        }
        let running = || replicas.iter().flat_map(|replica| replica.value_repairs.running());
        let count = (WINDOW_MIN + self.growth).saturating_sub(running().count());
        let bytes = running().map(u64::from).sum();
        let keys = store.damaged_keys(self.after.as_ref(), count);
        Some(DueRepairs { is_at_end: keys.len() < count, keys: keys.into_iter(), bytes })
    }

    /// Records that the repair of a key has begun.
    pub(crate) fn advance(&mut self, key: Key) {
        self.after = Some(key);
    }

    /// Starts the next pass if these repairs were the last.
    pub(crate) fn finish(&mut self, now: Time, begun: &DueRepairs, replicas: &[Replica]) {
        // The store marks further keys as others are repaired, so only a pass without effect is followed by a pause.
        if begun.is_at_end
            && self.after.take().is_some()
            && !std::mem::take(&mut self.has_progress)
            && replicas.iter().all(|replica| replica.value_repairs.running().next().is_none())
        {
            *self = Self { paused_until: now + PASS_PAUSE, ..Self::default() };
        }
    }
}

/// The damaged keys for which the window has space.
pub(crate) struct DueRepairs {
    keys: std::vec::IntoIter<Key>,
    /// The bytes of the values in flight.
    bytes: u64,
    /// Whether these keys end the pass.
    is_at_end: bool,
}

impl DueRepairs {
    /// Returns the next key to repair, unless too many bytes are in flight.
    pub(crate) fn next_key(&mut self, store: &impl Store) -> Option<Key> {
        let key = self.keys.next()?;
        if self.bytes >= IN_FLIGHT_BYTES_MAX {
            self.is_at_end = false;
            return None;
        }
        self.bytes += store.summary(&key).map_or(0, |summary| summary.value_bytes as u64);
        Some(key)
    }
}
