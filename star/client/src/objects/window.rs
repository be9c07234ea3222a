//! Sizes the buffers of one [`ObjectReader`](super::ObjectReader) by the speed of its caller, within the process's memory budget.

use std::{sync::Arc, time::Duration};

use star_core::{Time, memory::Reservation, object::CHUNK_BYTES};

/// The piece that the caller has, and two that are read ahead.
const WINDOW_BYTES_MAX: usize = 3 * CHUNK_BYTES;

/// The first window while memory is scarce.
const FIRST_BYTES: usize = 64 << 10;

/// A window grows by at most this factor. A socket's buffers make any client seem fast at first.
const GROWTH_FACTOR_MAX: usize = 4;

/// A window holds what the caller takes in this time: the first while memory is plentiful, and else the second.
const HORIZON: Duration = Duration::from_secs(1);
const SCARCE_HORIZON: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Window {
    /// Pieces that the caller forwards share it.
    pub(super) reservation: Arc<Reservation>,
    /// The most bytes that the reader may hold; 0 before the first piece.
    bytes: usize,
    /// When the caller got its last piece, and how long that was.
    last_piece: Option<(Time, usize)>,
}

impl Window {
    /// Records that the caller gets a piece.
    pub(super) fn on_piece(&mut self, now: Time, bytes: usize) {
        self.last_piece = Some((now, bytes));
    }

    /// Returns the size of the window, after adapting it if the caller has finished a piece. `left_bytes` are still to be returned.
    pub(super) fn adapt(&mut self, now: Time, left_bytes: u64) -> usize {
        if self.last_piece.is_none() && self.bytes > 0 {
            return self.bytes;
        }
        let is_plentiful = Reservation::is_share_plentiful();
        let wanted = match self.last_piece.take() {
            None if is_plentiful => WINDOW_BYTES_MAX,
            None => FIRST_BYTES,
            Some((since, bytes)) => {
                let horizon = if is_plentiful { HORIZON } else { SCARCE_HORIZON };
                let by_speed = bytes as u128 * horizon.as_nanos() / now.since(since).as_nanos().max(1);
                by_speed.min((GROWTH_FACTOR_MAX * self.bytes.max(bytes)).min(WINDOW_BYTES_MAX) as u128) as usize
            }
        };
        self.bytes = self.reservation.set_at_most(left_bytes.min(wanted as u64) as usize);
        if self.bytes < CHUNK_BYTES && (self.bytes as u64) < left_bytes {
            // Buffers of few sizes fragment the heap less.
            self.bytes = 1 << self.bytes.ilog2();
            self.reservation.set(self.bytes);
        }
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_caller_gets_short_pieces_until_it_keeps_up_again() {
        let mut window = Window::default();
        let mut now = Time::ZERO;
        let mut next = |bytes: usize, took: Duration| {
            window.on_piece(now, bytes);
            now = now + took;
            window.adapt(now, u64::MAX)
        };
        assert_eq!(next(CHUNK_BYTES, Duration::from_millis(10)), WINDOW_BYTES_MAX);
        let mut bytes = next(CHUNK_BYTES, Duration::from_secs(400));
        assert_eq!(bytes, Reservation::FREE_BYTES);
        for _ in 0..5 {
            let before = bytes;
            bytes = next(before, Duration::from_micros(10));
            assert!(bytes <= GROWTH_FACTOR_MAX * before);
        }
        assert_eq!(bytes, WINDOW_BYTES_MAX);
    }
}
