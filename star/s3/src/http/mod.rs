//! Requests and responses in S3's terms, and the text formats in them.

pub(crate) mod conditions;
pub(crate) mod forwarded;
mod network;
pub(crate) mod query;
mod request;
mod response;
pub(crate) mod text;
pub(crate) mod xml;

pub use self::network::Network;
pub(crate) use self::{
    forwarded::PeerAddress,
    request::Request,
    response::{Body, Response},
};
