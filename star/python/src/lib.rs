//! The native extension module of the Python package `starstore`: the client, zero-copy objects, write buffers and watches.
//!
//! `starstore/_native.pyi` declares its Python types.

use pyo3::prelude::*;

mod client;
mod draft;
mod errors;
mod object;
mod room;
mod set_many;
mod value;
mod watch;

#[pymodule]
mod _native {
    #[pymodule_export]
    use super::{client::Client, draft::Draft, object::Object, room::Room, watch::Event, watch::Watch};
}
