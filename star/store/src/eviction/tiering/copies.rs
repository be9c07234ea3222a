//! The copies of large values in the value log on disk: where each is, and how much space is left for more.
//!
//! The longest values are lent to the I/O thread, which writes them without a copy. A lent block is not reused until its record is
//! written, even if its value is discarded, replaced or moved meanwhile.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use star_core::{Key, collections::Map, store::REFERENCED_BYTES_MIN};
use star_journal::{IoPool, Job, JournalOptions, Spot, Stored, Stripes, ValueLog};

use super::file_table::FileTable;
use crate::{block::Block, memory::Memory, table::BlockTracker};

/// Values and snapshots leave this much of the disk to the write-ahead log, so that deletes keep working.
pub(crate) const LOG_RESERVE_BYTES: u64 = 8 << 20;

/// The store's access to the value log.
#[derive(Default)]
enum Disk {
    /// There is no value log: all values are in memory.
    #[default]
    None,
    /// Synchronous writes, during a replay.
    Files(Arc<ValueLog>),
    /// Background reads and writes, while the server runs.
    IoPool(IoPool),
}

impl Disk {
    fn files(&self) -> Option<&ValueLog> {
        match self {
            Self::None => None,
            Self::Files(files) => Some(files),
            Self::IoPool(io_pool) => Some(io_pool.files()),
        }
    }
}

/// A block that the I/O thread may be reading.
#[derive(Debug)]
struct Loan {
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

/// The value log, as the store uses it.
#[derive(Default)]
pub(crate) struct Copies {
    disk: Disk,
    pub(super) stripes: Stripes,
    /// The disk copies of values that are also in memory, by block offset.
    stored: Map<usize, Stored>,
    /// Bytes of the blocks in `stored`.
    stored_bytes: u64,
    /// The blocks that the I/O thread writes from, oldest first.
    loans: VecDeque<Loan>,
    pub(super) file_table: FileTable,
    /// This journal's share of the free space for values at the last review, less what was submitted since.
    disk_free_bytes: u64,
    /// Its share of the log's disk at the last review, if values go to other disks.
    log_free_bytes: Option<u64>,
}

impl Copies {
    /// Uses the value log during a replay, on this thread.
    pub(crate) fn attach(&mut self, files: &Arc<ValueLog>, options: &JournalOptions) {
        self.stripes = Stripes::new(files, options.segment_bytes);
        self.disk = Disk::Files(Arc::clone(files));
        self.measure_disk();
    }

    /// Hands reads and writes of the value log to the I/O threads.
    pub(crate) fn start(&mut self, io_pool: IoPool, options: &JournalOptions) {
        self.stripes = Stripes::new(io_pool.files(), options.segment_bytes);
        // The lengths include all changes so far.
        io_pool.files().take_changed();
        for (file, length) in io_pool.files().lengths() {
            self.file_table.set_length(file, Some(length));
        }
        self.disk = Disk::IoPool(io_pool);
        self.measure_disk();
    }

    /// Returns the I/O threads; `None` during a replay, and without a journal.
    #[inline]
    pub(crate) fn io_pool(&self) -> Option<&IoPool> {
        if let Disk::IoPool(io_pool) = &self.disk { Some(io_pool) } else { None }
    }

    pub(crate) fn files(&self) -> Option<&ValueLog> {
        self.disk.files()
    }

    pub(crate) fn is_written(&self, spot: Spot) -> bool {
        self.files().is_some_and(|files| files.is_written(spot))
    }

    /// Returns the disk copy of a value in memory.
    pub(crate) fn of(&self, block: Block) -> Option<Stored> {
        self.stored.get(&block.at).copied()
    }

    pub(crate) fn has_record(&self, key: &Key, stored: Stored) -> bool {
        self.files().is_some_and(|files| files.contains(stored, key.len()))
    }

    /// Counts a record of the value log as live.
    pub(crate) fn add_live(&mut self, stored: Stored, key_bytes: usize) {
        self.file_table.add_live(stored.spot.file, stored.record_bytes(key_bytes) as u64);
    }

    /// Counts a record of the value log as garbage.
    pub(crate) fn remove_live(&mut self, stored: Stored, key_bytes: usize) {
        self.file_table.remove_live(stored.spot.file, stored.record_bytes(key_bytes) as u64);
    }

    /// Records the disk copy of a value in memory.
    pub(crate) fn add_copy(&mut self, block: Block, stored: Stored) {
        self.stored.insert(block.at, stored);
        self.stored_bytes += block.shape.total() as u64;
    }

    pub(crate) fn take_copy(&mut self, block: Block) -> Option<Stored> {
        let stored = self.stored.remove(&block.at)?;
        self.stored_bytes -= block.shape.total() as u64;
        Some(stored)
    }

    /// Returns the bytes of blocks in memory whose values have a copy in the value log.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    /// Returns the bytes of all live records in the value log.
    pub(crate) fn live_total_bytes(&self) -> u64 {
        self.file_table.live_bytes()
    }

    pub(crate) fn has_disk_space(&self, bytes: usize) -> bool {
        self.disk_free_bytes >= LOG_RESERVE_BYTES + bytes as u64
    }

    pub(crate) fn measure_disk(&mut self) {
        self.disk_free_bytes = match &self.disk {
            Disk::None => 0,
            Disk::Files(files) => files.available_bytes(),
            Disk::IoPool(io_pool) => io_pool.available_bytes(),
        };
        if let Disk::IoPool(io_pool) = &self.disk {
            self.log_free_bytes = io_pool.available_log_bytes();
            self.stripes.measure(io_pool.files());
        }
    }

