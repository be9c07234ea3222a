//! The control plane's rules for recovering stars (shards) after servers restart, or after a star has lost all its members.
//!
//! * [`restart`] registers a server that restarts from its journal.
//! * [`compare_logs`] compares the servers' logs after a full stop.
//! * [`last_holders`] records where the logs of a star's last holders ended.
//!   It also records which copies running servers have of stars without members.
//! * [`permit`] is the only source of permission to discard data.
//!
//! A *holder* is a member that has all objects of a star. A *claim* is a server's recovery report: what its copy of a star contains.
//! The choice of the copy to resume from is in [`mod@super::left`].

pub(super) mod compare_logs;
pub(super) mod last_holders;
pub(super) mod permit;
pub(super) mod restart;

#[cfg(test)]
mod tests;
