//! A thread that serves connections. It has its own client, so no request changes threads.

use std::{io, net::TcpStream, rc::Rc, sync::Arc, time::Duration};

use http_body_util::Either;
use hyper::body::Incoming;
use parking_lot::Mutex;
use star_client::{ClientError, Options, StarClient};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
    task::JoinSet,
    time::timeout,
};
use tracing::debug;

use super::{Shared, budget::Budget, metrics::ThreadMetrics};
use crate::{
    access_log::Unsent,
    api,
    http::PeerAddress,
    http_server::{self, Connection},
    store::Store,
};

/// The limit of a connection's buffer.
const BUFFER_BYTES_MAX: usize = 256 << 10;
const TLS_BUFFER_BYTES_MAX: usize = 64 << 10;
const HEADERS_MAX: usize = 256;
/// How long requests may continue when the gateway stops.
const STOP_WITHIN: Duration = Duration::from_secs(10);
/// The most that downloads keep pinned in a mapped store, and at most an eighth of it.
const PINNED_BYTES_MAX: u64 = 512 << 20;

#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) shared: Arc<Shared>,
    pub(crate) store: Store,
    /// This thread's share of the pinned bytes.
    pub(crate) pins: Budget,
    metrics: Option<Arc<Mutex<ThreadMetrics>>>,
}

pub(super) struct Accepted {
    pub(super) connection: Connection,
    /// Counts the connection for its thread, until it is dropped.
    pub(super) thread_count: Arc<()>,
}

impl Worker {
    pub(crate) async fn connect(
        shared: Arc<Shared>,
        addrs: &[String],
        options: Options,
    ) -> Result<Rc<Self>, ClientError> {
        let client = StarClient::connect(addrs, options).await?;
        let pinned = (client.capacity().await.unwrap_or_default().capacity_bytes / 8).min(PINNED_BYTES_MAX);
        let pins = Budget::new(pinned / shared.settings.threads as u64);
        let metrics = shared.settings.metrics.as_ref().map(|metrics| metrics.add_thread());
        let store = Store::new(client).with_quotas(Arc::clone(&shared.ledger));
        Ok(Rc::new(Self { shared, store, pins, metrics }))
    }

    /// Updates this thread's metrics, if the gateway records any.
    pub(crate) fn record(&self, update: impl FnOnce(&mut ThreadMetrics)) {
        if let Some(metrics) = &self.metrics {
            update(&mut metrics.lock());
        }
    }

    /// Serves connections until no more can come.
    pub(super) async fn run(self: Rc<Self>, mut accepted: mpsc::UnboundedReceiver<Accepted>) {
        let mut connections = JoinSet::new();
        while let Some(Accepted { connection, thread_count }) = accepted.recv().await {
            let Connection { socket, peer, slot } = connection;
            while connections.try_join_next().is_some() {}
            let worker = Rc::clone(&self);
            connections.spawn_local(async move {
                worker.record(|metrics| metrics.connections += 1);
                let served = worker.serve_socket(socket, PeerAddress(peer.ip())).await;
                served.unwrap_or_else(|error| debug!(%error, "a connection failed"));
                worker.record(|metrics| metrics.connections -= 1);
                drop((slot, thread_count));
            });
        }
        timeout(STOP_WITHIN, async { while connections.join_next().await.is_some() {} }).await.ok();
    }

    async fn serve_socket(self: &Rc<Self>, socket: TcpStream, peer: PeerAddress) -> io::Result<()> {
        let idle_timeout = self.shared.settings.idle_timeout;
        let socket = http_server::register(socket, idle_timeout)?;
        match &self.shared.certificate {
            Some(certificate) => {
                let bytes = http_server::buffer_bytes().min(TLS_BUFFER_BYTES_MAX);
                let accept =
                    certificate.acceptor().accept_with(socket, |session| session.set_buffer_limit(Some(bytes)));
                // On the heap, because a session would be part of every plain connection's task.
                Box::pin(async { self.serve_http(timeout(idle_timeout, accept).await??, peer).await }).await
            }
            None => self.serve_http(socket, peer).await,
        }
    }

    async fn serve_http(
        self: &Rc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        peer: PeerAddress,
    ) -> io::Result<()> {
        let mut options = http_server::options(self.shared.settings.idle_timeout);
        options.max_buf_size(BUFFER_BYTES_MAX).max_headers(HEADERS_MAX);
        let unsent = Unsent::default();
        let respond = |mut request: hyper::Request<Incoming>| {
            request.extensions_mut().insert(peer);
            async {
                let request = request.map(Either::Left);
                hyper::Response::from(api::respond(Rc::clone(self), request, None, Some(&unsent)).await)
            }
        };
        http_server::serve(unsent.watch(stream), &options, respond, self.shared.stopping()).await
    }
}
