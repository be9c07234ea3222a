//! The one place that accepts connections: tells TLS from plain frames, does the handshake, and sorts clients from servers.

use std::{io, net::SocketAddr, rc::Rc, time::Duration};

use bytes::BytesMut;
use rustls::server::Acceptor;
use tokio::{net::TcpStream, task::yield_now, time::timeout};
use tracing::warn;

use super::Connection;
use super::{Reader, establish};
use crate::{
    message::{
        ResponseBody,
        frame::{self, FrameKind},
        json,
    },
    network::DetachedStream,
    protocol::Protocol,
    security::{
        Access, Action, Certificates, Purpose, Refusal, Session,
        session::Socket,
        tls::{self, HANDSHAKE_BYTE},
    },
    server::{
        ConnectionId, ControlConnection, Shared,
        listen::{FOR_SERVERS, keep_alive},
        log_end,
    },
};

/// The handshakes of clients that a server begins in one turn. More would delay the requests of connected clients.
pub(in crate::server) const HANDSHAKES_PER_TURN: usize = 8;

/// How long a connection may stay open without having proved who it is, where that is required.
pub(in crate::server) const AUTHENTICATE_WITHIN: Duration = Duration::from_secs(10);

/// Starts a task that admits a new connection. If all slots are taken by clients that have sent a request, it is a visitor until it
/// proves to be a server. The error says why there is no slot at all.
pub(in crate::server) fn accepted<P: Protocol + 'static>(
    shared: &Rc<Shared<P>>,
    stream: TcpStream,
    from: SocketAddr,
) -> Result<(), String> {
    let max = shared.limits.connections_max;
    let is_full = |over: usize| {
        let io = &shared.state.borrow().io;
        io.open_connections() >= max + over && io.staying() >= max + over
    };
    let has_freed_slot = || close_a_silent_one(shared) && !is_full(0);
    let is_visitor = is_full(0) && !has_freed_slot();
    if is_visitor && is_full(FOR_SERVERS) {
        // Dropping the stream closes it.
        return Err(format!("all {max} connections are in use ([limits] connections_max)"));
    }
    if let Err(error) = stream.set_nodelay(true).and_then(|()| keep_alive(&stream)) {
        log_end(from, &error);
        return Ok(());
    }
    let io = &mut shared.state.borrow_mut().io;
    let id = io.add(Access::new(&shared.security, Some(from.ip())));
    if is_visitor {
        io.add_visitor(id);
    }
    let mut arrival = Arrival { shared: Rc::clone(shared), id, from, tls: None, input: BytesMut::new() };
    let task = shared.supervisor.spawn(async move {
        if arrival.admit(stream).await.is_none() {
            arrival.shared.state.borrow_mut().io.remove(id);
        }
    });
    if let Some(connection) = io.get(id) {
        connection.admission = Some(task.abort_handle());
    }
    Ok(())
}

/// Frees a slot by closing a connection that has sent no complete frame. Returns false if there is none.
pub(in crate::server) fn close_a_silent_one<P: Protocol>(shared: &Shared<P>) -> bool {
    shared.with_io(|io| io.longest_silent().map(|id| io.close(id)).is_some())
}

/// An accepted connection that is not established yet. Closing it aborts its task.
struct Arrival<P: Protocol> {
    shared: Rc<Shared<P>>,
    id: ConnectionId,
    from: SocketAddr,
    tls: Option<Box<Session>>,
    /// The frames that came with the end of the handshake.
    input: BytesMut,
}

impl<P: Protocol> Arrival<P> {
    /// Establishes the connection, or hands it to the control plane. Another server waits until this one has joined. `None`: it ends.
    async fn admit(&mut self, stream: TcpStream) -> Option<()> {
        // A dropped write half sends a FIN, so a refused client sees the end of the stream before any reset.
        let (reader, writer) = stream.into_split();
        let purpose = self.accept(reader.as_ref()).await?;
        if purpose != Purpose::Client {
            self.with(|connection| connection.visitor = None);
        } else if self.with(|connection| connection.visitor.is_some())? {
            let max = self.shared.limits.connections_max;
            warn!("new clients get only the status: all {max} connections are in use ([limits] connections_max)");
        }
        if purpose == Purpose::Peer {
            self.with(|connection| connection.greets = true);
            self.shared.joined().await;
            self.with(|connection| connection.greets = false);
        }
        let socket = reader.reunite(writer).expect("both are halves of one stream").into_std();
        if let Some(handoff) = self.shared.control_door.as_ref().filter(|_| purpose == Purpose::Control) {
            let socket = socket.inspect_err(|error| log_end(self.from, error)).ok()?;
            let (_, _, access) = self.shared.state.borrow_mut().io.release(self.id)?;
            let stream = DetachedStream { socket, tls: self.tls.take() };
            handoff(ControlConnection { stream, input: self.input.split(), access });
        } else {
            let reader = Reader::new(&self.shared.limits, Some(self.from), purpose == Purpose::Peer, &self.input);
            establish(&self.shared, self.id, socket, self.tls.take(), reader);
        }
        Some(())
    }

