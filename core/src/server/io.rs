//! The open connections of a server, and what is known of each.

mod backpressure;
mod expiry;
mod long_responses;
mod metrics;
mod sending;
mod visitors;

use std::{
    collections::VecDeque,
    net::{Shutdown, TcpStream},
    os::fd::AsRawFd,
    rc::Rc,
    sync::Arc,
};

use mio::{Interest, Registry, event::Event, unix::SourceFd};
use tokio::task::AbortHandle;

use self::{backpressure::Backpressure, visitors::Visitor};
use super::{
    Limits, TcpInfo,
    inbox::{Fill, SharedBuffer},
    links::{ACCEPTED_TICKET, Link, OUT_OF_BAND_TICKET},
    offload::OffloadShared,
    pipeline::OrderedResponses,
};
use crate::outbox::Outbox;
use crate::{
    collections::{Map, Set},
    ids::ServerId,
    protocol::Token,
    security::{Access, Session},
};

/// The request number of JSON messages, which have no id, unless they are in a group of writes.
pub(crate) const JSON_REQUEST: u64 = u64::MAX;

/// The part of a token that names a connection: its slot, and how many connections were opened before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionId {
    slot: u32,
    number: u32,
}

impl ConnectionId {
    fn from_token(token: Token) -> Self {
        Self { slot: token.connection as u32, number: (token.connection >> 32) as u32 }
    }

    pub(super) fn slot(self) -> usize {
        self.slot as usize
    }

    /// Returns the connection, and leaves the other fields of [`Io`] free.
    #[inline]
    pub(super) fn find(self, connections: &mut [Option<Connection>]) -> Option<&mut Connection> {
        connections.get_mut(self.slot())?.as_mut().filter(|connection| connection.id.number == self.number)
    }

    pub(crate) fn token(self, request: u64) -> Token {
        Token { connection: u64::from(self.slot) | u64::from(self.number) << 32, request }
    }
}

/// One open connection, without its input.
#[derive(Debug)]
pub(crate) struct Connection {
    id: ConnectionId,
    /// The non-blocking socket, once the connection is established. It is in the epoll set.
    pub(super) socket: Option<TcpStream>,
    /// The task that has the socket until then.
    pub(super) admission: Option<AbortHandle>,
    pub(super) tls: Option<Box<Session>>,
    pub(super) access: Access,
    /// For how many seconds its access has been refused.
    refused_s: u32,
    /// Set while it is beyond the limit of connections.
    pub(super) visitor: Option<Visitor>,
    /// Bytes that are not encrypted yet, or whose records the socket has not taken completely.
    pub(super) outbox: Outbox,
    /// Whether it is in [`Io::dirty`].
    is_dirty: bool,
    /// Whether it is in [`Io::later`].
    is_later: bool,
    /// Whether it is in [`Io::ready`].
    pub(super) is_ready: bool,
    /// Whether a read may find bytes, or the end of the stream. No event repeats that.
    pub(super) is_readable: bool,
    /// Whether the stream has ended or failed behind the bytes in the socket.
    has_ended: bool,
    /// Whether the socket takes no bytes until its next event.
    is_blocked: bool,
    /// Whether nothing is written, because a link moves here.
    is_held: bool,
    pub(crate) is_closing: bool,
    /// Whether the other end gets time to read its last bytes. A socket that is closed with unread input is reset at once.
    gets_farewell: bool,
    /// Whether its input waits until responses have been sent.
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
    starts: metrics::Starts,
    /// Whether the client speaks JSON: then it gets its answers in the order of its requests.
    pub(crate) speaks_json: bool,
    pub(super) ordered: OrderedResponses,
    /// Frames that came in whole.
    pub(crate) frames: u64,
    /// The memory of its input that is read but not handled.
    pub(crate) partial_bytes: usize,
    /// For how many seconds that input has waited.
    pub(crate) partial_age_s: u32,
    /// The link of ours that it carries: what waits there is no client's.
    pub(super) link: Option<Rc<Link>>,
    /// What it adds to [`Io::unread_bytes`].
    pub(super) unread_bytes: usize,
    /// For how many seconds the client has taken nothing although something waits.
    pub(super) unread_age_s: u32,
}

