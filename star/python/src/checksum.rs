//! A checksum that is many times faster than those of Python's standard library.

use pyo3::prelude::*;
use xxhash_rust::xxh3::xxh3_128;

/// Returns the XXH3 hash of 128 bits. It detects changes, but does not resist constructed collisions.
#[pyfunction]
pub(crate) fn fast_checksum(py: Python<'_>, block: &[u8]) -> [u8; 16] {
    py.detach(|| xxh3_128(block).to_le_bytes())
}
