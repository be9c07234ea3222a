//! The connections to another server, and which of its certificates are trusted.

use std::{
    cell::{Cell, RefCell},
    fmt::Display,
    io,
    path::Path,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::{
    HeaderMap, Method, Request, StatusCode,
    body::{Body, Incoming},
    client::conn::http1,
    http::uri::Authority,
};
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
};
use socket2::SockRef;
use star_core::bounded;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    task::AbortHandle,
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::{RequestError, upload::Upload};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const HEADERS_MAX: usize = 1024;
/// A page of 1,000 keys of 1,024 escaped bytes takes a quarter of it.
const DOCUMENT_BYTES_MAX: usize = 16 << 20;
/// The kernel would otherwise buffer megabytes, whose slow transfer would look like a stall.
const UNSENT_BYTES_MAX: u32 = 256 << 10;

struct Connection {
    host: Authority,
    sender: http1::SendRequest<Upload>,
    task: AbortHandle,
}

impl Drop for Connection {
    fn drop(&mut self) {
        // The task would continue an upload that the server has refused.
        self.task.abort();
    }
}

type Idle = Rc<RefCell<Vec<Connection>>>;

pub(crate) struct Pool {
    tls: Option<TlsConnector>,
    /// How long a request may make no progress.
    timeout: Duration,
    idle: Idle,
    pub(super) has_connected: Cell<bool>,
    pub(super) has_responded: Cell<bool>,
}

fn interrupted(error: impl Display) -> RequestError {
    RequestError::Interrupted(error.to_string())
}

fn silent(duration: Duration) -> RequestError {
    interrupted(format_args!("it sent nothing for {duration:?}"))
}

impl Pool {
    pub(crate) fn new(tls: Option<TlsConnector>, timeout: Duration) -> Self {
        Self { tls, timeout, idle: Idle::default(), has_connected: Cell::new(false), has_responded: Cell::new(false) }
    }

