//! What the side that dials presents, and whom it trusts.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{ClientConfig, pki_types::ServerName};
use tokio::net::TcpStream;

use super::{KeyError, KeyFile, Purpose, login::Login, socket_owner, tls};
#[cfg(feature = "server")]
use super::{KeyFolder, Security};
use crate::network::{Cause, DialError};

/// The environment variable that names a client's key file.
pub const KEY_FILE_VARIABLE: &str = "STAR_KEY_FILE";

/// How connections are secured and authenticated. Files are read for each new connection, so they may be replaced at any time.
///
/// The default is no key, unless [`Self::or_from_environment`] finds one. Star's clients call that.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credentials {
    source: Source,
    purpose: Purpose,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Source {
    #[default]
    Unset,
    None,
    File(PathBuf),
    Key(Arc<KeyFile>),
    /// A key folder, and the directory in which this machine's servers note that keys are required.
    #[cfg(feature = "server")]
    Folder {
        folder: KeyFolder,
        markers: PathBuf,
        is_open: bool,
    },
    /// The configuration names a key folder that does not exist.
    #[cfg(feature = "server")]
    Missing(KeyError),
    #[cfg(feature = "server")]
    Server(Arc<Security>),
}

/// The settings of one new connection.
pub(crate) struct TlsSetup {
    pub(crate) config: Arc<ClientConfig>,
    pub(crate) server_name: ServerName<'static>,
    pub(crate) login: Option<Login>,
    /// Whether a server without TLS is dialed again without it.
    pub(crate) may_fall_back: bool,
}

impl Credentials {
    fn of(source: Source) -> Self {
        Self { source, purpose: Purpose::Client }
    }

    /// Uses neither TLS nor a key, whatever the environment says.
    pub fn none() -> Self {
        Self::of(Source::None)
    }

    /// Uses TLS, and the key in a file that `star keys add` wrote. It never connects without TLS.
    pub fn key_file(path: impl AsRef<Path>) -> Self {
        Self::of(Source::File(std::path::absolute(&path).unwrap_or_else(|_| path.as_ref().to_owned())))
    }

    /// Like [`Self::key_file`], with the file's content.
    pub fn key(key: KeyFile) -> Self {
        Self::of(Source::Key(Arc::new(key)))
    }

    /// Acts as a server of the cluster if this user can read the key folder, and otherwise like [`Self::none`].
    #[cfg(feature = "server")]
    pub(crate) fn folder(folder: KeyFolder, markers: PathBuf, is_open: bool) -> Self {
        Self::of(Source::Folder { folder, markers, is_open })
    }

    /// Makes every connection fail with this error.
    #[cfg(feature = "server")]
    pub(crate) fn missing(error: KeyError) -> Self {
        Self::of(Source::Missing(error))
    }

    /// Returns the credentials of a running server.
    #[cfg(feature = "server")]
    pub fn server(security: &Arc<Security>) -> Self {
        Self::of(Source::Server(Arc::clone(security)))
    }

    /// Replaces the default by the key file that `STAR_KEY_FILE` names, if that is set.
    #[must_use]
    pub fn or_from_environment(self) -> Self {
        match std::env::var_os(KEY_FILE_VARIABLE) {
            Some(path) if self.source == Source::Unset && !path.is_empty() => Self::key_file(path),
            _ => self,
        }
    }

    /// Sets what the connections are for.
    #[must_use]
    pub fn with_purpose(self, purpose: Purpose) -> Self {
        Self { purpose, ..self }
    }

    /// Returns the addresses in the key file; none without one.
    pub fn addresses(&self) -> Result<Vec<String>, KeyError> {
        Ok(match &self.source {
            Source::File(path) => KeyFile::read(path)?.addresses,
            Source::Key(key) => key.addresses.clone(),
            _ => Vec::new(),
        })
    }

    /// Returns the id of the client key; `None` without a key file.
    pub fn key_id(&self) -> Result<Option<String>, KeyError> {
        Ok(match &self.source {
            Source::File(path) => Some(KeyFile::read(path)?.id),
            Source::Key(key) => Some(key.id.clone()),
            _ => None,
        })
    }

    /// Returns whether a new connection would present a key or a certificate.
    pub fn is_present(&self) -> bool {
        matches!(self.setup(), Ok(Some(_)))
    }

    pub(crate) fn purpose(&self) -> Purpose {
        self.purpose
    }

    /// Returns a number that changes when open connections must be replaced, because the other side may no longer be trusted.
    #[inline]
    pub(crate) fn trust_epoch(&self) -> u64 {
        match &self.source {
            #[cfg(feature = "server")]
            Source::Server(security) => security.trust_epoch(),
            _ => 0,
        }
    }

    /// Checks a connection without TLS before anything is sent. `has_fallen_back`: these credentials would have used TLS.
    #[cfg_attr(
        not(feature = "server"),
        allow(unused_variables, clippy::unused_async, reason = "a client's key never falls back")
    )]
    pub(crate) async fn check_plain(&self, socket: &TcpStream, has_fallen_back: bool) -> Result<(), DialError> {
        let server = socket.peer_addr()?;
        #[cfg(feature = "server")]
        let without_tls = |stranger: super::Stranger| {
            let advice = "Give all servers the key folder, or set [cluster] open";
            DialError::Unreachable(
                Cause::Keys,
                format!("the connection has no TLS, and the server {stranger}. {advice}"),
            )
        };
        match &self.source {
            #[cfg(feature = "server")]
            Source::Server(security) => security.trust().check_server(socket).await.map_err(without_tls),
            #[cfg(feature = "server")]
            Source::Folder { is_open: true, .. } => Ok(()),
            #[cfg(feature = "server")]
            Source::Folder { .. } if has_fallen_back && !server.ip().to_canonical().is_loopback() => {
                Err(without_tls(super::Stranger::Remote))
            }
            _ => socket_owner::check_server(server).map_err(|error| DialError::Unreachable(Cause::Keys, error.0)),
        }
    }

    /// Returns `None` for a connection without TLS.
    pub(crate) fn setup(&self) -> Result<Option<TlsSetup>, KeyError> {
        let with_key = |key: &KeyFile| {
            let invalid =
                |error| KeyError(format!("the key file is damaged: {error}. `star keys file` writes it again"));
            let roots = tls::parse_certificates(key.ca.as_bytes()).and_then(|all| tls::roots(&all)).map_err(invalid)?;
            Ok(Some(TlsSetup {
                config: tls::client_config(roots, None, self.purpose),
                server_name: tls::server_name(&key.server_name).map_err(invalid)?,
                login: Some(Login::new(key.id.clone(), key.secret.clone())),
                may_fall_back: false,
            }))
        };
        match &self.source {
            Source::Unset | Source::None => Ok(None),
            Source::File(path) => with_key(&KeyFile::read(path)?),
            Source::Key(key) => with_key(key),
            #[cfg(feature = "server")]
            Source::Folder { folder, .. } if !folder.is_readable() => Ok(None),
            #[cfg(feature = "server")]
            Source::Missing(error) => Err(error.clone()),
            #[cfg(feature = "server")]
            Source::Folder { folder, markers, .. } => {
                let is_required = folder.is_known_required() || super::ServerMode::is_any_required(markers);
                Ok(Some(super::Certificates::new(&folder.read()?, &[])?.setup(self.purpose, !is_required)))
            }
            #[cfg(feature = "server")]
            Source::Server(security) => security.setup(self.purpose),
        }
    }
}
