//! A CA that is not Star's own.

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256, date_time_ymd,
};

pub(super) struct Authority {
    /// Its certificate, in PEM.
    pub(super) certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

fn new_key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key")
}

impl Authority {
    pub(super) fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        let key = new_key();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self { certificate: params.self_signed(&key).expect("a certificate").pem(), issuer: Issuer::new(params, key) }
    }

    /// Writes `server.crt` and `server.key` for `name`. The certificate expires when `year` begins.
    pub(super) fn issue(&self, directory: &std::path::Path, name: &str, year: i32) {
        let mut params = CertificateParams::new([name.to_owned()]).expect("a name");
        let key = new_key();
        params.not_after = date_time_ymd(year, 1, 1);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        std::fs::write(directory.join("server.crt"), certificate.pem()).expect("a file");
        std::fs::write(directory.join("server.key"), key.serialize_pem()).expect("a file");
    }
}
