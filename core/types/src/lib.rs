//! What every replication protocol of this project stands on: ids, errors, messages, the cluster's state, the pure
//! [`protocol::Protocol`] trait, and the [`store::Store`] that a protocol keeps its objects in.
//!
//! This crate depends on no socket, TLS or TOML library. Only [`Clock`] and [`memory`] make system calls.

pub mod admission;
pub mod bounded;
pub mod collections;
pub mod damage;
pub mod document;
pub mod error;
pub mod gateways;
pub mod ids;
pub mod key;
pub mod memory;
pub mod message;
mod migrate;
pub mod note;
pub mod object;
pub mod planted;
pub mod protocol;
pub mod replication;
pub mod security;
pub mod session;
pub mod space;
pub mod status;
pub mod storage;
pub mod store;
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
