//! The one place that opens connections to servers: TCP, the TLS handshake, and the client's key.

use std::{future::poll_fn, io, time::Duration};

use bytes::{Bytes, BytesMut};
use rustls::ClientConnection;
use tokio::{net::TcpStream, time::timeout};

use super::{Cause, Stream, resolve::resolve};
use crate::{
    error::{ErrorCode, Failure},
    message::{
        ResponseBody,
        frame::{Decoder, Frame, FrameKind},
        to_postcard,
    },
    security::{Credentials, Purpose, Refusal, Session, login, tls},
};

/// The least time that a handshake may take. Unlike TCP's, it waits for the server's thread, which may have many others to do.
const HANDSHAKE_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// Why no connection was made. Nothing was sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DialError {
    /// The server is not reachable, or is not trusted.
    #[error("{1}")]
    Unreachable(Cause, String),
    /// The credentials cannot be read, or the server refused them.
    #[error("{}", .0.message)]
    Refused(Failure),
}

impl DialError {
    /// Returns the kind of reason.
    pub fn cause(&self) -> Cause {
        match self {
            Self::Unreachable(cause, _) => *cause,
            Self::Refused(failure) => failure.cause(),
        }
    }

    /// Returns the frame that reports a refusal to the caller of a request, or this error if the server is unreachable.
    pub fn into_response(self) -> Result<(FrameKind, Bytes, Bytes), Self> {
        match self {
            Self::Unreachable(..) => Err(self),
            Self::Refused(failure) => {
                let mut header = Vec::new();
                to_postcard(&ResponseBody::Error(failure), &mut header);
                Ok((FrameKind::Response, header.into(), Bytes::new()))
            }
        }
    }
}

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> Self {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
        Self::Unreachable(
            super::error::cause_of(&error),
            match cause.map(tls::refusal_of) {
                Some(Refusal::ExpiredCertificate) => {
                    format!("TLS failed: a certificate has expired, or a clock is wrong ({error})")
                }
                Some(Refusal::UnknownCertificate) => {
                    format!(
                        "TLS failed: the server is of another cluster, or the CA has changed and the server or this machine has an old key file or folder ({error})"
                    )
                }
                Some(_) => format!("TLS failed: {error}"),
                None => error.to_string(),
            },
        )
    }
}

/// Connects to the server at `addr`, and authenticates. `connect_timeout` limits TCP's part.
pub async fn dial(addr: &str, credentials: &Credentials, connect_timeout: Duration) -> Result<Stream, DialError> {
    let setup =
        credentials.setup().map_err(|error| DialError::Refused(Failure::new(ErrorCode::Unauthenticated, error.0)))?;
    let mut socket = connect(addr, connect_timeout).await?;
    let Some(setup) = setup else { return plain(socket, credentials, false).await };
    let secure = async {
        let mut connection =
            ClientConnection::new(setup.config, setup.server_name.clone()).map_err(io::Error::other)?;
        if !offer_tls(&mut connection, &mut socket).await? {
            return Ok(None);
        }
        let mut session = Session::handshake(connection.into(), &socket).await?;
        tls::refuse_wildcard(session.peer_certificates(), &setup.server_name).map_err(io::Error::other)?;
        if let Some(login) = &setup.login {
            session.send(&socket, &login.encode()).await?;
        }
        // In TLS 1.3, the handshake ends before the server has checked this side's certificate.
        if setup.login.is_some() || credentials.purpose() != Purpose::Client {
            await_confirmation(&mut session, &mut socket).await?;
        }
        Ok::<_, DialError>(Some(session))
    };
    let limit = connect_timeout.max(HANDSHAKE_TIMEOUT_MIN);
    let late = |_| {
        DialError::Unreachable(Cause::TimedOut, format!("the TLS handshake timed out after {} ms", limit.as_millis()))
    };
    match timeout(limit, secure).await.map_err(late)?? {
        Some(session) => Ok(Stream::new(socket, Some(session))),
        None if setup.may_fall_back => plain(connect(addr, connect_timeout).await?, credentials, true).await,
        None => Err(DialError::Unreachable(Cause::Keys, "TLS failed: the server has no key folder".into())),
    }
}

/// Returns a stream without TLS, if the credentials allow one to that server.
async fn plain(socket: TcpStream, credentials: &Credentials, has_fallen_back: bool) -> Result<Stream, DialError> {
    credentials.check_plain(&socket, has_fallen_back).await?;
    Ok(Stream::new(socket, None))
}

async fn connect(addr: &str, limit: Duration) -> Result<TcpStream, DialError> {
    let mut late = (Cause::DnsTimedOut, "its DNS lookup timed out");
    let connect = async {
        let found = resolve(addr).await?;
        late = (Cause::TimedOut, "timed out");
        TcpStream::connect(found.as_slice()).await
    };
    let socket = timeout(limit, connect).await;
    let (cause, what) = late;
    let socket =
        socket.map_err(|_| DialError::Unreachable(cause, format!("{what} after {} ms", limit.as_millis())))??;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Sends the first message of the handshake. Returns false if the response is a JSON error, as from a server without TLS.
async fn offer_tls(connection: &mut ClientConnection, socket: &mut TcpStream) -> io::Result<bool> {
    let mut hello = Vec::new();
    let mut first = [tls::HANDSHAKE_BYTE];
    connection.write_tls(&mut hello)?;
    tokio::io::AsyncWriteExt::write_all(socket, &hello).await?;
    socket.peek(&mut first).await?;
    Ok(first != [0])
}

/// Waits for the server's response to the key or certificate. It sends nothing else before it has received a frame.
async fn await_confirmation(session: &mut Session, socket: &mut TcpStream) -> Result<(), DialError> {
    let mut decoder = Decoder::new(login::FRAME_BYTES_MAX);
    let mut buffer = BytesMut::new();
    loop {
        if poll_fn(|context| session.poll_read(context, socket, &mut buffer, usize::MAX)).await? == 0 {
            return Err(DialError::Unreachable(
                Cause::Other,
                "it closed the connection after the TLS handshake".into(),
            ));
        }
        match decoder.decode(&mut buffer) {
            Ok(None) => {}
            Ok(Some(Frame::Json(text))) => return login::outcome(&text).map_err(DialError::Refused),
            _ => return Err(DialError::Unreachable(Cause::Other, "its response to the key is invalid".into())),
        }
    }
}
