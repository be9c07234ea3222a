//! What a store, its journal and its reader threads report for the status.

use serde::{Deserialize, Serialize};

/// How full a store is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Objects that readers can see.
    pub objects: u64,
    /// Bytes in use, with the store's own overhead.
    pub used_bytes: u64,
    /// The size of the store, which changes if it is automatic. With a journal, a nearly full store is normal: values are evicted.
    pub capacity_bytes: u64,
}

/// How the threads wait for their sockets that answer clients' reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReaderIo {
    /// By `io_uring` where the system allows that, else by `epoll`.
    #[default]
    Auto,
    /// By `io_uring`.
    IoUring,
    /// By `epoll`.
    Epoll,
    /// There are no such threads: the server's own thread answers reads.
    Off,
}

/// The threads that answer clients' reads from the store, beside the server's own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReadersUsage {
    /// How many there are.
    pub threads: usize,
    /// How they wait for their sockets.
    pub io: ReaderIo,
    /// Reads that they have answered.
    pub reads: u64,
}

/// What a journal takes of its disk, and how fast that is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JournalUsage {
    /// Whether a start goes on from it. Not before all servers keep one, and it has everything that was in the store.
    pub counts: bool,
    /// Bytes of the log.
    pub log_bytes: u64,
    /// Bytes of snapshots.
    pub snapshot_bytes: u64,
    /// Bytes of files with large values, which snapshots name.
    pub value_bytes: u64,
    /// How long it took lately to bring writes to the disk, in microseconds.
    pub sync_us: u64,
    /// Whether the disk is nearly full: what needs room is refused.
    pub is_tight: bool,
    /// Whether the disk takes so long that the others go on without this server where they can.
    pub is_slow: bool,
    /// Objects whose values are damaged on this disk, and not repaired yet.
    pub damaged_values: u64,
    /// Files of the log and snapshots that are damaged or reference a damaged copy of a repaired value, and are not replaced yet.
    pub damaged_files: u64,
    /// Values and files that were repaired since the server started.
    pub repairs: u64,
    /// How many passes over all files the scrubber has finished since the server started.
    pub scrub_passes: u64,
    /// Seconds since the end of the last pass; 0 before the first.
    pub scrub_age_s: u64,
}
