//! The state that the threads of a running journal (write-ahead log) share: the write queue, counters and locks. Also their common
//! operations: wait for a sync, retry on a full disk, stop after an I/O error, and delete or recycle obsolete log files.

use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use star_core::{Clock, damage::JournalFindings};
use tracing::{info, warn};

use crate::{
    Event, JournalOptions,
    ballast::Ballast,
    directory::{Directory, Name},
    disk_health::DiskHealth,
    fs::{File, if_found, is_full, is_out_of_descriptors},
    key_index::Registry,
    retention::Retention,
    scrub_position::ScrubPosition,
    value_log::{Spot, ValueLog},
    wal::Log,
};

/// The pause between two attempts to write to a full disk.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The most bytes of a snapshot that wait for the disk, and as many of values.
pub(crate) const WAITING_BYTES_MAX: u64 = 8 << 20;

/// The most turn buffers that are kept for reuse.
const REUSED_MAX: usize = 4;

/// The work that waits for the log's thread.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    /// The records of each turn of the next batch. A batch without records is written as well.
    pub(crate) turns: Vec<Vec<u8>>,
    /// Empty buffers for reuse by later turns.
    pub(crate) emptied: Vec<Vec<u8>>,
    /// The last turn in the batch.
    pub(crate) turn: u64,
    /// How many records the batch has.
    pub(crate) count: usize,
    /// The last value that the batch references.
    pub(crate) last_value: Option<Spot>,
    /// Checkpoint records, each with the turn that must be durable first.
    pub(crate) checkpoints: VecDeque<(u64, Vec<u8>)>,
    /// The server has called [`crate::Engine::settle`].
    pub(crate) is_settled: bool,
    /// The scrubber found the log file or the checkpoint file missing.
    pub(crate) has_lost_file: bool,
    /// The engine is closing.
    pub(crate) is_last: bool,
}

impl Waiting {
    /// Takes back the buffers of written turns.
    pub(crate) fn recycle(&mut self, turns: &mut Vec<Vec<u8>>) {
        turns.iter_mut().for_each(Vec::clear);
        let free = REUSED_MAX.saturating_sub(self.emptied.len());
        self.emptied.extend(turns.drain(..).take(free));
    }
}

/// Counters and flags. Some mirror [`Retention`], so that the server's thread need not lock it.
#[derive(Debug, Default)]
pub(crate) struct Gauges {
    /// The last turn that may be acknowledged.
    pub(crate) ackable: AtomicU64,
    /// The last turn that is durable.
    pub(crate) synced: AtomicU64,
    /// Bytes of the current log file, of the earlier ones, and of those among them that do not count as a backlog.
    pub(crate) current_bytes: AtomicU64,
    pub(crate) sealed_bytes: AtomicU64,
    pub(crate) held_bytes: AtomicU64,
    pub(crate) largest_snapshot: AtomicU64,
    /// The size of the key indexes, and the disk space that their compaction needs.
    pub(crate) index_bytes: AtomicU64,
    pub(crate) compaction_bytes: AtomicU64,
    /// The disk space that the smallest step of that compaction needs.
    pub(crate) merge_bytes: AtomicU64,
    /// Changed keys fill the store, so writes wait for the flush in flight.
    pub(crate) is_memory_short: AtomicBool,
    /// The turn that must be synced before the last snapshot can end.
    pub(crate) snapshot_turn: AtomicU64,
    /// Disk space that is reserved for values that snapshots must still write.
    pub(crate) unstored_bytes: AtomicU64,
    /// How many other journals share the disk.
    pub(crate) neighbours: AtomicU64,
    /// The bytes that snapshots of all stars would write.
    pub(crate) expected_snapshot_bytes: AtomicU64,
    /// How many threads wait for disk space or for a file descriptor.
    pub(crate) blocked_threads: AtomicU64,
    /// How long the log may get before snapshots shorten it.
    pub(crate) log_bytes_max: AtomicU64,
    /// The log is much longer than that, so writes wait for the snapshot in flight.
    pub(crate) is_throttling_writes: AtomicBool,
    pub(crate) needs_new_file: AtomicBool,
    /// A snapshot is requested, or would replace a damaged file.
    pub(crate) has_urgent: AtomicBool,
    /// The log references so many values of some star that it should get a snapshot.
    pub(crate) has_many_values: AtomicBool,
    /// No urgent snapshot begins before this time, because one has failed.
    pub(crate) retry_at: AtomicU64,
    /// The moving average of the time that a batch takes to become durable.
    pub(crate) sync_us: AtomicU64,
    /// Bytes of a snapshot that wait for the disk.
    pub(crate) snapshot_waits: AtomicU64,
    /// How many snapshots are begun, and not yet durable or abandoned.
    pub(crate) snapshots_in_flight: AtomicU64,
    /// Some stars have no snapshot yet, and their objects are only in the store.
    pub(crate) is_incomplete: AtomicBool,
    /// Acknowledged writes may be missing at the end of the recovered log.
    pub(crate) lacks_end: AtomicBool,
    pub(crate) has_failed: AtomicBool,
    /// The log's thread has ended.
    pub(crate) has_stopped: AtomicBool,
    pub(crate) scrub_passes: AtomicU64,
    pub(crate) scrubbed_at: AtomicU64,
}

