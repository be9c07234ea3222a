//! Binds the admin port, and serves its connections.

use std::{
    future, io,
    net::{SocketAddr, TcpListener, TcpStream},
    rc::Rc,
    time::Duration,
};

use anyhow::anyhow;
use star_core::config::AdminConfig;
use star_s3::http_server::{self, Acceptor, Connection};
use tokio::{task::spawn_local, time::sleep};
use tracing::{debug, info, warn};

use super::{
    DefaultPort, State,
    http::{IDLE_TIMEOUT, Request},
};

const CONNECTIONS_MAX: usize = 256;
/// Also ends an idle connection, so that such connections cannot keep out probes for long.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_EVERY: Duration = Duration::from_secs(2);
const ACCEPT_RETRY_AFTER: Duration = Duration::from_millis(200);
const PORTS_TRIED: u16 = 10;

pub(super) struct Listener {
    addr: String,
    socket: io::Result<TcpListener>,
}

impl Listener {
    /// Tries to bind the port. Returns `None` if it is turned off.
    pub(super) fn bind(config: &AdminConfig, default: DefaultPort) -> Option<Self> {
        let is_default = config.listen.is_empty();
        let (port, count) = match default {
            DefaultPort::OptIn(_) if is_default => return None,
            DefaultPort::From(port) if is_default => (port, PORTS_TRIED),
            DefaultPort::Fixed(port) | DefaultPort::From(port) | DefaultPort::OptIn(port) => (port, 1),
        };
        let addr = config.address(port)?;
        let mut others = (port + 1..port + count).filter_map(|port| TcpListener::bind(config.address(port)?).ok());
        let listener = Self { socket: TcpListener::bind(&addr).or_else(|error| others.next().ok_or(error)), addr };
        if let Err(why) = listener.bound() {
            warn!("{why}");
        }
        Some(listener)
    }

    /// Returns the bound address, or why there is none.
    pub(super) fn bound(&self) -> anyhow::Result<SocketAddr> {
        let describe = |error: &io::Error| {
            anyhow!(
                "no metrics and no console until {} can be bound: {error}. Free that port, or set [admin] listen",
                self.addr
            )
        };
        self.socket.as_ref().map_err(describe)?.local_addr().map_err(|error| describe(&error))
    }

    pub(super) async fn serve(self, state: Rc<State>) {
        let register = |socket: TcpListener| {
            socket.set_nonblocking(true)?;
            tokio::net::TcpListener::from_std(socket)
        };
        let mut socket = self.socket.and_then(register);
        while socket.is_err() {
            sleep(RETRY_EVERY).await;
            socket = tokio::net::TcpListener::bind(&self.addr).await;
        }
        let Ok(listener) = socket else { return };
        listener.local_addr().iter().for_each(|addr| info!("the admin port is open at http://{addr}"));
        let is_local = listener.local_addr().is_ok_and(|addr| addr.ip().to_canonical().is_loopback());
        let acceptor = Acceptor::new(listener, CONNECTIONS_MAX, ACCEPT_RETRY_AFTER);
        loop {
            let Connection { socket, peer, slot, .. } = acceptor.accept().await;
            let state = Rc::clone(&state);
            spawn_local(async move {
                if let Err(error) = serve_connection(&state, socket, peer, is_local).await {
                    debug!(%peer, %error, "a connection to the admin port failed");
                }
                drop(slot);
            });
        }
    }
}

async fn serve_connection(state: &State, socket: TcpStream, peer: SocketAddr, is_port_local: bool) -> io::Result<()> {
    let stranger = state.trust.check_client(&socket).await.err();
    let stream = http_server::register(socket, IDLE_TIMEOUT)?;
    let respond = |request| async {
        let mut request = Request::new(request, peer.ip(), stranger.clone(), is_port_local);
        let response = state.route(&mut request).await.unwrap_or_else(Into::into);
        request.discard_body();
        response
    };
    http_server::serve(stream, &http_server::options(HEADER_TIMEOUT), respond, future::pending()).await
}
