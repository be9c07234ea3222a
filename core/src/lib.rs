//! What connects a replication protocol to the network: the two codecs of messages, TLS, the server that drives a protocol, its
//! configuration, and the clients that talk to it. All of [`star_types`] is re-exported.
//!
//! Nothing here knows which protocol runs: Star, CRAQ and Raft plug in from above.

#[cfg(feature = "server")]
pub mod alarm;
pub mod bounded;
pub mod cluster;
#[cfg(feature = "server")]
pub mod config;
pub mod durable_file;
#[cfg(feature = "server")]
pub mod gateways;
#[cfg(feature = "server")]
pub mod git_ignore;
pub mod hex;
#[cfg(feature = "server")]
pub mod logger;
pub mod machine;
pub mod message;
#[cfg(feature = "server")]
pub mod metrics;
#[cfg(feature = "server")]
mod migrate;
pub mod network;
mod outbox;
pub mod security;
#[cfg(feature = "server")]
pub mod server;
#[cfg(feature = "server")]
pub mod signals;
pub mod size;
pub mod terminal;
pub mod text;

pub use star_types::{
    ClientId, Clock, ClusterState, Epoch, ErrorCode, Failure, FailureKind, Incarnation, Key, KeyRef, RequestId, Seq,
    ServerId, ServerRecord, StarId, Time, VERSION, Version, View,
};
pub use star_types::{
    admission, collections, damage, document, error, ids, key, memory, note, object, planted, protocol, replication,
    session, space, status, storage, store, time, view,
};
