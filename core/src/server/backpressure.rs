//! Bounds the memory of input that is read but not handled: incomplete frames, and the frames of connections that have to wait.
//!
//! Beyond its share of the memory budget, clients are read in small steps, and only one at a time may continue a large frame. So some
//! request always completes and frees its memory. Beyond `partial_bytes_max`, the client with the most input is closed.

use super::connection::{Connection, ConnectionId};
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
    /// The sum of [`Connection::partial_bytes`].
    bytes: usize,
    bytes_max: usize,
    /// The memory of all inputs that are short.
    short_bytes: usize,
    share_bytes: usize,
    /// The client that may exceed the share, until its frame is complete.
    exempt: Option<ConnectionId>,
    waiting: Vec<ConnectionId>,
    gauge: Gauge,
}

impl Backpressure {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            bytes: 0,
            bytes_max,
            share_bytes: Budget::current().share(Consumer::Requests) as usize,
            short_bytes: 0,
            exempt: None,
            waiting: Vec::new(),
            gauge: Gauge::new(Consumer::Requests),
        }
    }

    /// Returns whether input exceeds its share.
    #[inline]
    pub(super) fn is_memory_short(&self) -> bool {
        self.bytes > self.share_bytes
    }

    /// While memory is short, returns whether a client must wait before more of its frame is read. It is woken when that may have changed.
    pub(super) fn must_wait(&mut self, id: ConnectionId, frame_bytes: usize) -> bool {
        if frame_bytes <= SHORT_FRAME_BYTES_MAX {
            return false;
        }
        let must_wait = *self.exempt.get_or_insert(id) != id;
        if must_wait && !self.waiting.contains(&id) {
            self.waiting.push(id);
        }
        must_wait
    }

    /// Counts an input that has changed from `before` to `bytes`. If all input exceeds the limit, returns the client that has the most.
    #[inline]
    pub(super) fn resize(
        &mut self,
        before: usize,
        bytes: usize,
        connections: &[Option<Connection>],
    ) -> Option<ConnectionId> {
        self.bytes = self.bytes + bytes - before;
        self.short_bytes = self.short_bytes + short_part(bytes) - short_part(before);
        if short_part(bytes) > before && self.short_bytes > self.bytes_max / SHORT_INPUTS_DIVISOR {
            largest_client(connections, self.bytes_max / SHORT_INPUTS_DIVISOR, short_part)
        } else if bytes > before && self.bytes > self.bytes_max {
            largest_client(connections, self.bytes_max, std::convert::identity)
        } else {
            None
        }
    }

    /// Returns the clients that wait for the memory of a frame that is gone.
    pub(super) fn on_frame_ended(&mut self, id: ConnectionId, frame_bytes: usize) -> Vec<ConnectionId> {
        let was_exempt = self.exempt.take_if(|exempt| *exempt == id).is_some();
        if was_exempt || frame_bytes > SHORT_FRAME_BYTES_MAX { std::mem::take(&mut self.waiting) } else { Vec::new() }
    }

    /// Updates what the status says of the inputs.
    pub(super) fn update_gauge(&mut self) {
        self.gauge.set(self.bytes as u64);
    }
}

/// `counted` returns how much of a connection's input counts against `bytes_max`.
#[cold]
fn largest_client(
    connections: &[Option<Connection>],
    bytes_max: usize,
    counted: fn(usize) -> usize,
) -> Option<ConnectionId> {
    let staying = || connections.iter().flatten().filter(|one| !one.is_closing);
    if staying().map(|one| counted(one.partial_bytes)).sum::<usize>() <= bytes_max {
        return None;
    }
    let clients = staying().filter(|one| one.peer.is_none() && counted(one.partial_bytes) > 0);
    Some(clients.max_by_key(|one| one.partial_bytes)?.id)
}
