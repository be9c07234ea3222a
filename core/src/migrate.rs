//! Reads what earlier releases have stored, and converts it.

#[cfg(feature = "server")]
pub(crate) mod keys;
#[cfg(feature = "server")]
pub(crate) mod paths;
