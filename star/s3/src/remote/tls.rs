//! Decides which certificates of another server are trusted.

use std::{path::Path, sync::Arc};

use rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
};
use star_core::bounded;
use tokio_rustls::TlsConnector;

use super::RequestError;

/// Returns a connector that trusts the system's CAs, and the certificates in a PEM file.
#[allow(deprecated, reason = "the provider with a post-quantum key exchange, aws-lc, takes minutes to compile")]
pub(super) fn connector(ca_file: Option<&Path>) -> Result<TlsConnector, RequestError> {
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
