//! Requests and responses in S3's terms, and the text formats in them.

pub(crate) mod conditions;
mod request;
mod response;
pub(crate) mod text;
pub(crate) mod xml;

pub(crate) use self::{
    request::Request,
    response::{Body, Response},
};
