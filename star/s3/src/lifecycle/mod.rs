//! Lifecycle rules, and the scans that apply them.

pub(crate) mod rules;
pub(crate) mod scan;
