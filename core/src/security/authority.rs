//! The cluster's own certificate authority (CA): creates it, and signs the certificates of servers.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::{KeyError, Secret, certificates::fingerprint, tls};
use crate::time::Clock;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Certificates are valid from this long before they are made, for machines whose clocks are behind.
const BACKDATED_DAYS: u32 = 30;
const CA_DAYS: u32 = 30 * 365;
/// A server signs a new certificate each day.
const SERVER_DAYS: u32 = 90;

/// A CA with its private key.
pub(super) struct Authority(KeyPair);

fn failed(error: impl std::fmt::Display) -> KeyError {
    KeyError(format!("cannot create a certificate: {error}"))
}

fn params(common_name: &str, names: Vec<String>, days: u32) -> Result<CertificateParams, KeyError> {
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(Clock.unix_ms() / 1000);
    let mut params = CertificateParams::new(names).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = now - DAY * BACKDATED_DAYS;
    params.not_after = now + DAY * days;
    // Strict verifiers, such as Python's, require it.
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

impl Authority {
    pub(super) fn generate() -> Result<Self, KeyError> {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map(Self).map_err(failed)
    }

    pub(super) fn parse(pem: &Secret) -> Result<Self, KeyError> {
        KeyPair::from_pem(pem.expose()).map(Self).map_err(|_| KeyError("it is not a private key of `star keys`".into()))
    }

    pub(super) fn private_pem(&self) -> Secret {
        Secret::new(self.0.serialize_pem())
    }

    /// The CA's name follows from its key, so that signing needs no parser of certificates.
    fn params(&self) -> Result<CertificateParams, KeyError> {
        let name = format!("Star CA {}", fingerprint(&self.0.subject_public_key_info()));
        let mut params = params(&name, Vec::new(), CA_DAYS)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(params)
    }

    pub(super) fn certificate_pem(&self) -> Result<String, KeyError> {
        Ok(self.params()?.self_signed(&self.0).map_err(failed)?.pem())
    }

    /// Returns whether this is the CA's own certificate.
    pub(super) fn owns(&self, certificate: &CertificateDer<'_>) -> bool {
        let parsed = rustls::server::ParsedCertificate::try_from(certificate);
        parsed.is_ok_and(|parsed| *parsed.subject_public_key_info() == *self.0.subject_public_key_info())
    }

    /// Returns a new certificate and key for a server. `hosts` become further names, for tools that check the host.
    pub(super) fn issue(
        &self,
        server_name: &str,
        hosts: &[String],
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), KeyError> {
        let hosts = hosts.iter().filter(|host| tls::server_name(host).is_ok()).cloned();
        let mut params =
            params("Star server", [server_name.to_owned()].into_iter().chain(hosts).collect(), SERVER_DAYS)?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let certificate = params.signed_by(&key, &Issuer::new(self.params()?, &self.0)).map_err(failed)?;
        Ok((vec![certificate.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into())))
    }
}
