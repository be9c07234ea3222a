//! Lends the blocks of large values to the I/O thread, which writes them to the value log without a copy.
//!
//! A lent block is not reused until its record is written, even if its value is discarded, replaced or moved meanwhile.

use std::sync::Arc;

use bytes::Bytes;
use star_core::store::REFERENCED_BYTES_MIN;

use super::{Disk, Tiering};
use crate::{
    block::Block,
    journal::{Job, Spot, Stored},
    memory::Memory,
    writer::MappedStore,
};

/// A block that the I/O thread may be reading.
#[derive(Debug)]
pub(super) struct Loan {
    block: Block,
    /// The record that is written from it.
    spot: Spot,
    /// Whether the block is to be freed when the loan ends.
    is_released: bool,
}

struct LentValue {
    memory: Arc<Memory>,
    block: Block,
}

impl AsRef<[u8]> for LentValue {
    #[allow(unsafe_code, reason = "a loan is what makes bytes in place sound")]
    fn as_ref(&self) -> &[u8] {
        // SAFETY: a complete value never changes, and `frees_later` keeps its block from being reused until its record is written.
        // The I/O thread does not read it after that.
        unsafe { self.memory.bytes(self.block.value_at(), self.block.shape.value_bytes()) }
    }
}

impl Tiering {
    /// Returns whether a block that is being freed is still lent. It is then freed when its loan ends.
    #[inline]
    pub(in crate::writer) fn frees_later(&mut self, block: Block) -> bool {
        block.shape.value_bytes() >= REFERENCED_BYTES_MIN && self.release_loan(block)
    }

    fn release_loan(&mut self, block: Block) -> bool {
        let Disk::IoPool(io_pool) = &self.disk else { return false };
        // Loans end in order, so the latest one in flight frees the block.
        let is_in_flight = |loan: &&mut Loan| loan.block.at == block.at && !io_pool.files().is_written(loan.spot);
        self.loans.iter_mut().rfind(is_in_flight).map(|loan| loan.is_released = true).is_some()
    }

    /// Returns the offsets of the blocks that moving would not free.
    pub(in crate::writer) fn lent_blocks(&self) -> impl Iterator<Item = usize> {
        self.loans.iter().filter(|loan| loan.is_released || !self.has_ended(loan)).map(|loan| loan.block.at)
    }

    fn has_ended(&self, loan: &Loan) -> bool {
        self.files().is_none_or(|files| files.is_written(loan.spot))
    }
}

impl MappedStore {
    /// Queues the write of a block's value, and counts the record as live. `None` if the value must be copied instead.
    pub(super) fn lend_value(&mut self, block: Block, digest: u64, is_logged: bool) -> Option<Stored> {
        let value_bytes = block.shape.value_bytes();
        let Disk::IoPool(io_pool) = &self.tiering.disk else { return None };
        if value_bytes < REFERENCED_BYTES_MIN {
            return None;
        }
        let key = self.key_of(block).to_vec();
        let value = Bytes::from_owner(LentValue { memory: Arc::clone(&self.memory), block });
        let record = self.tiering.stripes.lend(io_pool.files(), &key, (&value, digest), is_logged);
        let stored = Stored { spot: record.spot(), value_bytes: value_bytes as u32, digest };
        io_pool.submit(Job::WriteLent(record));
        let tiering = &mut self.tiering;
        tiering.loans.push_back(Loan { block, spot: stored.spot, is_released: false });
        tiering.disk_free_bytes = tiering.disk_free_bytes.saturating_sub(stored.record_bytes(key.len()) as u64);
        tiering.add_live(stored, key.len());
        Some(stored)
    }

    /// Ends the loans whose records are written, and frees the blocks that waited for that.
    #[inline]
    pub(in crate::writer) fn end_loans(&mut self) {
        while self.tiering.loans.front().is_some_and(|loan| self.tiering.has_ended(loan)) {
            if let Some(Loan { block, is_released: true, .. }) = self.tiering.loans.pop_front() {
                self.give_back(block);
            }
        }
    }
}
