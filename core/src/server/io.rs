//! The open connections of a server, and what is known of each.

mod backpressure;
mod expiry;
mod long_responses;
mod metrics;
mod sending;

use std::{rc::Rc, sync::Arc, time::Duration};

use rustix::net::{Shutdown, shutdown};
use tokio::{
    net::{TcpStream, tcp::OwnedWriteHalf},
    sync::Notify,
};
use tracing::info;

use self::backpressure::Backpressure;
pub(super) use self::backpressure::SHORT_FRAME_BYTES_MAX;
use super::{
    Limits, TcpInfo,
    links::{Link, OUT_OF_BAND_TICKET},
    offload::OffloadShared,
};
use crate::outbox::Outbox;
use crate::{
    collections::{Map, Set},
    ids::ServerId,
    protocol::Token,
    security::{Access, Session},
};

/// The request number of JSON messages, which have no id: one is answered after the other.
pub(crate) const JSON_REQUEST: u64 = u64::MAX;

/// The part of a token that names a connection: its slot, and how often the slot was used before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionId {
    slot: u32,
    use_count: u32,
}

impl ConnectionId {
    fn from_token(token: Token) -> Self {
        Self { slot: token.connection as u32, use_count: (token.connection >> 32) as u32 }
    }

    pub(crate) fn token(self, request: u64) -> Token {
        Token { connection: u64::from(self.slot) | u64::from(self.use_count) << 32, request }
    }
}

/// One open connection, seen from the side that writes to it.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(super) stream: Rc<OwnedWriteHalf>,
    pub(super) tls: Option<Box<Session>>,
    pub(super) access: Access,
    /// For how many seconds its access has been refused.
    refused_s: u32,
    /// Bytes that are not encrypted yet, or whose records the socket has not taken completely.
    pub(super) outbox: Outbox,
    /// Whether it is in [`Io::dirty`].
    is_dirty: bool,
    /// Whether it is in [`Io::later`].
    is_later: bool,
    /// Answers to writes that were held back since the last send.
    batched: usize,
    /// Whether nothing is written for now. A task ends that: one that waits for the socket, or that of a link that moves.
    is_blocked: bool,
    /// It was the so-manyeth that was opened.
    number: u64,
    /// Tells the reading side that it may go on, or must end.
    pub(crate) wake_reader: Rc<Notify>,
    pub(crate) is_closing: bool,
    /// Whether the reading side waits for answers to go out.
    pub(crate) is_paused: bool,
    /// The server at the other end that sends us messages.
    pub(crate) peer: Option<ServerId>,
    /// Whether a byte has come.
    pub(crate) begun: bool,
    /// Whether it begins as a server's does, and waits until this one has joined.
    pub(crate) greets: bool,
    /// Requests that are not answered.
    pub(crate) under_way: usize,
    /// The operations and start times of those requests, by id, if metrics are recorded.
    starts: Map<u64, metrics::Start>,
    /// Whether the client speaks JSON: then it gets its answers in the order of its requests.
    pub(crate) speaks_json: bool,
    /// Frames that came in whole.
    pub(crate) frames: u64,
    /// Bytes of a frame that is not whole yet.
    pub(crate) partial_bytes: usize,
    /// For how many seconds that frame has not been whole.
    pub(crate) partial_age_s: u32,
    /// The link of ours that it carries: what waits there is no client's.
    pub(super) link: Option<Rc<Link>>,
    /// What it adds to [`Io::unread_bytes`].
    pub(super) unread_bytes: usize,
    /// For how many seconds the client has taken nothing although something waits.
    pub(super) unread_age_s: u32,
}

impl Connection {
    pub(super) fn socket(&self) -> &TcpStream {
        self.stream.as_ref().as_ref()
    }

    pub(super) fn is_between_servers(&self) -> bool {
        self.peer.is_some() || self.link.is_some()
    }

    /// Returns the number of encrypted bytes that wait for the socket.
    #[inline]
    pub(super) fn unsent_bytes(&self) -> usize {
        self.tls.as_ref().map_or(0, |tls| tls.unsent_bytes())
    }

