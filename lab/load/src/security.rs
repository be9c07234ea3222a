//! TLS and authentication for the load generator's connections.

use std::{
    io::{self, BufRead, ErrorKind, Write},
    sync::Arc,
    time::Duration,
};

use bytes::BytesMut;
use rustls::{
    ClientConfig, ClientConnection, RootCertStore,
    crypto::ring,
    pki_types::{CertificateDer, ServerName},
};
use star_core::{
    network::{self, DialError},
    security::{Credentials, Secret, Session},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::BenchError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How connections are encrypted and authenticated.
#[derive(Clone, Debug, Default)]
pub enum Security {
    /// Plain TCP.
    #[default]
    None,
    /// As Star's clients do with these credentials. A key folder that does not exist means plain TCP.
    Star(Credentials),
    /// TLS, then Redis's `AUTH`.
    Redis(RedisTls),
}

impl Security {
    /// Connects and authenticates. Returns the socket, and its TLS state if it has one.
    pub(crate) async fn connect(&self, addr: &str) -> Result<(TcpStream, Option<Tls>), BenchError> {
        let failed = |source| BenchError::Connection { addr: addr.to_owned(), source };
        match self {
            Self::None => Ok((connect(addr).await.map_err(failed)?, None)),
            Self::Star(credentials) => match network::dial(addr, credentials, CONNECT_TIMEOUT).await {
                Ok(stream) => {
                    let (socket, session) = stream.into_parts();
                    Ok((socket, session.map(Tls::Star)))
                }
                Err(DialError::Refused(failure)) => {
                    Err(BenchError::Refused { addr: addr.to_owned(), why: failure.message })
                }
                Err(error) => Err(failed(io::Error::other(error))),
            },
            Self::Redis(redis) => {
                let connected = tokio::time::timeout(CONNECT_TIMEOUT, redis.connect(addr)).await;
                let (socket, tls) = connected.map_err(|late| failed(late.into()))?.map_err(failed)?;
                Ok((socket, Some(tls)))
            }
        }
    }
}

async fn connect(addr: &str) -> io::Result<TcpStream> {
    let socket = TcpStream::connect(addr).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// What a client needs for a Redis server with TLS and a password.
#[derive(Clone, Debug)]
pub struct RedisTls {
    config: Arc<ClientConfig>,
    server_name: ServerName<'static>,
    password: Secret,
}

impl RedisTls {
    /// Trusts only servers that have a certificate for `server_name` from `ca`, a certificate in DER. The password must be one word.
    pub fn new(ca: &[u8], server_name: &str, password: Secret) -> io::Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from(ca)).map_err(io::Error::other)?;
        #[allow(deprecated, reason = "Star uses this provider, and both systems must cost the load generator the same")]
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).map_err(io::Error::other)?;
        let config = Arc::new(builder.with_root_certificates(roots).with_no_client_auth());
        let server_name = ServerName::try_from(server_name.to_owned()).map_err(io::Error::other)?;
        Ok(Self { config, server_name, password })
    }

    /// Sends commands on a new connection, and reads until `is_done` accepts the replies. It has no timeout.
    pub async fn ask(&self, addr: &str, commands: &str, is_done: impl Fn(&str) -> bool) -> io::Result<String> {
        let (mut socket, mut tls) = self.connect(addr).await?;
        tls.exchange(&mut socket, commands, is_done).await
    }

    async fn connect(&self, addr: &str) -> io::Result<(TcpStream, Tls)> {
        let mut socket = connect(addr).await?;
        let mut connection =
            ClientConnection::new(Arc::clone(&self.config), self.server_name.clone()).map_err(io::Error::other)?;
        connection.set_buffer_limit(None);
        let mut tls = Tls::Redis(Box::new(connection));
        // rustls holds the command back until the handshake has ended.
        let auth = format!("AUTH {}\r\n", self.password.expose());
        match tls.exchange(&mut socket, &auth, |reply| reply.ends_with("\r\n")).await?.trim_end() {
            "+OK" => Ok((socket, tls)),
            refusal => Err(io::Error::new(ErrorKind::PermissionDenied, refusal.to_owned())),
        }
    }
}

/// The TLS state of a connection. It does no I/O, so tasks and `io_uring` can both use it.
pub(crate) enum Tls {
    Star(Box<Session>),
    /// Only a handshake with Star makes a [`Session`].
    Redis(Box<ClientConnection>),
}

impl Tls {
    /// Empties `plain`, and appends its encrypted form to `encrypted`.
    pub(crate) fn encrypt(&mut self, plain: &mut Vec<u8>, encrypted: &mut Vec<u8>) -> io::Result<()> {
        match self {
            Self::Star(_) if plain.is_empty() => {}
            Self::Star(session) => {
                session.encrypt_in_place(plain)?;
                if encrypted.is_empty() {
                    std::mem::swap(plain, encrypted);
                } else {
                    encrypted.append(plain);
                }
            }
            Self::Redis(connection) => {
                connection.writer().write_all(plain)?;
                plain.clear();
                while connection.wants_write() {
                    connection.write_tls(encrypted)?;
                }
            }
        }
        Ok(())
    }

    /// Appends to `plain` what can be decrypted with these further bytes.
    pub(crate) fn decrypt(&mut self, mut encrypted: &[u8], plain: &mut BytesMut) -> io::Result<()> {
        let connection = match self {
            Self::Star(session) => return session.decrypt(encrypted, plain),
            Self::Redis(connection) => connection,
        };
        while !encrypted.is_empty() && connection.read_tls(&mut encrypted)? > 0 {
            let mut left = connection.process_new_packets().map_err(io::Error::other)?.plaintext_bytes_to_read();
            let mut reader = connection.reader();
            while left > 0 {
                let bytes = reader.fill_buf()?;
                let count = bytes.len();
                plain.extend_from_slice(bytes);
                reader.consume(count);
                left -= count;
            }
        }
        Ok(())
    }

    /// Sends text, and reads until `is_done` accepts the reply. It also completes a pending handshake.
    async fn exchange(
        &mut self,
        socket: &mut TcpStream,
        text: &str,
        is_done: impl Fn(&str) -> bool,
    ) -> io::Result<String> {
        let mut request = text.as_bytes().to_vec();
        let mut encrypted = Vec::new();
        let mut reply = BytesMut::new();
        while !is_done(&String::from_utf8_lossy(&reply)) {
            self.encrypt(&mut request, &mut encrypted)?;
            socket.write_all(&encrypted).await?;
            encrypted.clear();
            if socket.read_buf(&mut encrypted).await? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            self.decrypt(&encrypted, &mut reply)?;
            encrypted.clear();
        }
        Ok(String::from_utf8_lossy(&reply).into_owned())
    }
}
