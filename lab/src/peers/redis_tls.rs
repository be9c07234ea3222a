//! The certificates, password and settings of Redis servers that use TLS for clients and for replication.

use std::{
    fs::OpenOptions,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PKCS_ECDSA_P256_SHA256};
use star_bench::RedisTls;
use star_cli::error::CliError;
use star_core::security::{KeyRecord, Rights};

const SERVER_NAME: &str = "redis.star.internal";

/// Writes new secrets to `directory`. Returns the configuration file that servers include, and what their clients need.
///
/// The algorithms are Star's. As with Star, servers present certificates to each other, and clients only a secret.
pub(super) fn create(directory: &Path) -> Result<(PathBuf, RedisTls), CliError> {
    let certificates =
        Certificates::generate().map_err(|error| CliError::new(format!("cannot create a certificate: {error}")))?;
    let password = KeyRecord::generate("redis", Rights::default())?.secret;
    let write = |name: &str, text: &str| -> io::Result<PathBuf> {
        let path = directory.join(name);
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?.write_all(text.as_bytes())?;
        Ok(path)
    };
    let quoted = |path: PathBuf| serde_json::Value::from(path.to_string_lossy()).to_string();
    // In a file, because every user can read a command line.
    let settings = [
        format!("tls-ca-cert-file {}", quoted(write("ca.crt", &certificates.ca.pem())?)),
        format!("tls-cert-file {}", quoted(write("server.crt", &certificates.server.pem())?)),
        format!("tls-key-file {}", quoted(write("server.key", &certificates.server_key.serialize_pem())?)),
        format!("requirepass {}", password.expose()),
        format!("masterauth {}", password.expose()),
        "tls-replication yes".to_owned(),
        "tls-auth-clients optional".to_owned(),
        "tls-protocols TLSv1.3".to_owned(),
        "tls-ciphersuites TLS_AES_128_GCM_SHA256".to_owned(),
    ];
    let file = write("tls.conf", &(settings.join("\n") + "\n"))?;
    Ok((file, RedisTls::new(certificates.ca.der(), SERVER_NAME, password)?))
}

/// A CA, and the certificate that all servers share.
struct Certificates {
    ca: rcgen::Certificate,
    server: rcgen::Certificate,
    server_key: KeyPair,
}

impl Certificates {
    fn generate() -> Result<Self, rcgen::Error> {
        let ca_key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut ca_params = CertificateParams::default();
        ca_params.distinguished_name.push(DnType::CommonName, "Benchmark CA");
        ca_params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let ca = ca_params.self_signed(&ca_key)?;
        let server_key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let server_params = CertificateParams::new([SERVER_NAME.to_owned()])?;
        let server = server_params.signed_by(&server_key, &Issuer::new(ca_params, &ca_key))?;
        Ok(Self { ca, server, server_key })
    }
}