    #[inline]
    pub(super) fn has_output(&self) -> bool {
        self.outbox.len() + self.unsent_bytes() > 0
    }
}

/// All open connections of a server.
#[derive(Debug)]
pub(crate) struct Io {
    pub(super) limits: Limits,
    pub(super) connections: Vec<Option<Connection>>,
    use_counts: Vec<u32>,
    free: Vec<u32>,
    pub(super) open: usize,
    /// One more reference to it for each connection that another thread has (see [`super::OffloadedConnection`]).
    pub(super) offloaded: Arc<OffloadShared>,
    /// How many were opened since the start.
    opened: u64,
    /// The connections that this server's messages to others go out on.
    links: Map<ServerId, ConnectionId>,
    /// Servers that nothing is sent to, because someone asked for it (see [`super::Handle::fail_link`]).
    failed_links: Set<ServerId>,
    dirty: Vec<ConnectionId>,
    /// Connections with something that may wait a little, and perhaps nothing else.
    later: Vec<ConnectionId>,
    /// Whether answers to writes may wait for the answers to their client's other requests.
    pub(super) batches_responses: bool,
    /// Connections whose socket took no more in the last flush: to be waited for.
    blocked: Vec<(ConnectionId, Rc<OwnedWriteHalf>)>,
    scratch: Vec<u8>,
    /// The sum of [`Connection::partial_bytes`].
    partial_bytes: usize,
    /// What all clients have not read yet, as the memory that it takes.
    pub(super) unread_bytes: usize,
    /// The sum of [`Connection::under_way`].
    pub(super) under_way: usize,
    backpressure: Backpressure,
    recorder: metrics::Recorder,
    pub(super) placement: Option<tokio::sync::watch::Receiver<crate::storage::PlacementStatus>>,
    pub(super) gateways: Option<std::sync::Arc<crate::gateways::Registry>>,
}

impl Io {
    pub(crate) fn new(limits: Limits) -> Self {
        Self {
            limits,
            connections: Vec::new(),
            use_counts: Vec::new(),
            free: Vec::new(),
            open: 0,
            offloaded: Arc::default(),
            opened: 0,
            links: Map::default(),
            failed_links: Set::default(),
            dirty: Vec::new(),
            later: Vec::new(),
            batches_responses: false,
            blocked: Vec::new(),
            scratch: Vec::new(),
            partial_bytes: 0,
            unread_bytes: 0,
            under_way: 0,
            backpressure: Backpressure::new(),
            recorder: metrics::Recorder::default(),
            placement: None,
            gateways: None,
        }
    }

    /// All open connections, also those that other threads have.
    pub(crate) fn open_connections(&self) -> usize {
        self.open + self.offloaded()
    }

    fn offloaded(&self) -> usize {
        Arc::strong_count(&self.offloaded) - 1
    }

    /// The open connections that are not about to end.
    pub(crate) fn staying(&self) -> usize {
        self.connections.iter().flatten().filter(|connection| !connection.is_closing).count() + self.offloaded()
    }

