//! The TLS parameters of all connections.

use std::sync::Arc;

use rustls::{
    AlertDescription, CertificateError, ClientConfig, Error, RootCertStore,
    client::{Resumption, verify_server_name},
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, ServerName, pem::PemObject},
    server::ParsedCertificate,
    sign::{CertifiedKey, SingleCertAndKey},
};

use super::{KeyError, Refusal};

/// What a connection is for. ALPN announces it, so that a server can sort connections early. It grants nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Purpose {
    /// Requests of a client.
    #[default]
    Client,
    /// Replication between servers.
    Peer,
    /// Calls to the embedded control plane.
    Control,
}

impl Purpose {
    pub(crate) fn alpn(self) -> &'static [u8] {
        match self {
            Self::Client => b"star-client",
            Self::Peer => b"star-peer",
            Self::Control => b"star-control",
        }
    }
}

/// The first byte of a TLS handshake.
pub(crate) const HANDSHAKE_BYTE: u8 = 0x16;

/// Returns the algorithms, the cheapest first.
#[allow(deprecated, reason = "the provider with a post-quantum key exchange, aws-lc, takes minutes to compile")]
pub(super) fn provider() -> Arc<CryptoProvider> {
    use ring::{cipher_suite, kx_group};
    Arc::new(CryptoProvider {
        cipher_suites: vec![
            cipher_suite::TLS13_AES_128_GCM_SHA256,
            cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
            cipher_suite::TLS13_AES_256_GCM_SHA384,
        ],
        kx_groups: vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1],
        ..ring::default_provider()
    })
}

/// Parses one or more certificates in PEM.
pub(super) fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, KeyError> {
    let certificates = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    certificates.ok().filter(|all| !all.is_empty()).ok_or_else(|| KeyError("it has no valid certificate in PEM".into()))
}

pub(super) fn roots(certificates: &[CertificateDer<'static>]) -> Result<Arc<RootCertStore>, KeyError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate.clone()).map_err(|error| KeyError(format!("a CA certificate is invalid: {error}")))?;
    }
    Ok(Arc::new(roots))
}

pub(super) fn server_name(name: &str) -> Result<ServerName<'static>, KeyError> {
    ServerName::try_from(name.to_owned()).map_err(|_| KeyError(format!("the server name {name:?} is not a DNS name")))
}

/// Refuses a certificate that has the name only through a wildcard. An organization's web servers often have such a one.
pub(crate) fn refuse_wildcard(chain: &[CertificateDer<'_>], name: &ServerName<'_>) -> Result<(), Error> {
    let name = name.to_str();
    let sibling = name.split_once('.').and_then(|(_, domain)| server_name(&format!("not-a-star-server.{domain}")).ok());
    let certificate = ParsedCertificate::try_from(chain.first().ok_or(Error::NoCertificatesPresented)?)?;
    match sibling.map(|sibling| verify_server_name(&certificate, &sibling)) {
        Some(Ok(())) => Err(CertificateError::NotValidForName.into()),
        _ => Ok(()),
    }
}

/// Returns the settings of the side that dials.
pub(super) fn client_config(
    roots: Arc<RootCertStore>,
    own: Option<Arc<CertifiedKey>>,
    purpose: Purpose,
) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13]);
    let builder = builder.expect("the provider has suites of TLS 1.3").with_root_certificates(roots);
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    config.alpn_protocols = vec![purpose.alpn().to_vec()];
    Arc::new(config)
}

/// Returns why a handshake failed, whichever side noticed.
pub(crate) fn refusal_of(error: &Error) -> Refusal {
    use AlertDescription::{BadCertificate, CertificateExpired, CertificateUnknown, DecryptError, UnknownCA};
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    match error {
        Error::InvalidCertificate(Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. })
        | Error::AlertReceived(CertificateExpired) => Refusal::ExpiredCertificate,
        Error::InvalidCertificate(_)
        | Error::AlertReceived(UnknownCA | BadCertificate | CertificateUnknown | DecryptError) => {
            Refusal::UnknownCertificate
        }
        _ => Refusal::BadProtocol,
    }
}
