//! Why a request to another server has failed.

use std::path::PathBuf;

/// Why a request has failed. Each user of the client words its own messages. No variant contains a secret.
#[derive(Debug)]
pub enum RequestError {
    /// The URL is not that of a server.
    InvalidUrl,
    /// The key or the region cannot be put into a header.
    InvalidCredentials,
    /// The file of certificates cannot be used.
    Certificates {
        /// The file.
        path: PathBuf,
        /// Why it is unusable.
        reason: String,
    },
    /// There is no connection.
    Unreachable {
        /// The server's address.
        address: String,
        /// What has failed.
        reason: String,
    },
    /// TLS has failed.
    Tls(String),
    /// A connection has ended or stalled.
    Interrupted(String),
    /// The server has responded with an error. The code is empty unless that is an error of S3.
    Refused {
        /// The HTTP status.
        status: u16,
        /// The S3 error code.
        code: String,
        /// The server's message.
        message: String,
    },
    /// The response is not what S3 defines.
    Invalid(String),
}

/// Returns whether the same request may succeed after a response with this status and error code.
pub fn is_transient_refusal(status: u16, code: &str) -> bool {
    matches!(status, 408 | 429 | 500 | 502..=504) || code == "RequestTimeout"
}

impl RequestError {
    /// Returns the status and the error code, or 0 and an empty text without a response.
    pub fn refusal(&self) -> (u16, &str) {
        if let Self::Refused { status, code, .. } = self { (*status, code) } else { (0, "") }
    }

    /// Returns whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        let (status, code) = self.refusal();
        matches!(self, Self::Unreachable { .. } | Self::Interrupted(_)) || is_transient_refusal(status, code)
    }
}
