//! Binds the admin port, and serves its connections.

use std::{
    convert::Infallible,
    io,
    net::{SocketAddr, TcpListener},
    rc::Rc,
    time::Duration,
};

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use star_core::config::AdminConfig;
use tokio::{net::TcpStream, task::JoinSet, time::sleep};
use tokio_io_timeout::TimeoutWriter;
use tracing::{debug, info, warn};

use super::{
    DefaultPort, State,
    http::{IDLE_TIMEOUT, Request},
};

const CONNECTIONS_MAX: usize = 256;
/// Also ends an idle connection, so that such connections cannot keep out probes for long.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_EVERY: Duration = Duration::from_secs(2);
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
    pub(super) fn bound(&self) -> Result<SocketAddr, String> {
        let describe = |error: &io::Error| {
            format!(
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
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, peer)) => drop(connections.spawn_local(serve_connection(Rc::clone(&state), stream, peer))),
                    // Most likely the process has no free file descriptor.
                    Err(_) => sleep(RETRY_EVERY / 10).await,
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }
}

async fn serve_connection(state: Rc<State>, stream: TcpStream, peer: SocketAddr) {
    stream.set_nodelay(true).ok();
    let mut stream = TimeoutWriter::new(stream);
    stream.set_timeout(Some(IDLE_TIMEOUT));
    let service = service_fn(|request| async {
        let mut request = Request::new(request, peer.ip());
        let response = state.route(&mut request).await.unwrap_or_else(Into::into);
        request.discard_body();
        Ok::<_, Infallible>(response)
    });
    let mut builder = http1::Builder::new();
    // With `half_close`, a cancelled upload runs to its error, and releases its chunks.
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).half_close(true);
    if let Err(error) = builder.serve_connection(TokioIo::new(Box::pin(stream)), service).await {
        debug!(%peer, %error, "a connection to the admin port failed");
    }
}
