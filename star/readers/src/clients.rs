//! The client connections of one reader thread: buffers their requests and responses, and hands a connection back to the server's main
//! thread when it needs more than simple reads, or stalls.

use std::net::TcpStream;

use bytes::{Buf, BytesMut};
use star_core::{
    Clock, Time,
    server::{OffloadState, OffloadedConnection, ReaderMetrics},
};

use crate::{
    ReturnConnection,
    responder::{BATCH_READS, Responder, Served},
    sockets::{Event, KEPT_BYTES_MAX, Sockets},
};

/// All clients of a thread, indexed by socket slot.
pub(crate) struct Clients {
    responder: Responder,
    return_connection: ReturnConnection,
    slots: Vec<Option<Client>>,
    free: Vec<usize>,
    /// The slots of clients that have new input or must return to the server's thread.
    due: Vec<usize>,
    metrics: Option<ReaderMetrics>,
}

struct Client {
    /// Bytes received but not processed. After [`Clients::serve`] this is a partial frame, unless the client is returning.
    input: BytesMut,
    /// Responses not yet encrypted, or handed to the kernel.
    output: Vec<u8>,
    pass: OffloadState,
    /// Whether the connection must return to the server's thread.
    is_returning: bool,
    /// Whether it is in [`Clients::due`].
    is_due: bool,
    /// Whether a partial frame was buffered at the last check, and nothing has arrived since.
    is_stalled: bool,
}

impl Client {
    /// Serves the complete requests, up to the first one that needs the server's thread.
    fn answer(&mut self, responder: &mut Responder) {
        self.is_returning |= self.pass.is_recalled();
        if self.is_returning {
            return;
        }
        let Some(rights) = self.pass.access.read_rights() else {
            self.is_returning = true;
            return;
        };
        let Served { used, answered, needs_server } = responder.answer(&self.input, &mut self.output, rights);
        if used > KEPT_BYTES_MAX {
            self.input = BytesMut::from(&self.input[used..]);
        } else if used == self.input.len() {
            self.input.clear();
        } else {
            self.input.advance(used);
        }
        self.pass.count_reads(answered);
        self.is_returning = needs_server;
    }
}

impl Clients {
    pub(crate) fn new(responder: Responder, return_connection: ReturnConnection) -> Self {
        Self { responder, return_connection, slots: Vec::new(), free: Vec::new(), due: Vec::new(), metrics: None }
    }

    /// Takes over a connection from the server's thread.
    pub(crate) fn adopt(&mut self, sockets: &mut impl Sockets, connection: OffloadedConnection) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        let OffloadedConnection { stream, input, output, pass } = connection;
        if self.metrics.is_none() {
            self.metrics = pass.register_reader();
        }
        if let Err(stream) = sockets.add(slot, stream) {
            self.free.push(slot);
            return (self.return_connection)(OffloadedConnection { stream, input, output, pass });
        }
        let input = BytesMut::from(&input[..]);
        self.slots[slot] = Some(Client { input, output, pass, is_returning: false, is_due: false, is_stalled: false });
        self.mark_due(slot);
    }

    pub(crate) fn on(&mut self, event: Event<'_>) {
        match event {
            Event::Came(slot, bytes) => self.on_received(slot, bytes),
            Event::Unsent(slot, bytes) => {
                if let Some(client) = &mut self.slots[slot] {
                    match &mut client.pass.tls {
                        Some(tls) => tls.keep_unsent(bytes),
                        None => drop(client.output.splice(..0, bytes.iter().copied())),
                    }
                    client.is_returning = true;
                    self.mark_due(slot);
                }
            }
            Event::Over(slot, stream, is_closed) => self.on_released(slot, stream, is_closed),
        }
    }

    fn on_received(&mut self, slot: usize, bytes: &[u8]) {
        let Some(client) = &mut self.slots[slot] else { return };
        client.is_stalled = false;
        match &mut client.pass.tls {
            None => client.input.extend_from_slice(bytes),
            // The session keeps its error, and the server's thread closes the connection.
            Some(tls) => {
                if tls.decrypt(bytes, &mut client.input).is_err() {
                    client.is_returning = true;
                    return self.mark_due(slot);
                }
            }
        }
        if !client.is_returning {
            self.mark_due(slot);
        }
    }

    fn mark_due(&mut self, slot: usize) {
        if let Some(client) = &mut self.slots[slot]
            && !std::mem::replace(&mut client.is_due, true)
        {
            self.due.push(slot);
        }
    }

    /// Serves the received reads, sends the responses, and releases the sockets of returning clients.
    pub(crate) fn serve(&mut self, sockets: &mut impl Sockets) {
        for group in self.due.chunks(BATCH_READS) {
            if group.len() > 1 {
                self.responder.prefetch(group.iter().filter_map(|slot| Some(&*self.slots[*slot].as_ref()?.input)));
            }
            for slot in group {
                if let Some(client) = &mut self.slots[*slot] {
                    client.answer(&mut self.responder);
                }
            }
        }
        for slot in self.due.drain(..) {
            let Some(client) = &mut self.slots[slot] else { continue };
            client.is_due = false;
            if client.is_returning {
                sockets.leave(slot);
            } else if !client.output.is_empty() {
                if let Some(tls) = &mut client.pass.tls
                    && tls.encrypt_in_place(&mut client.output).is_err()
                {
                    client.is_returning = true;
                    sockets.leave(slot);
                    continue;
                }
                sockets.send(slot, &mut client.output);
                if client.output.capacity() > KEPT_BYTES_MAX {
                    client.output = Vec::new();
                }
            }
        }
    }

    /// Records the reads that were served since `start`, all with the latency of the last one.
    pub(crate) fn record_metrics(&mut self, start: Time) {
        let (reads, bytes) = std::mem::take(&mut self.responder.unrecorded);
        if let Some(metrics) = self.metrics.as_ref().filter(|_| reads > 0) {
            let mut metrics = metrics.lock();
            metrics.latency.record(start, Clock.now(), reads);
            metrics.sent_bytes += bytes;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.free.len() == self.slots.len()
    }

    fn on_released(&mut self, slot: usize, stream: TcpStream, is_closed: bool) {
        let Some(mut client) = self.slots[slot].take() else { return };
        client.answer(&mut self.responder);
        let Client { input, output, pass, .. } = client;
        self.free.push(slot);
        // A client that has only closed its sending side still waits for responses.
        let has_unsent = pass.tls.as_ref().is_some_and(|tls| tls.unsent_bytes() > 0);
        if !is_closed || !output.is_empty() || !input.is_empty() || has_unsent {
            (self.return_connection)(OffloadedConnection { stream, input, output, pass });
        }
    }

    /// Returns clients with a stalled partial frame or without a valid key to the server's thread, which enforces the timeout.
    pub(crate) fn return_stalled(&mut self) {
        for slot in 0..self.slots.len() {
            let Some(client) = &mut self.slots[slot] else { continue };
            let is_partial = !client.input.is_empty() && !client.is_returning;
            let is_refused = !client.is_returning && client.pass.access.refusal().is_some();
            if is_refused || is_partial && std::mem::replace(&mut client.is_stalled, true) {
                client.is_returning = true;
                self.mark_due(slot);
            }
        }
    }
}
