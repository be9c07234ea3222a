//! Sends the changes of buckets to webhooks. `DESIGN/s3.md` describes how.
//!
//! An admin names the targets. A bucket's configuration then selects events for them. Each function needs a client with admin rights.

mod delivery;
pub(crate) mod event;
pub(crate) mod feeds;
mod lease;
pub(crate) mod rules;
mod sender;
pub(crate) mod service;
mod targets;

pub use self::targets::{Target, remove_target, set_target, target_users, targets};
