//! The Python class `starstore.ObjectInfo`: what `stat` and `scan` return.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use pyo3::prelude::*;

type Fields =
    (String, u64, u64, Option<SystemTime>, Option<SystemTime>, Option<String>, BTreeMap<String, String>, bool);

/// The description of an object, or a common prefix of a listing.
#[pyclass(frozen, get_all, eq, module = "starstore")]
#[derive(PartialEq, Eq)]
pub(crate) struct ObjectInfo {
    key: String,
    version: u64,
    size: u64,
    modified: Option<SystemTime>,
    expires: Option<SystemTime>,
    content_type: Option<String>,
    metadata: BTreeMap<String, String>,
    is_prefix: bool,
}

impl ObjectInfo {
    /// Describes an object, or without one a common prefix.
    pub(crate) fn new(key: String, object: Option<star_core::object::ObjectInfo>) -> Self {
        let is_prefix = object.is_none();
        let object = object.unwrap_or_default();
        let time = |ms: Option<u64>| UNIX_EPOCH.checked_add(Duration::from_millis(ms?));
        Self {
            key,
            version: object.version.0,
            size: object.size,
            modified: time(object.modified_ms),
            expires: time(object.expires_ms),
            content_type: object.attributes.content_type,
            metadata: object.attributes.metadata,
            is_prefix,
        }
    }
}

#[pymethods]
impl ObjectInfo {
    /// For `pickle`.
    #[new]
    fn restore(fields: Fields) -> Self {
        let (key, version, size, modified, expires, content_type, metadata, is_prefix) = fields;
        Self { key, version, size, modified, expires, content_type, metadata, is_prefix }
    }

    fn __getnewargs__(&self) -> (Fields,) {
        let Self { key, version, size, modified, expires, content_type, metadata, is_prefix } = self;
        ((key.clone(), *version, *size, *modified, *expires, content_type.clone(), metadata.clone(), *is_prefix),)
    }

    fn __repr__(&self) -> String {
        if self.is_prefix {
            return format!("<starstore.ObjectInfo: the prefix {:?}>", self.key);
        }
        format!("<starstore.ObjectInfo: {:?} has version {} of {} bytes>", self.key, self.version, self.size)
    }
}
