//! Declares the unit tests that span the entire store: a crash before every write to the file, and thread interleavings under `loom`.

pub(crate) mod crash_points;
mod migrate;
mod schedules;