    pub(crate) fn add(&mut self, stream: OwnedWriteHalf, tls: Option<Box<Session>>, access: Access) -> ConnectionId {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.connections.push(None);
            self.use_counts.push(0);
            (self.connections.len() - 1) as u32
        });
        self.open += 1;
        self.opened += 1;
        self.connections[slot as usize] = Some(Connection {
            stream: Rc::new(stream),
            tls,
            access,
            refused_s: 0,
            outbox: Outbox::default(),
            is_dirty: false,
            is_later: false,
            batched: 0,
            is_blocked: false,
            number: self.opened,
            wake_reader: Rc::new(Notify::new()),
            is_closing: false,
            is_paused: false,
            peer: None,
            begun: false,
            greets: false,
            under_way: 0,
            starts: Map::default(),
            speaks_json: false,
            frames: 0,
            partial_bytes: 0,
            partial_age_s: 0,
            link: None,
            unread_bytes: 0,
            unread_age_s: 0,
        });
        ConnectionId { slot, use_count: self.use_counts[slot as usize] }
    }

    /// A connection that was added has been served before, and its client has not got all of the answers.
    pub(super) fn resume(&mut self, id: ConnectionId, answers: &[u8]) {
        if let Some(connection) = self.get(id) {
            (connection.begun, connection.frames) = (true, 1);
            connection.outbox.open().extend_from_slice(answers);
        }
        self.count_unread(id);
        self.mark_dirty(id);
    }

    pub(crate) fn remove(&mut self, id: ConnectionId) {
        self.take(id);
    }

    fn take(&mut self, id: ConnectionId) -> Option<Connection> {
        self.get(id)?;
        let connection = self.connections[id.slot as usize].take()?;
        if connection.is_blocked {
            // A task waits until the client takes more, and keeps the socket open for so long. A link is still read to its end.
            let how = if connection.link.is_some() { Shutdown::Write } else { Shutdown::Both };
            let _ = shutdown(connection.socket(), how);
        }
        if let Some(link) = &connection.link {
            link.news.notify_one();
        }
        self.partial_bytes -= connection.partial_bytes;
        self.on_frame_ended(id, connection.partial_bytes);
        self.unread_bytes -= connection.unread_bytes;
        self.under_way -= connection.under_way;
        self.use_counts[id.slot as usize] += 1;
        self.free.push(id.slot);
        self.open -= 1;
        Some(connection)
    }

    /// Whether a client waits for nothing, and nothing waits for it.
    pub(crate) fn is_quiet(&mut self, id: ConnectionId) -> bool {
        self.get(id).is_some_and(|one| {
            one.under_way == 0 && !one.has_output() && !one.is_blocked && !one.is_closing && one.peer.is_none()
        })
    }

    /// What another thread holds while it has a connection.
    pub(super) fn leave_open(&self) -> Arc<OffloadShared> {
        Arc::clone(&self.offloaded)
    }

    /// Lets go of a connection on which nothing waits, without closing it.
    pub(crate) fn take_writer(&mut self, id: ConnectionId) -> Option<(OwnedWriteHalf, Option<Box<Session>>, Access)> {
        let Connection { stream, tls, access, .. } = self.take(id)?;
        Some((Rc::into_inner(stream)?, tls, access))
    }

    pub(crate) fn get(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        if self.use_counts.get(id.slot as usize) != Some(&id.use_count) {
            return None;
        }
        self.connections[id.slot as usize].as_mut()
    }

    pub(crate) fn ids(&self) -> Vec<ConnectionId> {
        (0..self.connections.len())
            .filter(|slot| self.connections[*slot].is_some())
            .map(|slot| ConnectionId { slot: slot as u32, use_count: self.use_counts[slot] })
            .collect()
    }

    /// Of the clients' connections on which no whole message has come, the one that has been open for longest; one on which a part
    /// of a message came only where there is no other. A link of ours is none of them, even if nothing comes in there.
    pub(crate) fn longest_silent(&self) -> Option<ConnectionId> {
        let open = self.connections.iter().enumerate().filter_map(|(slot, open)| Some((slot, open.as_ref()?)));
        open.filter(|(_, one)| one.frames == 0 && one.peer.is_none() && !one.greets && !one.is_closing)
            .map(|(slot, one)| (one, ConnectionId { slot: slot as u32, use_count: self.use_counts[slot] }))
            .filter(|(one, _)| one.link.is_none())
            .min_by_key(|(one, _)| (one.begun, one.number))
            .map(|(_, id)| id)
    }

    /// Has the reading side end; the connection goes away with it.
    pub(crate) fn close(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get(id) {
            connection.is_closing = true;
            connection.wake_reader.notify_one();
        }
    }

    /// Whether the reading side is to wait until answers have gone out. What waits on a link does not count: two servers
    /// that both have much to send would wait for each other.
    pub(crate) fn must_pause(&mut self, id: ConnectionId) -> bool {
        let (under_way_max, outbox_bytes_max) = (self.under_way_max(), self.outbox_bytes_max());
        self.get(id).is_some_and(|connection| {
            let under_way_max = if connection.speaks_json { 1 } else { under_way_max };
            let has_unread = connection.link.is_none() && connection.outbox.len() > outbox_bytes_max;
            connection.is_paused = connection.under_way >= under_way_max || has_unread;
            connection.is_paused
        })
    }

    /// A client has sent a request.
    pub(crate) fn begin_request(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get(id) {
            connection.under_way += 1;
            self.under_way += 1;
        }
    }

    /// Notes how many frames came in whole and what is left of one that is not; true if that is more than may be.
    pub(crate) fn note_partial(&mut self, id: ConnectionId, whole: u64, partial_bytes: usize) -> bool {
        let Some(connection) = self.get(id) else { return false };
        connection.frames += whole;
        if whole > 0 || partial_bytes == 0 {
            connection.partial_age_s = 0;
        }
        let before = std::mem::replace(&mut connection.partial_bytes, partial_bytes);
        self.partial_bytes = self.partial_bytes + partial_bytes - before;
        if whole > 0 && before > 0 {
            self.on_frame_ended(id, before);
        }
        partial_bytes > before && self.partial_bytes > self.limits.partial_bytes_max && self.must_give_way(id)
    }

    /// Too much is not whole. The client that holds most of it gives way, and no server does: whether that is this one. Another
    /// is closed.
    fn must_give_way(&mut self, id: ConnectionId) -> bool {
        let open = self.connections.iter().enumerate().filter_map(|(slot, open)| Some((slot, open.as_ref()?)));
        let staying = open.filter(|(_, one)| !one.is_closing);
        let (mut sum, mut largest) = (0, None);
        for (slot, one) in staying {
            sum += one.partial_bytes;
            if one.peer.is_none() {
                largest = largest.max(Some((one.partial_bytes, slot)));
            }
        }
        let Some((_, slot)) = largest.filter(|(bytes, _)| *bytes > 0 && sum > self.limits.partial_bytes_max) else {
            return false;
        };
        let gives_way = ConnectionId { slot: slot as u32, use_count: self.use_counts[slot] };
        if gives_way != id {
            info!(
                "closing the client with the largest incomplete message: the buffer for incomplete messages is full \
                 ([limits] partial_bytes_max)"
            );
            self.close(gives_way);
        }
        gives_way == id
    }

    /// Messages to the link's server go out on this connection from now on.
    pub(super) fn set_link(&mut self, link: &Rc<Link>, id: ConnectionId) {
        self.links.insert(link.to, id);
        if let Some(connection) = self.get(id) {
            connection.link = Some(Rc::clone(link));
        }
        self.count_unread(id);
    }

    /// Closes all connections of a link.
    pub(super) fn drop_link(&mut self, to: ServerId) {
        self.links.remove(&to);
        for id in self.ids() {
            if let Some(link) = self.get(id).and_then(|connection| connection.link.clone()).filter(|link| link.to == to)
            {
                link.out_of_band.close(self);
                self.close(id);
            }
        }
    }

    /// Tells the link to a server of that server's greeting.
    pub(super) fn greeted(&mut self, by: ServerId, ticket: u64, on: ConnectionId) {
        if ticket != OUT_OF_BAND_TICKET
            && let Some(link) = self.link(by).and_then(|id| self.get(id)?.link.as_ref())
        {
            link.greeting.set(Some((ticket, on)));
            link.news.notify_one();
        }
    }

    pub(crate) fn link(&self, to: ServerId) -> Option<ConnectionId> {
        self.links.get(&to).copied()
    }

    /// Returns the shortest round-trip time of each link.
    pub(super) fn round_trips(&mut self) -> Vec<(ServerId, Duration)> {
        let links = self.links.clone().into_iter();
        links.filter_map(|(to, id)| Some((to, TcpInfo::of(self.get(id)?.socket())?.min_round_trip?))).collect()
    }

    pub(crate) fn fail_link(&mut self, to: ServerId, failed: bool) {
        if failed {
            self.failed_links.insert(to);
            if let Some(link) = self.link(to) {
                self.close(link);
            }
        } else {
            self.failed_links.remove(&to);
        }
    }

    pub(crate) fn is_failed(&self, to: ServerId) -> bool {
        self.failed_links.contains(&to)
    }
}
