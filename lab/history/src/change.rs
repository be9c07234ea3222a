//! Writes whose outcome is recorded.

use bytes::Bytes;
use star_core::{
    Key, RequestId, Version,
    message::{Condition, Request, RequestBody},
    store::Encoding,
};

use crate::Op;

/// A write.
#[derive(Clone, Debug)]
pub enum Change {
    /// Make this the key's object.
    Set(Bytes),
    /// Make it so if the key has this version.
    CompareAndSet(Bytes, Version),
    /// Remove the key's object.
    Delete,
}

impl Change {
    /// The request, and how the history calls it: the operation, and the version that the key must have.
    pub fn request(self, key: &str) -> (Request, Op, Option<Version>) {
        let request_id = RequestId::Unnamed; // The client names it.
        let (key, encoding) = (Key::new(key), Encoding::Raw);
        match self {
            Self::Set(value) => {
                let body = RequestBody::Set { key, encoding, condition: Condition::Always, request_id };
                (Request { body, value }, Op::Write, None)
            }
            Self::CompareAndSet(value, version) => {
                let body = RequestBody::Set { key, encoding, condition: Condition::IfVersion(version), request_id };
                (Request { body, value }, Op::CompareAndSet, Some(version))
            }
            Self::Delete => {
                let body = RequestBody::Delete { key, condition: Condition::Always, request_id };
                (body.into(), Op::Delete, None)
            }
        }
    }
}
