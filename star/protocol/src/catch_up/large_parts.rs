//! Bounds the memory of a learner's replies. A part can be as long as the longest value, and every star has a request in flight.
//!
//! A request says how long a value may be. A source refuses a part with a longer one, and names its length. The learner requests such parts
//! in order of arrival, as many at a time as fit into its share of the memory budget. Only the speed of a catch-up depends on this.

use std::{collections::VecDeque, time::Duration};

use star_types::{ids::StarId, time::Time};

use crate::config::NodeConfig;

/// The range of the length that a request allows without a place in the queue. The maximum holds a chunk.
const ALLOWED_BYTES_MIN: u64 = 512 << 10;
const ALLOWED_BYTES_MAX: u64 = 5 << 20;

/// A star that has not polled for this long has stopped its catch-up, and loses its place.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the longest value that all stars may request at the same time.
pub(super) fn allowed_bytes(config: &NodeConfig) -> u32 {
    (config.catch_up_bytes_max / u64::from(config.stars)).clamp(ALLOWED_BYTES_MIN, ALLOWED_BYTES_MAX) as u32
}

/// The stars of one server that need a large part.
#[derive(Debug, Default)]
pub(crate) struct LargePartQueue(VecDeque<Waiter>);

#[derive(Debug)]
struct Waiter {
    star: StarId,
    bytes: u64,
    polled_at: Time,
}

impl LargePartQueue {
    /// The most bytes of large parts in flight, however large the share is. More would not make a copy faster.
    const BYTES_MAX: u64 = 64 << 20;

    /// Queues a star, or renews its place. Returns whether it may request its part. The first star always may.
    pub(super) fn poll(&mut self, star: StarId, bytes: u64, now: Time, share_bytes: u64) -> bool {
        self.0.retain(|waiter| waiter.star == star || now.since(waiter.polled_at) < POLL_TIMEOUT);
        let waiter = Waiter { star, bytes, polled_at: now };
        let position = self.0.iter().position(|waiter| waiter.star == star).unwrap_or(self.0.len());
        match self.0.get_mut(position) {
            Some(known) => *known = waiter,
            None => self.0.push_back(waiter),
        }
        let total_bytes: u64 = self.0.range(..=position).map(|waiter| waiter.bytes).sum();
        position == 0 || total_bytes <= share_bytes.min(Self::BYTES_MAX)
    }

    pub(crate) fn leave(&mut self, star: StarId) {
        self.0.retain(|waiter| waiter.star != star);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stars_take_turns_within_the_share_and_an_absent_one_loses_its_place() {
        let mut queue = LargePartQueue::default();
        let mut poll = |star, bytes, ms| queue.poll(StarId(star), bytes, Time::ZERO + Duration::from_millis(ms), 10);
        assert!(poll(0, 60, 0), "the first may exceed the share");
        assert!(!poll(1, 4, 400) && !poll(2, 4, 400) && !poll(3, 4, 400));
        assert!(poll(2, 4, 600) && poll(1, 4, 600) && !poll(3, 4, 600));
        queue.leave(StarId(1));
        assert!(queue.poll(StarId(3), 4, Time::ZERO + Duration::from_millis(620), 10));
    }
}
