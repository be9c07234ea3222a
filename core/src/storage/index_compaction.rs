//! The state of the compaction of a write thread's key index.

use serde::{Deserialize, Serialize};

/// What compaction has yet to do in the key index of one write thread.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IndexCompactionStatus {
    /// An estimate of the bytes that deleted and replaced objects still take.
    pub reclaimable_bytes: u64,
    /// The bytes that the running compactions have yet to pass; 0 if none frees space now.
    pub remaining_bytes: u64,
    /// The entries that compactions of the present indexes have read since the server started.
    pub processed_entries: u64,
    /// The deletes that are only in the log and in memory, until a checkpoint writes them to the index.
    pub pending_deletes: u64,
    /// The last request of `star index compact` that the server has received since it started; 0 for none.
    pub accepted_request: u64,
    /// The last request whose compaction has ended in all intact indexes.
    pub finished_request: u64,
    /// Why compaction cannot proceed. The server keeps trying.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}
