//! Signs requests without a body, by version 4 of Amazon's signature.

use std::fmt::Write;

use chrono::DateTime;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::{digest, hmac};
use star_core::{Clock, security::Secret};

use super::http::Method;

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const RESERVED_IN_PATH: &AsciiSet = &RESERVED.remove(b'/');
const EMPTY_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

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

    /// Adds the headers that sign a request. `headers` must have `host`, and `path` and `query` must be encoded.
    pub(super) fn sign(
        &self,
        method: Method,
        (path, query): (&str, &str),
        region: &str,
        headers: &mut Vec<(&'static str, String)>,
    ) {
        let now = DateTime::from_timestamp_millis(Clock.unix_ms() as i64).unwrap_or_default();
        let time = now.format("%Y%m%dT%H%M%SZ").to_string();
        let scope = format!("{}/{region}/s3/aws4_request", now.format("%Y%m%d"));
        headers.extend([("x-amz-content-sha256", EMPTY_SHA256.to_owned()), ("x-amz-date", time.clone())]);
        headers.extend(self.session_token.iter().map(|token| ("x-amz-security-token", token.expose().to_owned())));
        headers.sort();
        // Proxies may change the other headers.
        let signed = || headers.iter().filter(|(name, _)| *name == "host" || name.starts_with("x-amz-"));
        let names = signed().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
        let lines: String = signed().flat_map(|(name, value)| [name, ":", value.as_str(), "\n"]).collect();
        let request = [method.name(), path, query, &lines, &names, EMPTY_SHA256].join("\n");
        let hash = hex(digest::digest(&digest::SHA256, request.as_bytes()).as_ref());
        let new_key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let first = new_key(format!("AWS4{}", self.secret.expose()).as_bytes());
        let key = scope.split('/').fold(first, |key, part| new_key(hmac::sign(&key, part.as_bytes()).as_ref()));
        let signature = hex(hmac::sign(&key, format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{hash}").as_bytes()).as_ref());
        let value =
            format!("AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={signature}", self.id);
        headers.push(("authorization", value));
    }
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    bytes.iter().for_each(|byte| write!(text, "{byte:02x}").expect("a string can be written"));
    text
}

/// Encodes a path. Segments such as `..` and empty ones stay, because they belong to the key.
pub(super) fn encode_path(path: &str) -> String {
    utf8_percent_encode(path, RESERVED_IN_PATH).to_string()
}

/// Encodes a query in the order that the signature needs.
pub(super) fn encode_query(parameters: &[(&'static str, String)]) -> String {
    let mut sorted: Vec<_> = parameters.iter().collect();
    sorted.sort();
    let pairs = sorted.iter().map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, RESERVED)));
    pairs.collect::<Vec<_>>().join("&")
}
