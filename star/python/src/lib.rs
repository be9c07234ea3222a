//! The native extension module of the Python package `starstore`: the client, zero-copy objects, write buffers, watches and mirrors.
//!
//! `starstore/_native.pyi` declares its Python types.

#![allow(clippy::used_underscore_items, reason = "the macros of PyO3 generate such items")]

use pyo3::prelude::*;
use xxhash_rust::xxh3::xxh3_128;

mod cache;
mod client;
mod completions;
mod connection;
mod draft;
mod errors;
mod event;
mod feed;
mod info;
mod lock;
mod mirror;
mod models;
mod object;
mod options;
mod parts;
mod room;
mod set_many;
mod value;
mod wait;
mod watch;
mod writer;

/// Returns the XXH3 hash of 128 bits, many times faster than Python's checksums. It detects changes, but does not resist constructed
/// collisions.
#[pyfunction]
fn fast_checksum(py: Python<'_>, block: &[u8]) -> [u8; 16] {
    py.detach(|| xxh3_128(block).to_le_bytes())
}

#[pymodule]
mod _native {
    #[pymodule_export]
    use super::{
        cache::Cache, cache::Folder, client::Client, completions::Completions, draft::Draft, event::Event,
        fast_checksum, feed::Feed, info::ObjectInfo, lock::Lock, mirror::Mirror, models::infer, models::load_model,
        models::push_model, models::unload_model, object::Object, room::Room, watch::Watch, writer::Writer,
    };
}