    /// Returns `None` if the connection is gone.
    fn with<T>(&self, use_it: impl FnOnce(&mut Connection) -> T) -> Option<T> {
        self.shared.state.borrow_mut().io.get(self.id).map(use_it)
    }

    /// Returns what a new connection is for; `None` if it ends here. Without TLS, nothing is read.
    async fn accept(&mut self, socket: &TcpStream) -> Option<Purpose> {
        let stranger = self.shared.security.trust().check_client(socket).await.err();
        self.with(|connection| connection.access.set_stranger(stranger));
        let mut start = [0; 2];
        socket.peek(&mut start).await.inspect_err(|error| log_end(self.from, error)).ok().filter(|count| *count > 0)?;
        self.with(|connection| connection.begun = true);
        let purpose = match (start, self.shared.security.certificates()) {
            ([HANDSHAKE_BYTE, _], Some(certificates)) => return self.accept_tls(socket, &certificates).await,
            // The error that this gets tells the other side to dial again without TLS.
            ([HANDSHAKE_BYTE, _], None) => return Some(Purpose::Client),
            ([frame::MAGIC, kind], _) if kind == FrameKind::Hello as u8 => Purpose::Peer,
            ([frame::MAGIC, kind], _) if kind == FrameKind::Control as u8 => Purpose::Control,
            _ => Purpose::Client,
        };
        if purpose == Purpose::Client && matches!(start[0], 0 | frame::MAGIC) {
            self.with(|connection| connection.access.list());
        }
        // Where keys are required, the first frame is refused like a client's.
        let is_refused = self.with(|connection| connection.access.refusal()).flatten().is_some();
        Some(if is_refused { Purpose::Client } else { purpose })
    }

    async fn accept_tls(&mut self, socket: &TcpStream, certificates: &Certificates) -> Option<Purpose> {
        let handshake = timeout(AUTHENTICATE_WITHIN, self.handshake(socket, certificates)).await;
        let (mut session, purpose) = match handshake.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(established) => established,
            Err(error) => {
                let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
                // A client that goes away during the handshake was not refused.
                if cause.is_some() || matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::InvalidData) {
                    self.with(|connection| {
                        connection.access.count(cause.map_or(Refusal::BadProtocol, tls::refusal_of));
                    });
                }
                log_end(self.from, &error);
                return None;
            }
        };
        // The server sends nothing now, so a client with Nagle's algorithm would wait for the delayed ACK.
        let _ = rustix::net::sockopt::set_tcp_quickack(socket, true);
        self.with(|connection| connection.access.set_tls(&session));
        if purpose != Purpose::Client {
            let decision = self.with(|connection| connection.access.authorize(Action::ServerFrame))?;
            let is_server = decision.is_ok();
            let mut confirmation = Vec::new();
            let body = decision.map_or_else(|denial| ResponseBody::Error(denial.failure), |()| ResponseBody::Done);
            json::response(&body, &[], &mut confirmation);
            session.send(socket, &confirmation).await.ok().filter(|()| is_server)?;
        }
        // The first frames may have come with the end of the handshake.
        session.decrypt(&[], &mut self.input).ok()?;
        self.tls = Some(session);
        Some(purpose)
    }

    async fn handshake(&self, socket: &TcpStream, certificates: &Certificates) -> io::Result<(Box<Session>, Purpose)> {
        let refuse = |(error, mut alert): (rustls::Error, rustls::server::AcceptedAlert)| {
            let _ = alert.write(&mut Socket(socket));
            io::Error::new(io::ErrorKind::InvalidData, error)
        };
        let mut acceptor = Acceptor::default();
        let accepted = loop {
            Socket(socket).receive(|socket| acceptor.read_tls(socket)).await?;
            if let Some(accepted) = acceptor.accept().map_err(refuse)? {
                break accepted;
            }
        };
        let is_offered = |purpose: &Purpose| {
            accepted.client_hello().alpn().is_some_and(|mut all| all.any(|one| one == purpose.alpn()))
        };
        let purpose = [Purpose::Peer, Purpose::Control].into_iter().find(is_offered).unwrap_or_default();
        self.with(|connection| {
            if let Some(visitor) = &mut connection.visitor {
                visitor.may_be_server = purpose != Purpose::Client;
            }
        });
        // Servers have a queue of their own, so that they do not wait for a crowd of clients.
        let permit = self.shared.handshakes[usize::from(purpose != Purpose::Client)].acquire().await;
        let connection = accepted.into_connection(certificates.server_config.clone()).map_err(refuse)?;
        yield_now().await;
        drop(permit);
        Ok((Session::handshake(connection.into(), socket).await?, purpose))
    }
}
