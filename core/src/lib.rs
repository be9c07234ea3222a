//! What every replication protocol of this project stands on: identities, the pure [`protocol::Protocol`] trait, the
//! [`store::Store`] it keeps its objects in, messages and their two codecs, the server that drives a protocol, and the
//! clients that talk to it.
//!
//! Nothing here knows which protocol runs: Star, CRAQ and Raft plug in from above.

pub mod admission;
#[cfg(feature = "server")]
pub mod alarm;
pub mod bounded;
pub mod cluster;
pub mod collections;
#[cfg(feature = "server")]
pub mod config;
pub mod damage;
pub mod document;
pub mod durable_file;
pub mod error;
#[cfg(feature = "server")]
pub mod gateways;
#[cfg(feature = "server")]
pub mod git_ignore;
pub mod hex;
pub mod ids;
pub mod key;
#[cfg(feature = "server")]
pub mod logger;
pub mod machine;
pub mod memory;
pub mod message;
#[cfg(feature = "server")]
pub mod metrics;
mod migrate;
pub mod network;
pub mod note;
pub mod object;
mod outbox;
pub mod planted;
#[cfg(feature = "server")]
pub mod protocol;
#[cfg(feature = "server")]
pub mod replication;
pub mod security;
#[cfg(feature = "server")]
pub mod server;
pub mod session;
#[cfg(feature = "server")]
pub mod signals;
pub mod size;
pub mod space;
pub mod status;
pub mod storage;
pub mod store;
pub mod terminal;
pub mod text;
pub mod time;
pub mod view;

pub use error::{ErrorCode, Failure, FailureKind};
pub use ids::{ClientId, Epoch, Incarnation, RequestId, Seq, ServerId, StarId, Version};
pub use key::{Key, KeyRef};
pub use time::{Clock, Time};
pub use view::{ClusterState, ServerRecord, View};

/// The version of this build: the value of `STAR_VERSION` at compile time, or the package version if that is unset or empty.
pub const VERSION: &str = match option_env!("STAR_VERSION") {
    Some(version) if !version.is_empty() => version,
    _ => env!("CARGO_PKG_VERSION"),
};
