//! The files with the password and the CA of Redis, which keep both out of the configuration and the command line.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use redis::{
    Client, ConnectionAddr, ConnectionInfo, IntoConnectionInfo, RedisConnectionInfo, RedisError, TlsCertificates,
};
use star_core::config::Config;

/// The files that are read for each new connection to Redis.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedisFiles {
    /// Holds the password, which replaces the one in the URL. A line break at its end is ignored.
    pub password: Option<PathBuf>,
    /// Holds the password that `service_manager` generates for its Redis, if the configuration has none. It need not exist.
    pub generated_password: Option<PathBuf>,
    /// Holds the CA's certificate for `rediss://`, in PEM. Without it, the system's CAs are trusted.
    pub ca: Option<PathBuf>,
}

/// The reason why the password or the CA of Redis cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RedisFilesError {
    /// A file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The kernel's error.
        source: std::io::Error,
    },
    /// This file is empty.
    #[error("{} is empty", .0.display())]
    Empty(PathBuf),
    /// A CA is configured for a connection without TLS.
    #[error("control.redis_ca_file is set, but control.redis_url does not begin with rediss://")]
    CaWithoutTls,
    /// This CA file contains no certificate.
    #[error("{} has no certificate in PEM", .0.display())]
    NoCertificate(PathBuf),
    /// The Redis client rejects the CA's certificate.
    #[error("{}: {source}", path.display())]
    InvalidCertificate {
        /// The CA file.
        path: PathBuf,
        /// The client's error.
        source: RedisError,
    },
    /// The Redis client rejects the connection settings.
    #[error(transparent)]
    InvalidSettings(RedisError),
}

fn read(path: &Path) -> Result<String, RedisFilesError> {
    let unreadable = |source| RedisFilesError::Unreadable { path: path.to_owned(), source };
    let text = star_core::bounded::read_text(path).map_err(unreadable)?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err(RedisFilesError::Empty(path.to_owned())),
        text => Ok(text.to_owned()),
    }
}

fn is_local_without_login(info: &ConnectionInfo) -> bool {
    let is_loopback = |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    info.redis_settings().password().is_none()
        && matches!(info.addr(), ConnectionAddr::Tcp(host, _) if is_loopback(host))
}

impl RedisFiles {
    /// Returns the files that the configuration names.
    pub fn of(config: &Config) -> Self {
        let named = |path: &PathBuf| (!path.as_os_str().is_empty()).then(|| path.clone());
        let password = named(&config.control.redis_password_file);
        let url = config.control.redis_url.as_str();
        let may_be_service =
            password.is_none() && url.into_connection_info().is_ok_and(|info| is_local_without_login(&info));
        let generated_password = may_be_service.then(|| config.service.directory.join("redis/password"));
        Self { password, generated_password, ca: named(&config.control.redis_ca_file) }
    }

    /// Returns `settings` with the file's password.
    pub fn try_login(&self, settings: &RedisConnectionInfo) -> Result<RedisConnectionInfo, RedisFilesError> {
        if let Some(path) = self.generated_password.as_deref().filter(|path| path.exists()) {
            // With a user's name, a Redis that has no password accepts any.
            return Ok(settings.clone().set_username("default").set_password(read(path)?));
        }
        let password = self.password.as_deref().map(read).transpose()?;
        Ok(password.into_iter().fold(settings.clone(), RedisConnectionInfo::set_password))
    }

    /// Returns a client with the password and the CA.
    pub fn try_client(&self, info: &ConnectionInfo) -> Result<Client, RedisFilesError> {
        let info = info.clone().set_redis_settings(self.try_login(info.redis_settings())?);
        let Some(ca) = &self.ca else { return Client::open(info).map_err(RedisFilesError::InvalidSettings) };
        if !matches!(info.addr(), ConnectionAddr::TcpTls { .. }) {
            return Err(RedisFilesError::CaWithoutTls);
        }
        let pem = Some(read(ca)?).filter(|pem| pem.contains("BEGIN CERTIFICATE"));
        let pem = pem.ok_or_else(|| RedisFilesError::NoCertificate(ca.clone()))?;
        let certificates = TlsCertificates { client_tls: None, root_cert: Some(pem.into_bytes()) };
        Client::build_with_tls(info, certificates)
            .map_err(|source| RedisFilesError::InvalidCertificate { path: ca.clone(), source })
    }

    /// Calls [`Self::try_login`], and returns its error as text.
    pub fn login(&self, settings: &RedisConnectionInfo) -> Result<RedisConnectionInfo, String> {
        self.try_login(settings).map_err(|error| error.to_string())
    }

    /// Calls [`Self::try_client`], and returns its error as text.
    pub fn client(&self, info: &ConnectionInfo) -> Result<Client, String> {
        self.try_client(info).map_err(|error| error.to_string())
    }
}
