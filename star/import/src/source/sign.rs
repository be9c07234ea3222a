//! Signs requests without a body, by version 4 of Amazon's signature.

use star_core::{
    Clock,
    security::{Rights, Secret},
};
use star_s3::{AccessKey, import::sign_headers};

/// A key of the source.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Credentials {
    pub(super) id: String,
    secret: Secret,
    session_token: Option<Secret>,
}

impl Credentials {
    /// Creates a key. A temporary one has a session token.
    pub fn new(id: String, secret: Secret, session_token: Option<Secret>) -> Self {
        Self { id, secret, session_token }
    }

    /// Adds the headers that sign a request, which is its method, its encoded path and its encoded query. `headers` must have `host`.
    pub(super) fn sign(&self, request: [&str; 3], region: &str, headers: &mut Vec<(&'static str, String)>) {
        headers.extend(self.session_token.iter().map(|token| ("x-amz-security-token", token.expose().to_owned())));
        let key = AccessKey::new(self.id.clone(), self.secret.clone(), Rights::default());
        sign_headers(&key, request, region, Clock.unix_ms(), headers);
    }
}
