//! What a server reports about its keys and certificates.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};

/// The part `security` of a server's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SecurityStatus {
    /// Whether it refuses connections without a key or a server's certificate.
    pub is_required: bool,
    /// The revision of the client keys that it enforces.
    pub keys_revision: u64,
    /// The fingerprint of its `cluster.secret`; empty if it has no usable key folder.
    pub folder: String,
    /// The fingerprints of the CAs that it trusts.
    pub trusted: Vec<String>,
    /// The fingerprint of the CA that signed its certificate.
    pub issuer: String,
    /// When its certificate expires, in seconds since 1970.
    pub certificate_expires_s: u64,
    /// How often it has refused something since its start, by [`Refusal::name`].
    pub refused: BTreeMap<String, u64>,
    /// The clients that connect without a key, or did in the last ten minutes. Only administrators see them.
    pub anonymous: Vec<AnonymousClient>,
    /// Up to 100 prefixes of rights that cover several buckets, by the name of their key. Only administrators see them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub spanning_prefixes: BTreeMap<String, BTreeSet<String>>,
    /// Whether the key that asked may read only some prefixes. Such a client does not open the mapped store.
    pub is_caller_restricted: bool,
    /// What is wrong with its key folder, and what to do.
    pub note: Option<String>,
}

impl SecurityStatus {
    /// Clients ask for the status often, so it must stay small.
    pub const SPANNING_PREFIXES_MAX: usize = 100;
}

/// A machine from which clients connect without a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnonymousClient {
    /// Its address.
    pub ip: IpAddr,
    /// The number of its open connections.
    pub connections: usize,
}

/// Why a connection or a frame was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The client presented no key, or tried to without TLS.
    NoKey,
    /// The key's id is unknown, or its secret is wrong. A revoked key is unknown on a new connection.
    WrongKey,
    /// The key of an open connection was revoked.
    RevokedKey,
    /// The key lacks the right.
    Forbidden,
    /// A certificate has expired, or is not valid yet.
    ExpiredCertificate,
    /// A certificate is not of this cluster.
    UnknownCertificate,
    /// A client sent a frame that only servers may send.
    ServerFrame,
    /// The bytes are neither TLS 1.3 nor frames, such as HTTP.
    BadProtocol,
}

impl Refusal {
    /// All reasons, in the order of their numbers.
    pub const ALL: [Self; 8] = [
        Self::NoKey,
        Self::WrongKey,
        Self::RevokedKey,
        Self::Forbidden,
        Self::ExpiredCertificate,
        Self::UnknownCertificate,
        Self::ServerFrame,
        Self::BadProtocol,
    ];

    /// Returns the name in [`SecurityStatus::refused`].
    pub fn name(self) -> &'static str {
        match self {
            Self::NoKey => "no_key",
            Self::WrongKey => "wrong_key",
            Self::RevokedKey => "revoked_key",
            Self::Forbidden => "forbidden",
            Self::ExpiredCertificate => "expired_certificate",
            Self::UnknownCertificate => "unknown_certificate",
            Self::ServerFrame => "server_frame",
            Self::BadProtocol => "bad_protocol",
        }
    }
}
