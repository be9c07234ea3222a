//! The connections to the source. This is the only code that sends to it, and it can send only GET and HEAD, without a body.

use std::{
    cell::{Cell, RefCell},
    fmt::Display,
    io,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::{
    HeaderMap, Request, StatusCode,
    body::{Body, Incoming},
    client::conn::http1,
    http::uri::Authority,
};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::SourceError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const HEADERS_MAX: usize = 1024;
/// A page of 1,000 keys of 1,024 escaped bytes takes a quarter of it.
const DOCUMENT_BYTES_MAX: usize = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Get,
    Head,
}

impl Method {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Head => "HEAD",
        }
    }
}

struct Connection {
    host: Authority,
    sender: http1::SendRequest<Empty<Bytes>>,
}

type Idle = Rc<RefCell<Vec<Connection>>>;

pub(super) struct Pool {
    tls: Option<TlsConnector>,
    /// How long the source may be silent.
    timeout: Duration,
    idle: Idle,
    pub(super) has_connected: Cell<bool>,
}

fn interrupted(error: impl Display) -> SourceError {
    SourceError::Interrupted(error.to_string())
}

fn silent(duration: Duration) -> SourceError {
    interrupted(format_args!("it sent nothing for {duration:?}"))
}

impl Pool {
    pub(super) fn new(tls: Option<TlsConnector>, timeout: Duration) -> Self {
        Self { tls, timeout, idle: Idle::default(), has_connected: Cell::new(false) }
    }

    pub(super) async fn send(
        &self,
        method: Method,
        host: &Authority,
        target: &str,
        headers: &[(&'static str, String)],
    ) -> Result<Response, SourceError> {
        let builder = Request::builder().method(method.name()).uri(target);
        let builder = headers.iter().fold(builder, |builder, (name, value)| builder.header(*name, value));
        let request = builder.body(Empty::new()).map_err(|_| SourceError::InvalidCredentials)?;
        let mut connection = self.take(host).await?;
        let sent = timeout(self.timeout, connection.sender.send_request(request)).await;
        let (head, body) = sent.map_err(|_| silent(self.timeout))?.map_err(interrupted)?.into_parts();
        Ok(Response {
            status: head.status,
            headers: head.headers,
            has_ended: body.is_end_stream(),
            body,
            timeout: self.timeout,
            connection: Some(connection),
            idle: Rc::clone(&self.idle),
        })
    }

    async fn take(&self, host: &Authority) -> Result<Connection, SourceError> {
        let pop = || self.idle.borrow_mut().pop();
        while let Some(mut connection) = pop() {
            if connection.host == *host
                && matches!(timeout(CONNECT_TIMEOUT, connection.sender.ready()).await, Ok(Ok(())))
            {
                return Ok(connection);
            }
        }
        let connected = timeout(CONNECT_TIMEOUT, Box::pin(self.connect(host))).await;
        let sender = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map_err(|error| match error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<rustls::Error>())
        {
            Some(error) => SourceError::Tls(error.to_string()),
            None => SourceError::Unreachable { address: host.to_string(), reason: error.to_string() },
        })?;
        self.has_connected.set(true);
        Ok(Connection { host: host.clone(), sender })
    }

    async fn connect(&self, host: &Authority) -> io::Result<http1::SendRequest<Empty<Bytes>>> {
        let name = host.host().trim_matches(['[', ']']);
        let port = host.port_u16().unwrap_or(if self.tls.is_some() { 443 } else { 80 });
        let socket = TcpStream::connect((name, port)).await?;
        socket.set_nodelay(true)?;
        let Some(tls) = &self.tls else { return handshake(socket).await };
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        handshake(tls.connect(name, socket).await?).await
    }
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Unpin + 'static,
) -> io::Result<http1::SendRequest<Empty<Bytes>>> {
    let begun = http1::Builder::new().max_headers(HEADERS_MAX).handshake(TokioIo::new(stream)).await;
    let (sender, connection) = begun.map_err(io::Error::other)?;
    tokio::task::spawn_local(connection);
    Ok(sender)
}

/// A response whose body may still be arriving. Its connection is used again if the body was read.
pub(super) struct Response {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    body: Incoming,
    has_ended: bool,
    timeout: Duration,
    connection: Option<Connection>,
    idle: Idle,
}

impl Response {
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, SourceError> {
        let frame = timeout(self.timeout, self.body.frame()).await.map_err(|_| silent(self.timeout))?;
        let frame = frame.transpose().map_err(interrupted)?;
        self.has_ended = frame.is_none();
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    pub(super) async fn read_all(&mut self) -> Result<Vec<u8>, SourceError> {
        let mut document = Vec::new();
        while let Some(bytes) = self.next().await? {
            document.extend_from_slice(&bytes);
            if document.len() > DOCUMENT_BYTES_MAX {
                return Err(SourceError::Invalid(format!("a document exceeds {DOCUMENT_BYTES_MAX} bytes")));
            }
        }
        Ok(document)
    }
}

impl Drop for Response {
    fn drop(&mut self) {
        self.idle.borrow_mut().extend(self.connection.take().filter(|_| self.has_ended));
    }
}
