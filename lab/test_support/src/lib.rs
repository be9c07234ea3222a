//! Helpers that the tests of several crates share: free ports, real processes and clusters of them, Redis servers, and waits.
//!
//! This crate is a dev-dependency of the product crates, so it depends on none of them.

mod child;
mod cluster;
mod crashes;
mod pause_point;
mod place;
mod ports;
mod process;
mod program;
mod redis;
mod times;
mod wait;
mod wire;

pub use child::{child_args, child_process, run_on_tmpfs};
pub use cluster::Cluster;
pub use pause_point::PausePoint;
pub use place::Place;
pub use ports::{free_port, free_port_range, free_ports};
pub use process::{Process, is_running, signal};
pub use program::{Run, is_match, run, run_with_input, shell_command, star, star_program};
pub use redis::{RedisServer, ask_redis};
pub use rustix::process::Signal;
pub use times::{LONG_LEASE, assert_timed, time_limit};
pub use wait::{pause, wait_until};
pub use wire::{Wire, framed};

/// Runs a future to completion on a new single-threaded runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(future)
}

/// Returns a loopback address whose port is reserved until this process exits.
pub fn free_addr() -> String {
    format!("127.0.0.1:{}", free_port())
}
