//! The simulated journal (write-ahead log) of a [`MemoryStore`]: tests collect its batches and snapshots, and decide when they are durable.

use super::{MemoryStore, Snapshot};
use crate::ids::StarId;

impl MemoryStore {
    /// Removes and returns the journal batches written so far, with their numbers.
    pub fn take_written(&mut self) -> Vec<(u64, Vec<u8>)> {
        std::mem::take(&mut self.written)
    }

    /// Marks all batches up to `batch` as synced to disk.
    pub fn now_synced(&mut self, batch: u64) {
        self.synced = batch;
    }

    /// Returns whether the server has called [`crate::store::Journal::settle_journal`] since the last call.
    pub fn take_settled(&mut self) -> bool {
        std::mem::take(&mut self.is_settled)
    }

    /// Requests a snapshot of a star at the end of the next turn.
    pub fn want_snapshot(&mut self, star: StarId) {
        self.wanted = Some(star);
    }

    /// Removes and returns the snapshots taken so far.
    pub fn take_snapshots(&mut self) -> Vec<Snapshot> {
        std::mem::take(&mut self.snapshots)
    }

    /// Marks the requested snapshot of a star as written to disk.
    pub fn finish_requested_snapshot(&mut self, star: StarId) {
        self.damage.unfinished.remove(&star);
    }

    /// Takes the latest checkpoint, with the number of its batch.
    pub fn take_checkpoint(&mut self) -> Option<(u64, Vec<u8>)> {
        self.damage.checkpoint.take()
    }

    /// Sets whether the journal's disk is nearly full.
    pub fn set_disk_full(&mut self, is_full: bool) {
        self.damage.is_disk_full = is_full;
    }
}
