//! Reads and verifies the bodies of requests, as streams.

pub(crate) mod checksum;
pub(crate) mod chunked;
mod digests;
pub(crate) mod form;
mod payload;
mod source;

pub use self::source::RequestBody;
pub(crate) use self::{digests::Digests, payload::Payload, source::Source};
