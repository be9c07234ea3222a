//! The certificate for HTTPS, which follows its files.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use star_core::{Clock, Time};
use tokio_rustls::TlsAcceptor;
use tracing::{info, warn};

const RELOAD_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Certificate {
    files: (PathBuf, PathBuf),
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    config: Arc<ServerConfig>,
    checked: Time,
    /// The last result of reading the files.
    read: Result<Contents, CertificateError>,
}

#[derive(Debug, PartialEq, Eq)]
struct Contents {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

/// Why the files are not usable. Errors can be compared, so that a lasting one is logged only once.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(super) enum CertificateError {
    #[error("cannot read {}: {cause}", path.display())]
    Unreadable { path: PathBuf, cause: String },
    #[error("{} has no certificate in PEM", .0.display())]
    NoCertificate(PathBuf),
    #[error("{} has no unencrypted private key in PEM", .0.display())]
    NoKey(PathBuf),
    #[error("the certificate and its key do not fit: {0}")]
    Mismatch(rustls::Error),
}

fn read((chain, key): &(PathBuf, PathBuf)) -> Result<Contents, CertificateError> {
    let text = |path: &Path| match std::fs::read(path) {
        Ok(bytes) => Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec()),
        Err(error) => Err(CertificateError::Unreadable { path: path.to_owned(), cause: error.to_string() }),
    };
    let certificates =
        CertificateDer::pem_slice_iter(&text(chain)?).collect::<Result<Vec<_>, _>>().ok().filter(|all| !all.is_empty());
    Ok(Contents {
        chain: certificates.ok_or_else(|| CertificateError::NoCertificate(chain.clone()))?,
        key: PrivateKeyDer::from_pem_slice(&text(key)?).map_err(|_| CertificateError::NoKey(key.clone()))?,
    })
}

#[allow(deprecated, reason = "the provider with a post-quantum key exchange, aws-lc, takes minutes to compile")]
fn configure(read: &Result<Contents, CertificateError>) -> Result<Arc<ServerConfig>, CertificateError> {
    let Contents { chain, key } = read.as_ref().map_err(Clone::clone)?;
    let builder = ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
        .with_safe_default_protocol_versions();
    let config =
        builder.and_then(|builder| builder.with_no_client_auth().with_single_cert(chain.clone(), key.clone_key()));
    config.map(Arc::new).map_err(CertificateError::Mismatch)
}

impl Certificate {
    pub(super) fn load(files: (PathBuf, PathBuf)) -> Result<Self, CertificateError> {
        let read = read(&files);
        Ok(Self { state: Mutex::new(State { config: configure(&read)?, checked: Clock.now(), read }), files })
    }

    /// Returns the acceptor for a new connection. While the files are not valid, it has the previous certificate.
    pub(super) fn acceptor(&self) -> TlsAcceptor {
        let mut state = self.state.lock();
        if Clock.now().since(state.checked) >= RELOAD_EVERY {
            state.checked = Clock.now();
            if std::mem::replace(&mut state.read, read(&self.files)) != state.read {
                match configure(&state.read) {
                    Ok(config) => {
                        info!("loaded a new certificate");
                        state.config = config;
                    }
                    Err(why) => warn!("the gateway keeps its previous certificate: {why}"),
                }
            }
        }
        Arc::clone(&state.config).into()
    }
}
