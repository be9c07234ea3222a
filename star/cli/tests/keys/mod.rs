//! TLS, client keys and their rights, with real server processes.

mod bad_input;
mod certificates;
mod changes;
pub(crate) mod cluster;
mod connection;
mod feeds;
mod listings;
mod operations;
mod readers;
mod records;
mod refusals;
mod rights;
mod server;
mod transition;
