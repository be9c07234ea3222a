//! The integration tests of this package, in one program.

mod bad_input;
mod config_file;
mod full_stop;
mod keys;
mod last_copy;
mod objstore;
mod python_wire;
mod redis;
mod redis_memory;
mod support;
mod triton;
mod write_threads;
