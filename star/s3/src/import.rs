//! Writes versions that come from another S3 server, with their ids and times. `star s3 import` uses it.
//!
//! For each key, [`Target::compare`] finds what Star lacks. [`Target::upload`] stages the bytes of such a version, and [`Target::add`]
//! makes versions visible. Nothing that a client has written is replaced or removed. The client needs admin rights.

pub use crate::http::xml::Element;
pub use crate::store::import::{
    Comparison, Cursor, Description, Digest, Digester, Prepared, Refreshed, Slot, SourceId, State, Target, TargetError,
    Upload, Version, fingerprint,
};
