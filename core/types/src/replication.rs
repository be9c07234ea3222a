//! Building blocks of a replication protocol, shared by Star and CRAQ.
//!
//! All of them are pure: they do no I/O and read no clock.

pub mod catch_up;
pub mod dirty_keys;
pub mod early_messages;
pub mod gather;
pub mod graceful_leave;
pub mod lists;
pub mod log;
pub mod requests;
pub mod retransmit;
