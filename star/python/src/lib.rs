//! The native extension module of the Python package `starstore`: the client, zero-copy objects, write buffers and watches.
//!
//! `starstore/_native.pyi` declares its Python types.

#![allow(clippy::used_underscore_items, reason = "the macros of PyO3 generate such items")]

use pyo3::prelude::*;

mod cache;
mod checksum;
mod client;
mod closed;
mod completions;
mod connection;
mod draft;
mod errors;
mod info;
mod models;
mod object;
mod options;
mod parts;
mod room;
mod set_many;
mod value;
mod wait;
mod watch;
mod window;
mod writer;

#[pymodule]
mod _native {
    #[pymodule_export]
    use super::{
        cache::Cache, cache::Folder, checksum::fast_checksum, client::Client, completions::Completions, draft::Draft,
        info::ObjectInfo, models::infer, models::load_model, models::push_model, models::unload_model, object::Object,
        room::Room, watch::Event, watch::Watch, writer::Writer,
    };
}
