//! A store with a journal: eviction, restarts, and values on disk.
#![allow(clippy::disallowed_methods, reason = "waits for the disk, on a thread of the test")]

#[path = "../common/mod.rs"]
mod common;
mod damage;
mod eviction;
mod full_disk;
mod restart;
mod server;