    pub(crate) async fn send(
        &self,
        method: &Method,
        host: &Authority,
        target: &str,
        headers: &[(&'static str, String)],
        content: Bytes,
    ) -> Result<Response, RequestError> {
        let builder = Request::builder().method(method).uri(target);
        let builder = headers.iter().fold(builder, |builder, (name, value)| builder.header(*name, value));
        let has_content = !content.is_empty();
        let upload = Upload::new(content);
        let progress = upload.progress.clone();
        let request = builder.body(upload).map_err(|_| RequestError::InvalidCredentials)?;
        let mut connection = self.take(host).await?;
        progress.record();
        let Some(sent) = progress.timeout(self.timeout, connection.sender.send_request(request)).await else {
            // A firewall that has dropped this connection has probably dropped the idle ones too.
            self.idle.borrow_mut().clear();
            return Err(silent(self.timeout));
        };
        let (head, body) = sent.map_err(interrupted)?.into_parts();
        self.has_responded.set(true);
        Ok(Response {
            // An error may arrive before the content is sent.
            is_reusable: head.status.is_success() || !has_content,
            status: head.status,
            headers: head.headers,
            has_ended: body.is_end_stream(),
            body,
            timeout: self.timeout,
            connection: Some(connection),
            idle: Rc::clone(&self.idle),
        })
    }

    async fn take(&self, host: &Authority) -> Result<Connection, RequestError> {
        let pop = || self.idle.borrow_mut().pop();
        while let Some(mut connection) = pop() {
            if connection.host == *host
                && matches!(timeout(CONNECT_TIMEOUT, connection.sender.ready()).await, Ok(Ok(())))
            {
                return Ok(connection);
            }
        }
        let connected = timeout(CONNECT_TIMEOUT, Box::pin(self.connect(host))).await;
        let connection =
            connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map_err(|error| {
                match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
                    Some(error) => RequestError::Tls(error.to_string()),
                    None => RequestError::Unreachable { address: host.to_string(), reason: error.to_string() },
                }
            })?;
        self.has_connected.set(true);
        Ok(connection)
    }

    async fn connect(&self, host: &Authority) -> io::Result<Connection> {
        let name = host.host().trim_matches(['[', ']']);
        let port = host.port_u16().unwrap_or(if self.tls.is_some() { 443 } else { 80 });
        let socket = TcpStream::connect((name, port)).await?;
        socket.set_nodelay(true)?;
        let _ = SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        let Some(tls) = &self.tls else { return handshake(host, socket).await };
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        handshake(host, tls.connect(name, socket).await?).await
    }
}

async fn handshake(host: &Authority, stream: impl AsyncRead + AsyncWrite + Unpin + 'static) -> io::Result<Connection> {
    let begun = http1::Builder::new().max_headers(HEADERS_MAX).handshake(TokioIo::new(stream)).await;
    let (sender, connection) = begun.map_err(io::Error::other)?;
    Ok(Connection { host: host.clone(), sender, task: tokio::task::spawn_local(connection).abort_handle() })
}

/// A response whose body may still be arriving. Its connection is used again if the body was read.
pub struct Response {
    /// The HTTP status.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderMap,
    body: Incoming,
    has_ended: bool,
    is_reusable: bool,
    timeout: Duration,
    connection: Option<Connection>,
    idle: Idle,
}

impl Response {
    /// Returns the next piece of the body.
    pub async fn next(&mut self) -> Result<Option<Bytes>, RequestError> {
        let frame = timeout(self.timeout, self.body.frame()).await.map_err(|_| silent(self.timeout))?;
        let frame = frame.transpose().map_err(interrupted)?;
        self.has_ended = frame.is_none();
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    /// Returns the rest of the body, which must be no larger than a document.
    pub async fn read_all(&mut self) -> Result<Vec<u8>, RequestError> {
        let mut document = Vec::new();
        while let Some(bytes) = self.next().await? {
            document.extend_from_slice(&bytes);
            if document.len() > DOCUMENT_BYTES_MAX {
                return Err(RequestError::Invalid(format!("a document exceeds {DOCUMENT_BYTES_MAX} bytes")));
            }
        }
        Ok(document)
    }
}

impl Drop for Response {
    fn drop(&mut self) {
        self.idle.borrow_mut().extend(self.connection.take().filter(|_| self.has_ended && self.is_reusable));
    }
}

/// Returns a connector that trusts the system's CAs, and the certificates in a PEM file.
#[allow(deprecated, reason = "the provider with a post-quantum key exchange, aws-lc, takes minutes to compile")]
pub(crate) fn connector(ca_file: Option<&Path>) -> Result<TlsConnector, RequestError> {
    let pinned = ca_file.map(read).transpose()?.unwrap_or_default();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs.into_iter().chain(pinned.clone()));
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let chains = WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(&provider)).build();
    let chains = chains.map_err(|error| RequestError::Tls(error.to_string()))?;
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| RequestError::Tls(error.to_string()))?;
    let config = builder.dangerous().with_custom_certificate_verifier(Arc::new(Verifier { pinned, chains }));
    Ok(Arc::new(config.with_no_client_auth()).into())
}

fn read(path: &Path) -> Result<Vec<CertificateDer<'static>>, RequestError> {
    let failed = |reason: String| RequestError::Certificates { path: path.to_owned(), reason };
    let text = bounded::read_pem(path).map_err(|error| failed(error.to_string()))?;
    let found = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    let found = found.map_err(|error| failed(error.to_string()))?;
    if found.is_empty() { Err(failed("it has none in PEM".to_owned())) } else { Ok(found) }
}

/// Also accepts a server whose own certificate is in the file. Self-signed ones are often marked as CAs, which no chain may end with.
#[derive(Debug)]
struct Verifier {
    pinned: Vec<CertificateDer<'static>>,
    chains: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.pinned.iter().any(|pinned| pinned == own) {
            return Ok(ServerCertVerified::assertion());
        }
        self.chains.verify_server_cert(own, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
