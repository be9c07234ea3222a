//! A client of other S3 servers. The import and the backup repository share it.
//!
//! A [`Client`] can send only GET and HEAD. Only a [`Writer`] changes anything. Both must be used inside a tokio `LocalSet`.

mod client;
mod keys;
pub(crate) mod pool;
mod rate_limit;
mod settings;
mod upload;
mod writer;

use std::path::PathBuf;

use hyper::HeaderMap;
use percent_encoding::percent_decode_str;

pub use self::{
    client::{Client, ClientOptions, DEFAULT_REGION, Endpoint, FailedAttempt, Retries},
    keys::{KeySource, SigningKey},
    pool::Response,
    rate_limit::RateLimit,
    settings::{Access, AwsSettings},
    writer::{Content, Writer},
};
pub use crate::http::xml::Element;

type Result<T, E = RequestError> = std::result::Result<T, E>;

/// The methods that change nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// `GET`.
    Get,
    /// `HEAD`.
    Head,
}

/// A request before it is encoded and signed.
#[derive(Clone, Debug)]
pub struct Request<'a> {
    /// The HTTP method.
    pub method: Method,
    /// Empty for a request about no bucket.
    pub bucket: &'a str,
    /// The path, which begins with a slash.
    pub path: String,
    /// The parameters of the query.
    pub query: Vec<(&'static str, String)>,
    /// The headers, except those that the client adds.
    pub headers: Vec<(&'static str, String)>,
    /// Whether status 404 counts as a success.
    pub accepts_missing: bool,
    /// Whether the client may retry it. Otherwise the caller does.
    pub may_retry: bool,
}

impl<'a> Request<'a> {
    /// Returns a GET of a bucket.
    pub fn get(bucket: &'a str) -> Self {
        Self {
            method: Method::Get,
            bucket,
            path: format!("/{bucket}"),
            query: Vec::new(),
            headers: Vec::new(),
            accepts_missing: false,
            may_retry: true,
        }
    }

    /// Returns a GET of an object.
    pub fn object(bucket: &'a str, key: &str) -> Self {
        Self { path: format!("/{bucket}/{key}"), ..Self::get(bucket) }
    }

    /// Adds a parameter to the query.
    #[must_use]
    pub fn parameter(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.query.push((name, value.into()));
        self
    }

    /// Returns whether the query has this parameter.
    pub fn has(&self, parameter: &str) -> bool {
        self.query.iter().any(|(name, _)| *name == parameter)
    }

    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
}

/// Why a request has failed. Each user of the client words its own messages. No variant contains a secret.
#[derive(Debug)]
pub enum RequestError {
    /// The URL is not that of a server.
    InvalidUrl,
    /// The key or the region cannot be put into a header.
    InvalidCredentials,
    /// The source of temporary keys has failed.
    NoKey {
        /// The cause and the next step.
        message: String,
        /// Whether it may work later.
        is_transient: bool,
    },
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
        matches!(self, Self::Unreachable { .. } | Self::Interrupted(_) | Self::NoKey { is_transient: true, .. })
            || is_transient_refusal(status, code)
    }
}

/// Returns a header's text, which is empty if the header is missing.
pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Parses the body of a response.
pub fn parse_xml(body: &[u8]) -> Result<Element> {
    Element::parse(body).map_err(|error| RequestError::Invalid(error.message().to_owned()))
}

/// Fails unless a document has this root. Anything else must not pass for an empty list.
pub fn expect_root(document: Element, names: &[&str]) -> Result<Element> {
    if names.contains(&&*document.name) {
        return Ok(document);
    }
    Err(RequestError::Invalid(format!("it is {} instead of {}. Check the URL and the port", document.name, names[0])))
}

/// Decodes a key of a listing, if the server has encoded it.
pub fn decode_key(page: &Element, text: &str) -> Result<String> {
    if page.text_of("EncodingType") != Some("url") {
        return Ok(text.to_owned());
    }
    let bytes = percent_decode_str(&text.replace('+', " ")).collect();
    String::from_utf8(bytes).map_err(|_| RequestError::Invalid("a listing has a key that is not UTF-8".to_owned()))
}

/// Returns whether the child with this name is `true`.
pub fn is_true(parent: &Element, name: &'static str) -> bool {
    parent.text_of(name).is_some_and(|text| text.trim().eq_ignore_ascii_case("true"))
}
