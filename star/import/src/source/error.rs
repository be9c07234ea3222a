//! Why a request to the source has failed.

use std::path::PathBuf;

use star_s3::remote::{RequestError, is_transient_refusal};

/// Why the source could not be read. No variant contains a secret.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The URL is not that of a server.
    #[error("the source must be http://HOST[:PORT] or https://HOST[:PORT], without a key, a bucket or a query")]
    InvalidUrl,
    /// The key or the region cannot be put into a header.
    #[error("the source's key id, session token or region has characters that a header cannot have")]
    InvalidCredentials,
    /// The file of certificates cannot be used.
    #[error("cannot read certificates from {}: {reason}", path.display())]
    Certificates {
        /// The file.
        path: PathBuf,
        /// Why not.
        reason: String,
    },
    /// There is no connection.
    #[error("cannot connect to the source at {address}: {reason}")]
    Unreachable {
        /// The host and the port.
        address: String,
        /// Why not.
        reason: String,
    },
    /// TLS has failed.
    #[error("TLS with the source failed: {0}. Check that it serves HTTPS, and name a private CA with --ca-cert")]
    Tls(String),
    /// A connection has ended or stalled.
    #[error("the connection to the source failed: {0}")]
    Interrupted(String),
    /// The source has responded with an error.
    #[error("the source responded with status {status}{}", detail(code, message))]
    Refused {
        /// The HTTP status.
        status: u16,
        /// S3's error code, if the response has one.
        code: String,
        /// The source's text.
        message: String,
    },
    /// The response is not what S3 defines.
    #[error("the source's response is not valid S3: {0}")]
    Invalid(String),
}

impl From<RequestError> for SourceError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::InvalidUrl => Self::InvalidUrl,
            RequestError::InvalidCredentials => Self::InvalidCredentials,
            RequestError::Certificates { path, reason } => Self::Certificates { path, reason },
            RequestError::Unreachable { address, reason } => Self::Unreachable { address, reason },
            RequestError::Tls(reason) => Self::Tls(reason),
            RequestError::Interrupted(reason) => Self::Interrupted(reason),
            RequestError::Refused { status, code, message } => Self::Refused { status, code, message },
            RequestError::Invalid(reason) => Self::Invalid(reason),
        }
    }
}

fn detail(code: &str, message: &str) -> String {
    [code, message].iter().filter(|text| !text.is_empty()).flat_map(|text| [": ", text]).collect()
}

impl SourceError {
    fn refusal(&self) -> (u16, &str) {
        if let Self::Refused { status, code, .. } = self { (*status, code) } else { (0, "") }
    }

    /// Returns whether all further requests would fail too.
    pub(crate) fn is_fatal(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Tls(_) | Self::InvalidCredentials)
            || ["InvalidAccessKeyId", "ExpiredToken", "RequestTimeTooSkewed"].contains(&self.refusal().1)
    }

    pub(crate) fn is_transient(&self) -> bool {
        let (status, code) = self.refusal();
        matches!(self, Self::Unreachable { .. } | Self::Interrupted(_)) || is_transient_refusal(status, code)
    }

    pub(crate) fn is_denied(&self) -> bool {
        self.refusal() == (403, "AccessDenied")
    }

    pub(crate) fn is_not_implemented(&self) -> bool {
        matches!(self.refusal(), (405 | 501, _) | (_, "NotImplemented" | "AccessControlListNotSupported"))
    }

    /// Returns whether a bucket lacks the requested setting.
    pub(crate) fn is_absent(&self) -> bool {
        self.is_not_implemented() || matches!(self.refusal(), (404, code) if !["", "NoSuchBucket"].contains(&code))
    }

    /// Returns whether the response has status 404 and no body.
    pub(crate) fn is_empty_404(&self) -> bool {
        matches!(self, Self::Refused { status: 404, code, message } if code.is_empty() && message.is_empty())
    }

    /// Returns whether S3 itself, and not just a proxy, says that a version does not exist.
    pub(crate) fn is_missing_version(&self) -> bool {
        matches!(self.refusal(), (404, "NoSuchKey" | "NoSuchVersion"))
    }

    pub(crate) fn is_missing_bucket(&self) -> bool {
        matches!(self.refusal(), (404, "NoSuchBucket"))
    }

    pub(crate) fn status(&self) -> u16 {
        self.refusal().0
    }
}
