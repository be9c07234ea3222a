//! The load generator: closed or open loops of requests over raw connections, with histograms and a recorded history.
//!
//! It speaks the wire format itself, on one thread, so that it takes as little as possible from the servers that it
//! measures on the same machine.

mod client;
mod connection;
mod cpu;
mod dialect;
mod fill;
mod interval;
mod network;
mod pace;
mod record;
mod report;
mod run;
mod security;
mod tally;
mod uring_driver;
mod usage;
pub mod virtual_time;
mod workload;

pub use dialect::System;
pub use record::{Operation, Recorded};
pub use report::{OpenLoop, Part, Percentile, Report};
pub use run::{Progress, run, run_sampled};
pub use security::{RedisTls, Security};
pub use workload::{Distribution, KEY_PREFIX, Options, Target};

/// Why a load could not be run to its end.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// A server cannot be reached, or broke the connection.
    #[error("the connection to {addr} failed: {source}; check that the server is running")]
    Connection {
        /// The server.
        addr: String,
        /// Why.
        source: std::io::Error,
    },
    /// The credentials cannot be read, or a server refused them.
    #[error("no access to {addr}: {why}")]
    Refused {
        /// The server.
        addr: String,
        /// Why.
        why: String,
    },
    /// What came back is not an answer.
    #[error("{addr} sent an invalid response: {why}")]
    Answer {
        /// The server.
        addr: String,
        /// What is wrong with it.
        why: String,
    },
    /// The system has no timer for the open loop.
    #[error("the timer for --rate failed: {0}")]
    Timer(std::io::Error),
    /// The system does not tell the load of its sockets.
    #[error("io_uring failed in the load generator: {0}")]
    Ring(std::io::Error),
    /// A server in virtual time, or one of its sockets, failed.
    #[error("the benchmark in virtual time failed: {0}")]
    VirtualTime(#[from] std::io::Error),
    /// The options make no sense.
    #[error("{0}")]
    Options(String),
}
