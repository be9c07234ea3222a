//! Reads what earlier releases have stored, and converts it to the present format.

pub(crate) mod keys;
pub(crate) mod paths;
