//! How much is read from a connection at once.

use bytes::BytesMut;

/// Enough for a batch, little enough that others get their turn.
const MAX: usize = 64 << 10;

/// For a connection that never says more: there may be thousands.
const MIN: usize = 4 << 10;

/// The most that one read takes of a large frame.
const LARGE_MAX: usize = 512 << 10;

/// A large frame gets at most this many times the space that it has filled, so that a mere length reserves little.
const GROWTH_FACTOR: usize = 128;

/// With TLS, the last read of a frame also decrypts what follows it in its record. Without space for that, the whole frame would be copied.
const SLACK: usize = 32 << 10;

/// How much is read at once, in bytes: as much as comes. What is read together is answered together.
#[derive(Debug)]
pub(super) struct ReadSize(usize);

impl ReadSize {
    pub(super) fn new() -> Self {
        Self(MIN)
    }

    /// Room for the next read, where `wanted_bytes` are known to come.
    fn room(&self, wanted_bytes: usize) -> usize {
        wanted_bytes.max(self.0).min(MAX)
    }

    /// Makes space in `buffer`, whose frame lacks `wanted_bytes`. Returns how much the next read may take.
    #[inline]
    pub(super) fn prepare(&self, buffer: &mut BytesMut, wanted_bytes: usize) -> usize {
        if wanted_bytes > 0 && buffer.len() + wanted_bytes > 2 * MAX {
            // Each growth copies the frame, so it gets its space in few steps, and little for the frames that follow.
            if buffer.capacity() - buffer.len() < wanted_bytes.min(MIN) {
                buffer.reserve((wanted_bytes + SLACK).min(MAX.max(GROWTH_FACTOR * buffer.len())));
            }
            return wanted_bytes.min(LARGE_MAX).min(buffer.capacity() - buffer.len());
        }
        buffer.reserve(self.room(wanted_bytes));
        buffer.capacity() - buffer.len()
    }

    /// `read_bytes` were read into room for `room_bytes`; returns whether there may be more to read.
    pub(super) fn note(&mut self, read_bytes: usize, room_bytes: usize) -> bool {
        let is_full = read_bytes == room_bytes;
        if is_full {
            self.0 = (self.0 * 4).min(MAX);
        } else if read_bytes < self.0 / 8 {
            self.0 = (self.0 / 2).max(MIN);
        }
        is_full
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_frame_is_copied_at_most_twice_and_its_length_alone_reserves_little() {
        let (size, mut buffer, frame_bytes) = (ReadSize::new(), BytesMut::from(&[0; 20][..]), 4 << 20);
        let mut capacities = Vec::new();
        while buffer.len() < frame_bytes {
            let wanted_bytes = frame_bytes - buffer.len();
            let room = size.prepare(&mut buffer, wanted_bytes);
            assert!((1..=LARGE_MAX).contains(&room));
            capacities.push(buffer.capacity());
            buffer.resize(buffer.len() + room, 1);
        }
        assert!(buffer.capacity() >= frame_bytes + SLACK);
        capacities.dedup();
        assert!(capacities.len() == 2 && capacities[0] < 2 * MAX && buffer.len() == frame_bytes, "{capacities:?}");
    }

    #[test]
    fn room_grows_with_what_comes_and_shrinks_again() {
        let mut size = ReadSize::new();
        assert_eq!((size.room(0), size.room(10_000), size.room(1 << 30)), (MIN, 10_000, MAX));
        for _ in 0..4 {
            assert!(size.note(size.room(0), size.room(0)), "full: there may be more");
        }
        assert_eq!(size.room(0), MAX);
        assert!(!size.note(MAX / 4, MAX), "all was read");
        assert_eq!(size.room(0), MAX, "about as much as it has room for");
        for _ in 0..8 {
            size.note(100, size.room(0));
        }
        assert_eq!(size.room(0), MIN);
    }
}