    /// Returns this journal's share of the free space for snapshots.
    pub(crate) fn snapshot_free_bytes(&self) -> u64 {
        self.log_free_bytes.unwrap_or(self.disk_free_bytes)
    }

    /// Returns the free space for values or for snapshots, whichever is less.
    pub(crate) fn least_free_bytes(&self) -> u64 {
        self.disk_free_bytes.min(self.snapshot_free_bytes())
    }

    /// Returns whether too many value writes are queued for the disk.
    pub(crate) fn is_behind(&self) -> bool {
        self.io_pool().is_some_and(IoPool::is_behind)
    }

    /// Returns the free space for values, beside the log's reserve.
    pub(crate) fn spare_bytes(&self) -> u64 {
        self.disk_free_bytes.saturating_sub(LOG_RESERVE_BYTES)
    }

    /// Keeps the number of a file that the log references from being used again. Returns false, and does nothing, unless in a replay.
    pub(crate) fn reserve(&mut self, file: u32) -> bool {
        let Disk::Files(files) = &self.disk else { return false };
        files.reserve(file);
        self.stripes.skip_past(file);
        true
    }

    /// Closes files that are lost, and returns the offsets of the blocks whose copies are there.
    pub(crate) fn close_lost(&mut self, files: &BTreeSet<u32>) -> Vec<usize> {
        files.iter().for_each(|file| self.stripes.skip_past(*file));
        self.stored.iter().filter(|(_, stored)| files.contains(&stored.spot.file)).map(|(at, _)| *at).collect()
    }

    pub(crate) fn remove_files(&mut self, files: Vec<u32>) {
        let Disk::IoPool(io_pool) = &self.disk else { return };
        for file in files {
            io_pool.submit(Job::Remove(file));
            self.file_table.set_length(file, None);
        }
        self.file_table.update();
    }

    /// Appends a key with its value, and counts the record as live.
    pub(crate) fn append(&mut self, mut record: Vec<u8>, key_bytes: usize, digest: u64) -> Option<Stored> {
        let bytes = record.len();
        let spot = self.stripes.place(self.disk.files()?, &mut record, key_bytes, digest);
        let stored = Stored { spot, value_bytes: (bytes - key_bytes) as u32, digest };
        self.disk_free_bytes = self.disk_free_bytes.saturating_sub(bytes as u64);
        match self.io_pool() {
            Some(io_pool) => io_pool.submit(Job::Write(spot, record)),
            None => self.files()?.write(spot, &record).ok()?,
        }
        self.add_live(stored, key_bytes);
        Some(stored)
    }

    /// Queues the write of a value from its block, and counts the record as live. `None` if the value must be copied instead.
    pub(crate) fn lend(&mut self, memory: &Arc<Memory>, block: Block, digest: u64, is_logged: bool) -> Option<Stored> {
        let Disk::IoPool(io_pool) = &self.disk else { return None };
        let mut key = Vec::new();
        if block.shape.value_bytes() < REFERENCED_BYTES_MIN || !block.copy_key(memory, &mut key) {
            return None;
        }
        let value = Bytes::from_owner(LentValue { memory: Arc::clone(memory), block });
        let record = self.stripes.lend(io_pool.files(), &key, (&value, digest), is_logged);
        let stored = Stored { spot: record.spot(), value_bytes: block.shape.value_bytes() as u32, digest };
        io_pool.submit(Job::WriteLent(record));
        self.loans.push_back(Loan { block, spot: stored.spot, is_released: false });
        self.disk_free_bytes = self.disk_free_bytes.saturating_sub(stored.record_bytes(key.len()) as u64);
        self.add_live(stored, key.len());
        Some(stored)
    }

    fn release_loan(&mut self, block: Block) -> bool {
        let Disk::IoPool(io_pool) = &self.disk else { return false };
        // Loans end in order, so the latest one in flight frees the block.
        let is_in_flight = |loan: &&mut Loan| loan.block.at == block.at && !io_pool.files().is_written(loan.spot);
        self.loans.iter_mut().rfind(is_in_flight).map(|loan| loan.is_released = true).is_some()
    }

    fn has_ended(&self, loan: &Loan) -> bool {
        self.files().is_none_or(|files| files.is_written(loan.spot))
    }
}

impl BlockTracker for Copies {
    #[inline]
    fn frees_later(&mut self, block: Block) -> bool {
        block.shape.value_bytes() >= REFERENCED_BYTES_MIN && self.release_loan(block)
    }

    #[inline]
    fn next_returned(&mut self) -> Option<Block> {
        while self.loans.front().is_some_and(|loan| self.has_ended(loan)) {
            if let Some(Loan { block, is_released: true, .. }) = self.loans.pop_front() {
                return Some(block);
            }
        }
        None
    }

    fn lent_blocks(&self) -> impl Iterator<Item = usize> {
        self.loans.iter().filter(|loan| loan.is_released || !self.has_ended(loan)).map(|loan| loan.block.at)
    }

    fn record_move(&mut self, from: usize, to: usize) {
        if let Some(stored) = self.stored.remove(&from) {
            self.stored.insert(to, stored);
        }
    }

    /// Counts the block's disk copy as garbage.
    fn forget(&mut self, block: Block) -> bool {
        let Some(stored) = self.take_copy(block) else { return false };
        self.remove_live(stored, block.key_range().1);
        true
    }
}
