//! Tests of a store that holds more data than fits in memory, and keeps the rest on disk: eviction, damaged values, full disks, restarts.
#![allow(clippy::disallowed_methods, reason = "waits for the disk, on a thread of the test")]

mod cold_keys;
mod compaction;
mod damage;
mod disks;
mod eviction;
mod full_disk;
mod references;
mod replay_cost;
mod restart;
mod scans;
mod server;
mod verification;
