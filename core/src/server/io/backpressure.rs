//! Stops reading large requests while incomplete messages exceed their share of the memory budget.
//!
//! One client at a time may continue, so that some request always completes and frees its memory. Short requests and other servers never wait.

use super::{ConnectionId, Io};
use crate::memory::{Budget, Consumer, Gauge};

/// A frame up to this length is always read.
pub(in crate::server) const SHORT_FRAME_BYTES_MAX: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct Backpressure {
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
            exempt: None,
            waiting: Vec::new(),
            requests: Gauge::new(Consumer::Requests),
            responses: Gauge::new(Consumer::Responses),
        }
    }
}

impl Io {
    /// Returns whether a connection must wait before it reads more of a large frame. It is woken when that may have changed.
    pub(in crate::server) fn must_wait_for_memory(&mut self, id: ConnectionId) -> bool {
        if self.partial_bytes <= self.backpressure.share_bytes || self.get(id).is_none_or(|it| it.is_between_servers())
        {
            return false;
        }
        let Backpressure { exempt, waiting, .. } = &mut self.backpressure;
        let must_wait = *exempt.get_or_insert(id) != id;
        if must_wait && !waiting.contains(&id) {
            waiting.push(id);
        }
        must_wait
    }

    /// Records that a connection's incomplete frame is gone, and wakes those that wait for its memory.
    #[inline]
    pub(super) fn on_frame_ended(&mut self, id: ConnectionId, frame_bytes: usize) {
        let was_exempt = self.backpressure.exempt.take_if(|exempt| *exempt == id).is_some();
        if was_exempt || frame_bytes > SHORT_FRAME_BYTES_MAX {
            for id in std::mem::take(&mut self.backpressure.waiting) {
                self.get(id).iter().for_each(|connection| connection.wake_reader.notify_one());
            }
        }
    }

    /// Updates what the status says of the connections' buffers.
    pub(in crate::server) fn update_memory_gauges(&mut self) {
        self.backpressure.requests.set(self.partial_bytes as u64);
        self.backpressure.responses.set(self.unread_bytes as u64);
    }
}
