//! Requests and responses in S3's terms, and the text formats in them.

pub(crate) mod conditions;
mod network;
pub(crate) mod query;
pub(crate) mod request;
mod response;
pub(crate) mod text;
pub(crate) mod xml;

pub use self::network::Network;
pub(crate) use self::{
    request::{PeerAddress, Request},
    response::{Body, Response},
};
