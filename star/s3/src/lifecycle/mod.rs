//! Lifecycle rules, and the scans that apply them.

mod prune;
pub(crate) mod rules;
pub(crate) mod scan;
