//! Bounds the memory of input that is read but not handled: incomplete frames, and the frames of connections that have to wait.
//!
//! Beyond its share of the memory budget, clients are read in small steps, and only one at a time may continue a large frame. So some
//! request always completes and frees its memory. Beyond `partial_bytes_max`, the client with the most input is closed.

use tracing::info;

use super::{ConnectionId, Io};
use crate::memory::{Budget, Consumer, Gauge};

/// A frame up to this length is always read.
const SHORT_FRAME_BYTES_MAX: usize = 256 << 10;

/// Short inputs may take only this part of the limit. There can be thousands, and each also costs a socket's buffer and allocator slack.
const SHORT_INPUTS_DIVISOR: usize = 4;

fn short_part(bytes: usize) -> usize {
    if bytes <= SHORT_FRAME_BYTES_MAX { bytes } else { 0 }
}

#[derive(Debug)]
pub(super) struct Backpressure {
    /// The memory of all inputs that are short.
    short_bytes: usize,
    share_bytes: usize,
    /// The client that may exceed the share, until its frame is complete.
    exempt: Option<ConnectionId>,
    waiting: Vec<ConnectionId>,
    requests: Gauge,
    responses: Gauge,
}

impl Backpressure {
    pub(super) fn new() -> Self {
        Self {
            share_bytes: Budget::current().share(Consumer::Requests) as usize,
            short_bytes: 0,
            exempt: None,
            waiting: Vec::new(),
            requests: Gauge::new(Consumer::Requests),
            responses: Gauge::new(Consumer::Responses),
        }
    }
}

impl Io {
    /// Returns whether input exceeds its share, and this connection is a client's.
    #[inline]
    pub(in crate::server) fn is_memory_short_for(&mut self, id: ConnectionId) -> bool {
        self.partial_bytes > self.backpressure.share_bytes && self.get(id).is_some_and(|it| !it.is_between_servers())
    }

    /// While memory is short, returns whether a client must wait before more of its frame is read. It is woken when that may have changed.
    pub(in crate::server) fn must_wait_for_memory(&mut self, id: ConnectionId, frame_bytes: usize) -> bool {
        if frame_bytes <= SHORT_FRAME_BYTES_MAX {
            return false;
        }
        let Backpressure { exempt, waiting, .. } = &mut self.backpressure;
        let must_wait = *exempt.get_or_insert(id) != id;
        if must_wait && !waiting.contains(&id) {
            waiting.push(id);
        }
        must_wait
    }

    /// Records a connection's complete frames, and the memory of its remaining input. If all input exceeds the limit, returns the client
    /// that has the most. That one is closed, unless it is `id`.
    #[inline]
    pub(in crate::server) fn record_input(
        &mut self,
        id: ConnectionId,
        frames: u64,
        bytes: usize,
    ) -> Option<ConnectionId> {
        let connection = self.get(id)?;
        connection.frames += frames;
        let has_ended = frames > 0 || bytes == 0;
        if has_ended {
            connection.partial_age_s = 0;
        }
        let before = std::mem::replace(&mut connection.partial_bytes, bytes);
        if before == 0 && bytes == 0 {
            return None;
        }
        self.partial_bytes = self.partial_bytes + bytes - before;
        if has_ended && before > 0 {
            self.on_frame_ended(id, before);
        }
        let short_bytes = &mut self.backpressure.short_bytes;
        *short_bytes = *short_bytes + short_part(bytes) - short_part(before);
        let bytes_max = self.limits.partial_bytes_max;
        if short_part(bytes) > before && *short_bytes > bytes_max / SHORT_INPUTS_DIVISOR {
            self.close_largest(id, bytes_max / SHORT_INPUTS_DIVISOR, short_part)
        } else if bytes > before && self.partial_bytes > bytes_max {
            self.close_largest(id, bytes_max, std::convert::identity)
        } else {
            None
        }
    }

    /// `counted` returns how much of a connection's input counts against `bytes_max`.
    #[cold]
    fn close_largest(
        &mut self,
        reading: ConnectionId,
        bytes_max: usize,
        counted: fn(usize) -> usize,
    ) -> Option<ConnectionId> {
        let staying = || self.connections.iter().flatten().filter(|one| !one.is_closing);
        if staying().map(|one| counted(one.partial_bytes)).sum::<usize>() <= bytes_max {
            return None;
        }
        let clients = staying().filter(|one| one.peer.is_none() && counted(one.partial_bytes) > 0);
        let largest = clients.max_by_key(|one| one.partial_bytes)?.id;
        if largest != reading {
            info!(
                "closing the client with the largest incomplete message: the buffer for incomplete messages is full \
                 ([limits] partial_bytes_max)"
            );
            self.close(largest);
        }
        Some(largest)
    }

    /// Wakes the clients that wait for the memory of a frame that is gone.
    fn on_frame_ended(&mut self, id: ConnectionId, frame_bytes: usize) {
        let was_exempt = self.backpressure.exempt.take_if(|exempt| *exempt == id).is_some();
        if was_exempt || frame_bytes > SHORT_FRAME_BYTES_MAX {
            std::mem::take(&mut self.backpressure.waiting).into_iter().for_each(|id| self.wake(id));
        }
    }

    /// Updates what the status says of the connections' buffers.
    pub(in crate::server) fn update_memory_gauges(&mut self) {
        self.backpressure.requests.set(self.partial_bytes as u64);
        self.backpressure.responses.set(self.unread_bytes as u64);
    }
}
