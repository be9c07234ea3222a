//! A client of other S3 servers, in path style. The import and the backup repository share it.
//!
//! A [`Client`] can send only GET and HEAD. Only a [`Writer`] changes anything. Both must be used inside a tokio `LocalSet`.

mod client;
mod document;
mod error;
mod pool;
mod request;
mod retry;
mod tls;
mod upload;
mod writer;

pub use self::{
    client::{Client, ClientOptions, DEFAULT_REGION, Endpoint, SigningKey},
    document::{decode_key, expect_root, header, is_true, parse_xml},
    error::{RequestError, is_transient_refusal},
    pool::Response,
    request::{Method, Request},
    retry::{FailedAttempt, Retries},
    writer::{Content, Writer},
};
pub use crate::http::xml::Element;

type Result<T, E = RequestError> = std::result::Result<T, E>;
