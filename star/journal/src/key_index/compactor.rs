//! The thread that merges the tables of key indexes, so that reads stay fast and removed objects free their space.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc::{self, RecvTimeoutError, Sender},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use lsm_tree::{
    AbstractTree, SeqNo,
    compaction::{CompactionFilter, Factory, ItemAccessor, Leveled, Verdict, filter::Context},
};
use tracing::warn;

use super::{IndexTree, Totals, into_io};
use crate::{
    fs::is_shortage,
    pause::{PausePoints, Point},
    shared::Shared,
};

const TABLE_BYTES: u64 = 32 << 20;

/// The most disk space that one step of a compaction takes, unless it rewrites a whole index.
pub(super) const STEP_BYTES_MAX: u64 = 16 * TABLE_BYTES;

/// A compaction leaves this much of the disk to the write-ahead log.
const KEPT_FREE_BYTES: u64 = 8 << 20;

/// The pause after a compaction that has failed or has lacked space.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// A checkpoint waits for compaction from this number of unmerged checkpoints on.
const DELAYED_FROM_RUNS: usize = 12;

/// No checkpoint begins from this number on. The manifest counts them in one byte.
const REFUSED_FROM_RUNS: usize = 240;

/// Makes a compaction fail once its index is closed.
pub(super) struct Interrupt(pub(super) Arc<AtomicBool>);

impl Factory for Interrupt {
    fn name(&self) -> &'static str {
        "interrupt"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Self(Arc::clone(&self.0)))
    }
}

impl CompactionFilter for Interrupt {
    fn filter_item(&mut self, _: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        if self.0.load(Relaxed) { Err(io::Error::other("the index is closed").into()) } else { Ok(Verdict::Keep) }
    }
}

/// The running thread. Dropping it interrupts the current compaction.
pub(crate) struct Compactor {
    shared: Arc<Shared>,
    /// Whether the thread is compacting, or is about to.
    is_busy: Arc<AtomicBool>,
    thread: Option<(Sender<()>, JoinHandle<()>)>,
}

impl Compactor {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, is_busy: Arc::default(), thread: None }
    }

    /// Has all indexes compacted as far as they need it. The first call starts the thread.
    pub(crate) fn wake(&mut self) {
        if self.thread.is_none() {
            let (sender, requests) = mpsc::channel();
            let shared = Arc::clone(&self.shared);
            let is_busy = Arc::clone(&self.is_busy);
            let run = move || {
                while requests.recv_timeout(RETRY_PAUSE) != Err(RecvTimeoutError::Disconnected) {
                    is_busy.store(true, Relaxed);
                    while compact_each_once(&shared) {}
                    is_busy.store(false, Relaxed);
                }
            };
            match thread::Builder::new().name("index-merges".into()).spawn(run) {
                Ok(thread) => self.thread = Some((sender, thread)),
                Err(error) => return self.shared.fail("cannot start a thread for its key index", &error),
            }
        }
        if let Some((sender, _)) = &self.thread {
            let _ = sender.send(());
        }
    }

    /// Applies backpressure before a checkpoint. Fails if compaction has been impossible for too long.
    pub(crate) fn wait_for(&self, index: &IndexTree) -> io::Result<()> {
        while index.tree.l0_run_count() >= DELAYED_FROM_RUNS && self.is_busy.load(Relaxed) && !self.shared.is_over() {
            thread::park_timeout(Duration::from_millis(10));
        }
        if index.tree.l0_run_count() >= REFUSED_FROM_RUNS {
            return Err(io::Error::other("the key index cannot be compacted: it is damaged, or its disk is full"));
        }
        Ok(())
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.shared.indexes.trees().iter().for_each(|index| index.is_closed.store(true, Relaxed));
        if let Some((sender, thread)) = self.thread.take() {
            drop(sender);
            if thread.join().is_err() {
                warn!("the thread that compacts key indexes panicked");
            }
        }
    }
}

/// Takes one step in each index. Returns whether any has changed.
fn compact_each_once(shared: &Shared) -> bool {
    if PausePoints::of(&shared.directory.path).is_paused(Point::IndexCompaction) {
        return false;
    }
    let mut has_changed = false;
    for index in shared.indexes.trees() {
        index.remove_orphans();
        let before = index.manifest();
        if index.damaged_since().is_some() || index.is_closed.load(Relaxed) {
            continue;
        }
        match index.compact(shared.usable_bytes().saturating_sub(KEPT_FREE_BYTES)) {
            Ok(()) => has_changed |= index.manifest() != before,
            Err(_) if index.is_closed.load(Relaxed) => {}
            Err(error) if is_shortage(&error) => {
                warn!(directory = %index.path.display(), %error, "a key index cannot be compacted now");
            }
            Err(error) => drop(index.fault(&error)),
        }
        index.remove_orphans();
        index.measure();
    }
    shared.indexes.measure(shared);
    has_changed
}

impl IndexTree {
    /// Merges some tables, if that is due and fits into `free_bytes`. It merges all if most entries are outdated.
    pub(super) fn compact(&self, free_bytes: u64) -> io::Result<()> {
        let _writing = self.writing.read();
        let first_table = self.tree.next_table_id();
        let Totals { objects, deadlines, internal_keys, .. } = *self.totals.lock();
        // Each run has a chunk or a hold. The padding and the header are two more entries.
        let live = objects + deadlines + internal_keys + 2;
        let entries = self.tree.approximate_len() as u64;
        let live_bytes = || (u128::from(self.bytes()) * u128::from(2 * live) / u128::from(entries)) as u64;
        let compacted = if entries > 2 * live && live_bytes() <= free_bytes {
            self.tree.major_compact(TABLE_BYTES, SeqNo::MAX)
        } else if self.bytes().min(STEP_BYTES_MAX) <= free_bytes {
            self.tree.compact(Arc::new(Leveled::default().with_table_target_size(TABLE_BYTES)), SeqNo::MAX)
        } else {
            Ok(())
        };
        // After a failure the merged tables stay, and the next round tries again.
        let _ = self.copy_manifest();
        compacted.map_err(into_io).inspect_err(|_| self.record_orphans(first_table))
    }
}