/// Locks are taken in this order: `reclaiming`, `log`, then `retention`, `waiting` or `ballast`.
pub(crate) struct Shared {
    pub(crate) options: JournalOptions,
    pub(crate) directory: Directory,
    /// Held while files are freed, and while the journal is marked complete or incomplete.
    pub(crate) reclaiming: Mutex<()>,
    pub(crate) log: Mutex<Log>,
    pub(crate) retention: Mutex<Retention>,
    pub(crate) waiting: Mutex<Waiting>,
    pub(crate) ballast: Mutex<Ballast>,
    pub(crate) has_work: Condvar,
    pub(crate) is_synced: Condvar,
    pub(crate) values: Arc<ValueLog>,
    pub(crate) indexes: Registry,
    pub(crate) findings: JournalFindings,
    pub(crate) scrub_position: ScrubPosition,
    pub(crate) health: DiskHealth,
    pub(crate) gauges: Gauges,
    pub(crate) notify: Box<dyn Fn(Event) + Send + Sync>,
    /// The lock file, which excludes other processes until the engine is dropped.
    pub(crate) lock: Mutex<Option<Arc<dyn File>>>,
}

impl Shared {
    /// Changes the retention state, and updates the gauges that mirror it.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Retention) -> T) -> T {
        let mut retention = self.retention.lock();
        let gauges = &self.gauges;
        let result = change(&mut retention);
        gauges.sealed_bytes.store(retention.sealed_bytes(), Ordering::Relaxed);
        gauges.held_bytes.store(retention.held_bytes(), Ordering::Relaxed);
        gauges.largest_snapshot.store(retention.snapshot_bytes().max().unwrap_or_default(), Ordering::Relaxed);
        gauges.needs_new_file.store(retention.needs_new_file(), Ordering::Release);
        gauges.has_urgent.store(retention.urgent().is_some(), Ordering::Relaxed);
        gauges.has_many_values.store(retention.with_many_values().is_some(), Ordering::Relaxed);
        result
    }

    /// Returns whether the engine is closing or has failed.
    pub(crate) fn is_over(&self) -> bool {
        self.has_failed() || self.waiting.lock().is_last
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.gauges.has_failed.load(Ordering::Acquire)
    }

    /// Stops all writing permanently, and reports the cause to the server.
    pub(crate) fn fail(&self, what: &str, error: &dyn std::fmt::Display) {
        if !self.gauges.has_failed.swap(true, Ordering::AcqRel) {
            (self.notify)(Event::Failed(format!(
                "the journal {} {what}: {error}. This server no longer acknowledges writes, because it cannot tell which are on \
                 disk. Check the disk and the kernel's log, then restart the server",
                self.directory.path.display()
            )));
        }
        drop(self.waiting.lock());
        self.has_work.notify_all();
    }

    /// Makes the log's thread write a batch, even if no turn waits.
    pub(crate) fn write_empty_batch(&self, prepare: impl FnOnce(&mut Waiting)) {
        let mut waiting = self.waiting.lock();
        prepare(&mut waiting);
        waiting.turns.push(Vec::new());
        drop(waiting);
        self.has_work.notify_one();
    }

    /// Removes the spare log files. Returns false if there are none.
    pub(crate) fn remove_spare(&self) -> io::Result<bool> {
        let spare = std::mem::take(&mut self.retention.lock().spare);
        spare.iter().try_for_each(|number| self.directory.remove(&self.directory.path_of(Name::Spare(*number))))?;
        Ok(self.values.remove_spares()? || !spare.is_empty())
    }

    /// Repeats a write while the disk is full or no descriptor is free, until `is_over`.
    pub(crate) fn retry<T>(
        &self,
        is_over: impl Fn() -> bool,
        mut attempt: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        let mut has_waited = false;
        let directory = self.directory.path.display();
        loop {
            match attempt() {
                Err(error) if is_full(&error) && self.remove_spare().is_ok_and(|removed| removed) => {}
                Err(error) if is_full(&error) && self.release_some_ballast() => {}
                Err(error) if (is_full(&error) || is_out_of_descriptors(&error)) && !is_over() => {
                    if !std::mem::replace(&mut has_waited, true) {
                        self.gauges.blocked_threads.fetch_add(1, Ordering::Relaxed);
                        // The next written batch measures the free space, and ends this state.
                        if !self.health.is_nearly_full() {
                            self.health.set_nearly_full(Some(Clock.now()));
                        }
                        if is_full(&error) {
                            warn!(%directory, %error, "the journal's disk is full, so writes are blocked: free space on it, or inodes if `df -i` shows none");
                        } else {
                            warn!(%directory, %error, "the journal is out of file descriptors, so writes are blocked: raise `ulimit -n`");
                        }
                    }
                    std::thread::park_timeout(RETRY_PAUSE);
                }
                done => {
                    self.gauges.blocked_threads.fetch_sub(has_waited.into(), Ordering::Relaxed);
                    if has_waited && done.is_ok() {
                        info!(%directory, "journal writes have resumed");
                    }
                    return done;
                }
            }
        }
    }

    /// Returns the bytes of the sealed log files that snapshots could free.
    pub(crate) fn sealed_backlog(&self) -> u64 {
        self.gauges.sealed_bytes.load(Ordering::Relaxed).saturating_sub(self.gauges.held_bytes.load(Ordering::Relaxed))
    }

    /// Returns [`Shared::sealed_backlog`] together with the current file.
    pub(crate) fn backlog(&self) -> u64 {
        self.sealed_backlog() + self.gauges.current_bytes.load(Ordering::Relaxed)
    }

    /// Returns the backlog above which writes wait for snapshots.
    pub(crate) fn backlog_max(&self) -> u64 {
        self.gauges.log_bytes_max.load(Ordering::Relaxed).saturating_mul(3) / 2
    }

    pub(crate) fn is_taking_snapshot(&self) -> bool {
        self.gauges.snapshots_in_flight.load(Ordering::Acquire) > 0
    }

    /// Records that all turns up to this one are durable.
    pub(crate) fn set_synced(&self, turn: u64) {
        self.gauges.synced.fetch_max(turn, Ordering::Release);
        // A thread that has just read the old number begins to wait before this notifies it.
        drop(self.waiting.lock());
        self.is_synced.notify_all();
    }

    /// Waits until a turn is durable. Returns false after the timeout, or if the log's thread has ended before.
    pub(crate) fn wait_for(&self, turn: u64, timeout: Duration) -> bool {
        let is_synced = || self.gauges.synced.load(Ordering::Acquire) >= turn;
        let is_pending = |_: &mut Waiting| !is_synced() && !self.gauges.has_stopped.load(Ordering::Acquire);
        self.is_synced.wait_while_for(&mut self.waiting.lock(), is_pending, timeout);
        is_synced()
    }

    /// Waits until the values up to `last` are written, on all disks. Returns false if the engine closes before, or `is_late`.
    pub(crate) fn wait_for_values(&self, last: Spot, is_late: impl Fn() -> bool) -> bool {
        for spot in self.values.barrier(last) {
            while !self.values.wait_for(spot, RETRY_PAUSE) {
                if self.is_over() || is_late() {
                    return false;
                }
            }
        }
        true
    }

    /// Records on the data disks how far the journal has come.
    pub(crate) fn advance_generations(&self) {
        if !self.has_failed() {
            let is_confirmed = !self.retention.lock().holds_value_file(0);
            self.values.advance_generations(is_confirmed);
        }
    }

    /// Frees the log files that no star needs, and marks the journal complete once every star has a snapshot.
    pub(crate) fn reclaim(&self) -> io::Result<()> {
        let _reclaiming = self.reclaiming.lock();
        let directory = &self.directory;
        // Checked first: the files that these snapshots supersede must be gone before the journal is marked complete.
        let is_complete = self.retention.lock().stars_without_snapshot() == 0;
        while !self.has_failed()
            && let Some((extent, is_reusable)) = self.update(Retention::pop_unneeded)
        {
            let path = directory.path_of(Name::Log(extent.number));
            let spare = directory.path_of(Name::Spare(extent.number));
            let is_spare = if is_reusable {
                if_found(directory.fs.rename(&path, &spare)).map(|renamed| renamed.is_some())
            } else {
                directory.remove(&path).map(|()| false)
            };
            let is_spare = is_spare.inspect_err(|_| self.update(|retention| retention.sealed.push_front(extent)))?;
            // One sync for each file. Otherwise a crash could leave a hole in the log, or a new header under the old name.
            directory.sync().inspect_err(|error| self.fail("cannot be synced", error))?;
            self.retention.lock().spare.extend(is_spare.then_some(extent.number));
        }
        for file in self.update(Retention::drop_repaired) {
            directory.remove(&directory.path_of(Name::SavedCheckpoint(file)))?;
        }
        if is_complete && !self.has_failed() && self.gauges.is_incomplete.load(Ordering::Acquire) {
            directory.mark_complete()?;
            self.gauges.is_incomplete.store(false, Ordering::Release);
            info!(directory = %directory.path.display(), "the journal is complete: it now has a snapshot of every star");
        }
        Ok(())
    }
}
