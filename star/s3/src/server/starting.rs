//! Answers requests while a gateway's port is bound, but its cluster does not serve yet.

use std::{
    io,
    net::{TcpListener, TcpStream},
    rc::Rc,
    thread::{self, JoinHandle},
    time::Duration,
};

use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    runtime::Builder,
    sync::{oneshot, watch},
    task::{JoinSet, LocalSet},
    time::{sleep, timeout},
};
use tracing::{debug, error};

use super::{StartError, tls::Certificate};
use crate::{
    Settings,
    api::health::Probe,
    error::Code,
    http::{Body, Request, Response, text::random_id},
    http_server::{self, Acceptor, Connection},
};

/// A start that ends within this time refuses nothing: its first connections wait in the listener's backlog.
const ANSWER_AFTER: Duration = Duration::from_secs(3);
const CONNECTIONS_MAX: usize = 256;
const ACCEPT_RETRY_AFTER: Duration = Duration::from_millis(500);
/// How long a client may take for its handshake, its headers and the response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request's body is read and discarded. Many clients read no response until they have sent it.
const DISCARD_FOR: Duration = Duration::from_secs(3);
/// How long accepted connections may continue at the end.
const STOP_WITHIN: Duration = Duration::from_secs(1);

/// A thread that answers each request with `503 SlowDown` and a reason, until this is dropped. `/livez` succeeds.
#[derive(Debug)]
pub struct StartingGateway {
    reason: watch::Sender<String>,
    thread: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl StartingGateway {
    /// Begins to answer on a copy of `listener`, after a delay.
    pub fn start(listener: &TcpListener, settings: &Settings, reason: &str) -> Result<Self, StartError> {
        let certificate = settings.tls.clone().map(Certificate::load).transpose();
        let certificate = certificate.map_err(|error| StartError::Certificate(error.to_string()))?;
        let listener = listener.try_clone()?;
        listener.set_nonblocking(true)?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let reason = watch::Sender::new(reason.to_owned());
        let responder = Responder { certificate, reason: reason.subscribe() };
        let (stop, stopped) = oneshot::channel();
        let run = move || LocalSet::new().block_on(&runtime, Rc::new(responder).run(listener, stopped));
        Ok(Self { reason, thread: Some((stop, thread::Builder::new().name("s3-starting".to_owned()).spawn(run)?)) })
    }

    /// Changes the reason. Requests are not authenticated, so it must name no path and no key.
    pub fn set_reason(&self, reason: &str) {
        self.reason.send_replace(reason.to_owned());
    }
}

impl Drop for StartingGateway {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            thread.join().unwrap_or_else(|_| error!("a thread of the gateway panicked"));
        }
    }
}

struct Responder {
    certificate: Option<Certificate>,
    reason: watch::Receiver<String>,
}

impl Responder {
    async fn run(self: Rc<Self>, listener: TcpListener, stopped: oneshot::Receiver<()>) {
        let mut connections = JoinSet::new();
        let accept = async {
            sleep(ANSWER_AFTER).await;
            let acceptor = match tokio::net::TcpListener::from_std(listener) {
                Ok(listener) => Acceptor::new(listener, CONNECTIONS_MAX, ACCEPT_RETRY_AFTER),
                Err(error) => return error!(%error, "the gateway cannot listen"),
            };
            loop {
                let Connection { socket, slot, .. } = acceptor.accept().await;
                while connections.try_join_next().is_some() {}
                let responder = Rc::clone(&self);
                connections.spawn_local(async move {
                    responder.serve_socket(socket).await.unwrap_or_else(|error| debug!(%error, "a connection failed"));
                    drop(slot);
                });
            }
        };
        tokio::select! {
            () = accept => {}
            _ = stopped => {}
        }
        if timeout(STOP_WITHIN, async { while connections.join_next().await.is_some() {} }).await.is_err() {
            debug!("closing the connections from before the start");
        }
    }

    async fn serve_socket(&self, socket: TcpStream) -> io::Result<()> {
        let socket = http_server::register(socket, IDLE_TIMEOUT)?;
        match &self.certificate {
            Some(certificate) => {
                let stream = timeout(IDLE_TIMEOUT, certificate.acceptor().accept(socket)).await??;
                Box::pin(self.serve_http(stream)).await
            }
            None => self.serve_http(socket).await,
        }
    }

    async fn serve_http(&self, stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
        let mut options = http_server::options(IDLE_TIMEOUT);
        // The client's next request may find the real gateway.
        options.keep_alive(false);
        http_server::serve(stream, &options, |request| self.respond(request), std::future::pending()).await
    }

    async fn respond(&self, request: hyper::Request<Incoming>) -> hyper::Response<Body> {
        let (head, mut body) = request.into_parts();
        let discard = async { while let Some(Ok(_)) = body.frame().await {} };
        if !head.headers.contains_key("expect") && timeout(DISCARD_FOR, discard).await.is_err() {
            debug!("answering before the end of a request");
        }
        if Request::new(head, &Settings::default()).is_ok_and(|request| Probe::of(&request) == Some(Probe::Live)) {
            return Response::default().into();
        }
        let message =
            format!("the gateway does not serve yet: {}. `star status` names the next step", *self.reason.borrow());
        let id = random_id();
        Response::error(&Code::SlowDown.because(message), &id).with("x-amz-request-id", id).into()
    }
}
