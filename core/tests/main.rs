//! The integration tests of this package, in one program.

mod codecs;
mod config;
mod config_typed;
mod links;
mod logger;
mod network;
mod server;
mod wire;
