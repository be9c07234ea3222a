//! Divides the share of streamed transfers between them. A transfer that gets too little uses smaller buffers, and never waits here.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{Budget, Consumer};

/// Buffers up to this size may use the last quarter of the share. So long transfers cannot slow down short ones.
const SHORT_BYTES_MAX: u64 = 1 << 20;

/// A transfer's part of the share of [`Consumer::Transfers`], until it is dropped.
#[derive(Debug, Default)]
pub struct Reservation {
    bytes: AtomicU64,
}

fn share_bytes() -> u64 {
    Budget::current().share(Consumer::Transfers)
}

impl Reservation {
    /// A buffer of this size needs no reservation. The limit of connections bounds the sum of these.
    pub const FREE_BYTES: usize = 16 << 10;

    /// Returns whether transfers use so little of their share that slow ones may keep large buffers.
    pub fn is_share_plentiful() -> bool {
        Consumer::Transfers.used_bytes() < share_bytes() / 4
    }

    fn bytes_of_others(&self) -> u64 {
        Consumer::Transfers.used_bytes().saturating_sub(self.bytes.load(Relaxed))
    }

    /// Counts a buffer that another limit has admitted.
    pub fn set(&self, bytes: usize) {
        let bytes = if bytes > Self::FREE_BYTES { bytes as u64 } else { 0 };
        let before = self.bytes.swap(bytes, Relaxed);
        if before != bytes {
            Consumer::Transfers.counter().fetch_add(bytes.wrapping_sub(before), Relaxed);
        }
    }

    /// Reserves exactly `bytes`, or changes nothing and returns false. The only transfer gets any size.
    pub fn try_set(&self, bytes: usize) -> bool {
        let limit = if bytes as u64 <= SHORT_BYTES_MAX { share_bytes() } else { share_bytes() / 4 * 3 };
        let others = self.bytes_of_others();
        let fits = bytes <= Self::FREE_BYTES || others == 0 || others + bytes as u64 <= limit;
        if fits {
            self.set(bytes);
        }
        fits
    }

    /// Reserves up to `bytes`, and returns how many. It takes at most a quarter of what is left, so later transfers get some too.
    pub fn set_at_most(&self, bytes: usize) -> usize {
        let left = (share_bytes() / 4 * 3).saturating_sub(self.bytes_of_others());
        let granted = bytes.min((left / 4) as usize).max(Self::FREE_BYTES);
        self.set(granted);
        granted
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_long_transfers_leaves_memory_for_a_short_one() {
        let long: Vec<Reservation> = (0..10_000).map(|_| Reservation::default()).collect();
        let granted: Vec<usize> = long.iter().map(|one| one.set_at_most(usize::MAX)).collect();
        assert_eq!(granted.last(), Some(&Reservation::FREE_BYTES));
        assert!(Consumer::Transfers.used_bytes() <= share_bytes() / 4 * 3 && !Reservation::is_share_plentiful());
        assert!(!Reservation::default().try_set(4 << 20));
        assert!(Reservation::default().try_set(200_000));
        drop(long);
        assert_eq!(Consumer::Transfers.used_bytes(), 0);
    }
}
