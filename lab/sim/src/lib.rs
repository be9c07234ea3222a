//! The deterministic simulator: a made-up world of servers, links, clocks and clients that drives the same protocol
//! code as the real server, checks what must always hold, and judges what the clients saw.
//!
//! * [`world`]: the world. [`subject`]: what it needs of a protocol. [`star`]: the Star protocol in it; [`craq`]: CRAQ.
//! * [`voters`]: membership changes of the embedded control plane.
//! * [`rates`]: what a protocol does where links or processors limit.
//! * [`campaign`]: what a seed stands for, and one again. [`fleet`]: many seeds on all cores.

pub mod campaign;
pub mod craq;
pub mod fleet;
mod invariants;
pub mod rates;
pub mod star;
pub mod subject;
pub mod voters;
pub mod world;

pub use star_history::{self as history, linearizable, random};
