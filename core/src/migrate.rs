//! Reads what earlier releases have stored, and converts it to the present format.

mod document;
#[cfg(feature = "server")]
pub(crate) mod keys;
#[cfg(feature = "server")]
pub(crate) mod paths;

pub(crate) use self::document::{DOCUMENT_FORMAT, cluster_document, is_same_view};