impl Connection {
    #[inline]
    pub(super) fn record_read(&mut self, fill: Fill) {
        self.is_readable = fill == Fill::Full || (fill == Fill::Short && self.has_ended);
    }

    /// Sends a FIN, or also ends the input.
    fn shut_down(&self, how: Shutdown) {
        // It fails only if the connection has ended already.
        let _ = self.socket.as_ref().map(|socket| socket.shutdown(how));
    }

    pub(super) fn is_between_servers(&self) -> bool {
        self.peer.is_some() || self.link.is_some()
    }

    /// Returns the number of encrypted bytes that wait for the socket.
    #[inline]
    pub(super) fn unsent_bytes(&self) -> usize {
        self.tls.as_ref().map_or(0, |tls| tls.unsent_bytes())
    }

    /// Updates its part of `total_bytes`, the memory of the responses that clients have not read.
    #[inline]
    pub(super) fn count_unread(&mut self, total_bytes: &mut usize) {
        let bytes = if self.link.is_some() { 0 } else { self.outbox.held_bytes() + self.unsent_bytes() };
        *total_bytes = *total_bytes + bytes - std::mem::replace(&mut self.unread_bytes, bytes);
    }

    /// Counts its output, and adds it to `dirty`.
    #[inline]
    fn schedule_flush(&mut self, dirty: &mut Vec<ConnectionId>, unread_bytes: &mut usize) {
        self.count_unread(unread_bytes);
        if !std::mem::replace(&mut self.is_dirty, true) {
            dirty.push(self.id);
        }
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
    registry: Registry,
    free: Vec<u32>,
    pub(super) open: usize,
    /// One more reference to it for each connection that another thread has (see [`super::OffloadedConnection`]).
    pub(super) offloaded: Arc<OffloadShared>,
    /// How many were opened since the start. It wraps.
    opened: u32,
    /// The connections that this server's messages to others go out on.
    links: Map<ServerId, ConnectionId>,
    /// Servers that nothing is sent to, because someone asked for it (see [`super::Handle::fail_link`]).
    failed_links: Set<ServerId>,
    /// Connections whose input is handled next.
    pub(super) ready: VecDeque<ConnectionId>,
    /// Connections that are written to at the end of the turn.
    dirty: Vec<ConnectionId>,
    /// Connections with something that may wait a little, and perhaps nothing else.
    later: Vec<ConnectionId>,
    /// Connections that are removed at the end of the turn.
    closed: Vec<ConnectionId>,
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
    pub(crate) fn new(limits: Limits, registry: Registry) -> Self {
        Self {
            limits,
            connections: Vec::new(),
            registry,
            free: Vec::new(),
            open: 0,
            offloaded: Arc::default(),
            opened: 0,
            links: Map::default(),
            failed_links: Set::default(),
            dirty: Vec::new(),
            later: Vec::new(),
            ready: VecDeque::new(),
            closed: Vec::new(),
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

    /// The open connections that are neither visitors nor about to end.
    pub(crate) fn staying(&self) -> usize {
        let open = self.connections.iter().flatten();
        open.filter(|one| !one.is_closing && one.visitor.is_none()).count() + self.offloaded()
    }

    /// Adds a connection that is not established yet.
    pub(crate) fn add(&mut self, access: Access) -> ConnectionId {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.connections.push(None);
            (self.connections.len() - 1) as u32
        });
        self.open += 1;
        self.opened = self.opened.wrapping_add(1);
        let id = ConnectionId { slot, number: self.opened };
        self.connections[slot as usize] = Some(Connection {
            id,
            socket: None,
            admission: None,
            tls: None,
            access,
            refused_s: 0,
            visitor: None,
            outbox: Outbox::default(),
            is_dirty: false,
            is_later: false,
            is_ready: false,
            is_readable: false,
            has_ended: false,
            is_blocked: false,
            is_held: false,
            gets_farewell: false,
            is_closing: false,
            is_paused: false,
            peer: None,
            begun: false,
            greets: false,
            under_way: 0,
            starts: metrics::Starts::default(),
            speaks_json: false,
            ordered: OrderedResponses::default(),
            frames: 0,
            partial_bytes: 0,
            partial_age_s: 0,
            link: None,
            unread_bytes: 0,
            unread_age_s: 0,
        });
        id
    }

    /// Gives a connection its socket, and adds that to the epoll set.
    pub(super) fn establish(
        &mut self,
        id: ConnectionId,
        socket: TcpStream,
        tls: Option<Box<Session>>,
    ) -> std::io::Result<()> {
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.registry.register(&mut SourceFd(&socket.as_raw_fd()), mio::Token(id.slot()), interest)?;
        if let Some(connection) = self.get(id) {
            connection.admission = None;
            connection.socket = Some(socket);
            connection.tls = tls;
        }
        Ok(())
    }

    /// Records an event of the epoll set. One for an earlier socket of the slot only costs a system call.
    #[inline]
    pub(super) fn on_event(&mut self, event: &Event) {
        let Some(Some(connection)) = self.connections.get_mut(event.token().0) else { return };
        let id = connection.id;
        let has_ended = event.is_read_closed() || event.is_error();
        let is_unblocked = (event.is_writable() || has_ended) && std::mem::take(&mut connection.is_blocked);
        if event.is_readable() || has_ended {
            connection.is_readable = true;
            connection.has_ended |= has_ended;
            self.wake(id);
        }
        if is_unblocked {
            self.schedule_flush(id);
        }
    }

    /// Includes a connection's input in the next turn.
    #[inline]
    pub(super) fn wake(&mut self, id: ConnectionId) {
        if self.get(id).is_some_and(|connection| !std::mem::replace(&mut connection.is_ready, true)) {
            self.ready.push_back(id);
        }
    }

    /// Returns whether a turn has something to read, write or close.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.ready.is_empty() || !self.dirty.is_empty() || !self.closed.is_empty()
    }

