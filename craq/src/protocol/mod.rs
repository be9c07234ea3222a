//! CRAQ as pure code: no clock, socket, task, thread or random source.
//!
//! [`CraqNode`] is one server: it holds a [`replica::Replica`] for each star, which is a chain here. The whole design is in
//! `DESIGN/craq.md`; sections (§) are those of the paper.

pub mod chain;
mod changes;
pub mod config;
mod context;
mod decided;
pub mod invariants;
pub mod message;
mod node;
pub mod replica;

pub use chain::Chain;
pub use config::{Acks, Bug, NodeConfig, Reads};
pub use context::Counters;
pub use message::{Body, Entry, Message, Operation, Outcome, WriteId};
pub use node::{Control, CraqNode};
