//! The files with the password and the CA of Redis, which keep both out of the configuration and the command line.

use std::path::{Path, PathBuf};

use redis::{Client, ConnectionAddr, ConnectionInfo, RedisConnectionInfo, TlsCertificates};
use star_core::config::ControlConfig;

/// The files that are read for each new connection to Redis.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RedisFiles {
    /// Holds the password, which replaces the one in the URL. A line break at its end is ignored.
    pub password: Option<PathBuf>,
    /// Holds the CA's certificate for `rediss://`, in PEM. Without it, the system's CAs are trusted.
    pub ca: Option<PathBuf>,
}

fn read(path: &Path) -> Result<String, String> {
    let text = std::fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    match text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']) {
        "" => Err(format!("{} is empty", path.display())),
        text => Ok(text.to_owned()),
    }
}

impl RedisFiles {
    /// Returns the files that the configuration names.
    pub fn of(config: &ControlConfig) -> Self {
        let named = |path: &PathBuf| (!path.as_os_str().is_empty()).then(|| path.clone());
        Self { password: named(&config.redis_password_file), ca: named(&config.redis_ca_file) }
    }

    /// Returns `settings` with the file's password. The error is a sentence for people.
    pub fn login(&self, settings: &RedisConnectionInfo) -> Result<RedisConnectionInfo, String> {
        let password = self.password.as_deref().map(read).transpose()?;
        Ok(password.into_iter().fold(settings.clone(), RedisConnectionInfo::set_password))
    }

    /// Returns a client with the password and the CA. The error is a sentence for people.
    pub fn client(&self, info: &ConnectionInfo) -> Result<Client, String> {
        let info = info.clone().set_redis_settings(self.login(info.redis_settings())?);
        let Some(ca) = &self.ca else { return Client::open(info).map_err(|error| error.to_string()) };
        if !matches!(info.addr(), ConnectionAddr::TcpTls { .. }) {
            return Err("control.redis_ca_file is set, but control.redis_url does not begin with rediss://".to_owned());
        }
        let pem = Some(read(ca)?).filter(|pem| pem.contains("BEGIN CERTIFICATE"));
        let pem = pem.ok_or_else(|| format!("{} has no certificate in PEM", ca.display()))?;
        let certificates = TlsCertificates { client_tls: None, root_cert: Some(pem.into_bytes()) };
        Client::build_with_tls(info, certificates).map_err(|error| format!("{}: {error}", ca.display()))
    }
}