    /// A connection that was added has been served before, and its client has not got all of the answers.
    pub(super) fn resume(&mut self, id: ConnectionId, answers: &[u8]) {
        if let Some(connection) = self.get(id) {
            (connection.begun, connection.frames) = (true, 1);
            connection.outbox.open().extend_from_slice(answers);
        }
        self.schedule_flush(id);
    }

    /// Closes a connection's socket now. The caller drops its reader.
    pub(crate) fn remove(&mut self, id: ConnectionId) {
        if let Some(connection) = self.take(id) {
            connection.shut_down(Shutdown::Write);
        }
    }

    fn take(&mut self, id: ConnectionId) -> Option<Connection> {
        self.record_input(id, 0, 0);
        let connection = self.connections.get_mut(id.slot())?.take_if(|connection| connection.id == id)?;
        if let Some(link) = &connection.link {
            link.news.notify_one();
        }
        self.unread_bytes -= connection.unread_bytes;
        self.under_way -= connection.under_way;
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

    /// Removes a connection on which nothing waits, and returns what its next owner needs.
    pub(crate) fn release(&mut self, id: ConnectionId) -> Option<(Option<TcpStream>, Option<Box<Session>>, Access)> {
        let Connection { socket, tls, access, .. } = self.take(id)?;
        if let Some(socket) = &socket {
            // It fails only for a socket that is not in the set.
            let _ = self.registry.deregister(&mut SourceFd(&socket.as_raw_fd()));
        }
        Some((socket, tls, access))
    }

    #[inline]
    pub(crate) fn get(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        id.find(&mut self.connections)
    }

    pub(crate) fn ids(&self) -> Vec<ConnectionId> {
        self.connections.iter().flatten().map(|connection| connection.id).collect()
    }

    /// Of the clients' connections on which no whole message has come, the one that has been open for longest; one on which a part
    /// of a message came only where there is no other. A link of ours is none of them, even if nothing comes in there.
    pub(crate) fn longest_silent(&self) -> Option<ConnectionId> {
        let open = self.connections.iter().flatten().filter(|one| one.visitor.is_none());
        open.filter(|one| one.frames == 0 && !one.is_between_servers() && !one.greets && !one.is_closing)
            .max_by_key(|one| (!one.begun, self.opened.wrapping_sub(one.id.number)))
            .map(|one| one.id)
    }

    /// Stops handling a connection's input. It is removed at the end of the turn.
    pub(crate) fn close(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get(id).filter(|connection| !connection.is_closing) {
            connection.is_closing = true;
            connection.admission.iter().for_each(AbortHandle::abort);
            self.closed.push(id);
        }
    }

    /// Closes a connection so that the client can still read why.
    pub(super) fn close_after_farewell(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get(id) {
            connection.gets_farewell = true;
        }
        self.close(id);
    }

    /// Takes the next connection that was closed and is not removed yet.
    #[inline]
    pub(super) fn next_closed(&mut self) -> Option<ConnectionId> {
        loop {
            let id = self.closed.pop()?;
            if self.get(id).is_some() {
                return Some(id);
            }
        }
    }

    /// Returns whether a closed connection stays until the other end closes it too. Its input is dropped meanwhile.
    pub(super) fn begin_farewell(&mut self, id: ConnectionId) -> bool {
        self.record_input(id, 0, 0);
        let Some(connection) = self.get(id) else { return false };
        // Where two servers share the connection, a reset would drop this one's last messages.
        if connection.peer.is_some()
            && let Some(link) = connection.link.take()
        {
            link.news.notify_one();
            connection.outbox = Outbox::default();
            connection.is_held = true;
            connection.gets_farewell = true;
            connection.shut_down(Shutdown::Write);
        }
        let gets_farewell = connection.gets_farewell;
        if gets_farewell {
            self.wake(id);
        }
        gets_farewell
    }

    /// Drops the input of a closed connection, and removes the connection at its end.
    pub(super) fn discard_input(&mut self, id: ConnectionId, buffer: &mut SharedBuffer) {
        // One that was closed in this turn is not flushed yet.
        if self.closed.contains(&id) {
            return;
        }
        match self.get(id).and_then(|connection| connection.socket.as_ref()).map(|socket| buffer.discard(socket)) {
            Some(Ok(Fill::Empty)) => {}
            Some(Ok(_)) => self.wake(id),
            Some(Err(_)) | None => self.remove(id),
        }
    }

    /// Returns how many more requests a connection may start before responses have been sent. What waits on a link does not count:
    /// two servers that both have much to send would wait for each other.
    #[inline]
    pub(crate) fn requests_allowed(&mut self, id: ConnectionId) -> usize {
        let under_way_max = self.under_way_max();
        let outbox_bytes_max = self.outbox_bytes_max();
        match self.get(id) {
            Some(connection) if connection.link.is_some() || connection.outbox.len() <= outbox_bytes_max => {
                (if connection.speaks_json { 1 } else { under_way_max }).saturating_sub(connection.under_way)
            }
            _ => 0,
        }
    }

    /// A client has sent a request.
    #[inline]
    pub(crate) fn begin_request(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get(id) {
            connection.under_way += 1;
            self.under_way += 1;
        }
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
        if ticket == ACCEPTED_TICKET {
            if let Some(link) = self.get(on).and_then(|connection| connection.link.as_ref()) {
                link.is_accepted.set(true);
                link.news.notify_one();
            }
        } else if ticket != OUT_OF_BAND_TICKET
            && let Some(link) = self.link(by).and_then(|id| self.get(id)?.link.as_ref())
        {
            link.greeting.set(Some((ticket, on)));
            link.news.notify_one();
        }
    }

    pub(crate) fn link(&self, to: ServerId) -> Option<ConnectionId> {
        self.links.get(&to).copied()
    }

    /// Returns the kernel's statistics of each link.
    pub(super) fn link_statistics(&self) -> Vec<(ServerId, TcpInfo)> {
        let of = |id: ConnectionId| {
            TcpInfo::of(self.connections[id.slot()].as_ref().filter(|one| one.id == id)?.socket.as_ref()?)
        };
        self.links.iter().filter_map(|(to, id)| Some((*to, of(*id)?))).collect()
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
