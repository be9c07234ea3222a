//! Client certificates, signed by the CA of a key folder that the test has created.

use std::{fs, path::Path, sync::Arc};

use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

/// The name that `star keys init` chooses for the cluster `test`.
pub(crate) const SERVER_NAME: &str = "test.star.internal";

pub(crate) const CLIENT: &str = "star-client";
pub(crate) const PEER: &str = "star-peer";
pub(crate) const CONTROL: &str = "star-control";

pub(crate) struct Identity(CertificateDer<'static>, PrivateKeyDer<'static>);

pub(crate) struct Authority {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Loads the only CA of a key folder.
    pub(crate) fn load(folder: &Path) -> Self {
        let certificate = CertificateDer::from_pem_file(folder.join("ca.crt")).expect("a certificate");
        let key = KeyPair::from_pem(&fs::read_to_string(folder.join("ca.key")).expect("a file")).expect("a key");
        // rcgen is built without a parser. The name is these words and 16 hexadecimal digits.
        let name = certificate.windows(24).find(|name| name.starts_with(b"Star CA ")).expect("the CA's name");
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, str::from_utf8(name).expect("ASCII"));
        Self { certificate, issuer: Issuer::new(params, key) }
    }

    /// Returns a certificate that is a server's in every respect.
    pub(crate) fn server(&self) -> Identity {
        self.issue(SERVER_NAME, 3000)
    }

    pub(crate) fn issue(&self, name: &str, until_year: i32) -> Identity {
        let mut params = CertificateParams::new([name.to_owned()]).expect("a DNS name");
        params.not_after = rcgen::date_time_ymd(until_year, 1, 1);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        Identity(certificate.der().clone(), PrivateKeyDer::Pkcs8(key.serialize_der().into()))
    }

    /// Returns the settings of a client that trusts this CA.
    #[allow(deprecated, reason = "the workspace builds rustls with this provider only")]
    pub(crate) fn config(&self, alpn: Option<&str>, identity: Option<&Identity>) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.clone()).expect("a CA");
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).expect("TLS 1.3");
        let builder = builder.with_root_certificates(roots);
        let mut config = match identity {
            Some(Identity(certificate, key)) => {
                builder.with_client_auth_cert(vec![certificate.clone()], key.clone_key()).expect("a matching key")
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = alpn.into_iter().map(Vec::from).collect();
        Arc::new(config)
    }
}

pub(crate) fn begin_handshake(config: Arc<ClientConfig>) -> ClientConnection {
    ClientConnection::new(config, SERVER_NAME.try_into().expect("a DNS name")).expect("a TLS client")
}
