//! A token bucket for bytes.

use std::{num::NonZeroU64, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// The idle time whose bytes may pass at once. It makes up for timers that fire late.
const BURST: Duration = Duration::from_millis(50);

/// A limit on the bytes per second. Its clones share it.
#[derive(Clone, Debug)]
pub struct RateLimit {
    bytes_per_second: NonZeroU64,
    /// The time by which all bytes so far may have passed.
    due: Arc<Mutex<Instant>>,
}

impl RateLimit {
    /// Creates a limit.
    pub fn new(bytes_per_second: NonZeroU64) -> Self {
        Self { bytes_per_second, due: Arc::new(Mutex::new(Instant::now())) }
    }

    /// Counts `bytes`, and returns how long the caller must wait for them.
    pub fn reserve(&self, bytes: usize) -> Duration {
        let now = Instant::now();
        let mut due = self.due.lock();
        *due = due.max(now - BURST) + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second.get() as f64);
        *due - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clones_share_the_rate_and_idle_time_is_not_saved_up() {
        let limit = RateLimit::new(NonZeroU64::new(1000).unwrap());
        assert_eq!([limit.reserve(1000), limit.clone().reserve(2000)].map(|wait| wait.as_millis()), [1000, 3000]);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(limit.reserve(1000), Duration::from_millis(950));
    }
}
