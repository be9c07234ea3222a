//! The thread that merges the tables of key indexes, so that reads stay fast and removed objects free their space.

#[cfg(test)]
mod tests;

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

use star_core::{Clock, Time, planted::is_planted, store::ValueFault};
use tracing::warn;

use super::{
    IndexTree,
    schedule::{Effort, Failure, Pass, after_step, next_pass},
    step::{StepError, push_down},
    table_writer::ClaimSpace,
};
use crate::{
    pause::{PausePoints, Point},
    shared::Shared,
};

/// How often the thread looks for work without a flush. A log that has not grown for this long is idle.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a step that has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// On a busy server, optional compactions pause this many times as long as they have worked.
const PAUSE_FACTOR: u32 = 9;

/// A flush waits for compaction from this number of runs on.
const DELAYED_FROM_RUNS: usize = 16;

/// No flush begins from this number on. The manifest counts them in one byte.
const REFUSED_FROM_RUNS: usize = 240;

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
                let mut pace = Pace::default();
                while requests.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Disconnected) {
                    is_busy.store(true, Relaxed);
                    while compact_each_once(&shared, &mut pace) {
                        requests.try_iter().for_each(drop);
                    }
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

    /// Applies backpressure before a flush. Fails if compaction has been impossible for too long.
    pub(crate) fn wait_for(&self, index: &IndexTree) -> io::Result<()> {
        let runs = || index.tree.current_version().runs.len();
        let can_compact = || index.damaged_since().is_none() && index.schedule.lock().failure.is_none();
        while runs() >= DELAYED_FROM_RUNS && can_compact() && self.is_busy.load(Relaxed) && !self.shared.is_over() {
            thread::park_timeout(Duration::from_millis(10));
        }
        if runs() >= REFUSED_FROM_RUNS {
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

/// Decides whether there is time for optional compactions.
#[derive(Default)]
struct Pace {
    /// The last durable turn, and when that was first seen.
    last_turn: (u64, Time),
    paused_until: Time,
}

impl Pace {
    fn effort(&mut self, shared: &Shared, now: Time) -> Effort {
        let turn = shared.gauges.synced.load(Relaxed);
        if turn != self.last_turn.0 {
            self.last_turn = (turn, now);
        }
        // The data disks do not count: an index frees nothing there.
        let is_short = shared.log_free_bytes() < shared.recovered_bytes();
        if now.since(self.last_turn.1) >= POLL_INTERVAL {
            self.paused_until = now;
        }
        if is_short && shared.health.is_nearly_full() {
            Effort::Utmost
        } else if is_short || now >= self.paused_until {
            Effort::Spare
        } else {
            Effort::Necessary
        }
    }
}

/// Takes one step in each index. Returns whether any has changed.
fn compact_each_once(shared: &Shared, pace: &mut Pace) -> bool {
    if PausePoints::of(&shared.directory.path).is_paused(Point::IndexCompaction) {
        return false;
    }
    let effort = pace.effort(shared, Clock.now());
    let mut has_changed = false;
    let free_bytes =
        || (shared.log_free_bytes() / shared.journals_on_disk()).saturating_add(shared.ballast.lock().bytes);
    for index in shared.indexes.trees() {
        let begun = Clock.now();
        let Some(pass) = compact(&index, effort, &free_bytes, &|| shared.claim_space_for_tables()) else { continue };
        has_changed = true;
        if pass.is_optional {
            pace.paused_until = pace.paused_until.max(begun) + Clock.now().since(begun) * (PAUSE_FACTOR + 1);
        }
    }
    shared.indexes.measure(shared);
    has_changed
}

/// Takes the next step of a compaction, if one is due. Returns its pass if it has succeeded.
pub(super) fn compact(
    index: &IndexTree,
    effort: Effort,
    free_bytes: &dyn Fn() -> u64,
    claim_space: ClaimSpace<'_>,
) -> Option<Pass> {
    if index.damaged_since().is_some() || index.is_closed.load(Relaxed) {
        return None;
    }
    let next = next_pass(index, effort, Clock.now());
    let runs: Vec<u64> = index.tree.current_version().runs.iter().map(|run| run.id).collect();
    let stepped = next.and_then(|(run, pass)| {
        let result = push_down(index, run, free_bytes(), claim_space);
        result.map_err(|error| on_failed_step(index, error)).is_ok().then_some(pass)
    });
    let _writing = index.writing.read();
    let now = Clock.now();
    let is_due = stepped.is_some() || now >= index.schedule.lock().next_copy;
    // A journal that closes needs the copy too, because dropping the index removes the merged tables.
    let is_removed = index.is_closed.load(Relaxed) && !index.path.exists();
    // It logs a failure. The merged tables may then stay until a later call.
    if is_due && !is_removed && (index.copy_manifest().is_err() || index.copied.lock().is_none()) {
        index.schedule.lock().next_copy = now + RETRY_PAUSE;
    }
    index.measure();
    // This may report the end of a requested compaction, so it follows the removal of the merged tables.
    if stepped.is_some() {
        after_step(index, &runs);
    }
    stepped
}

fn on_failed_step(index: &IndexTree, error: StepError) {
    let cause = match error {
        _ if index.is_closed.load(Relaxed) => return,
        StepError::Write(error) if !is_planted("index-write-error-is-damage") => error.to_string(),
        StepError::Read(error) | StepError::Write(error) => match index.fault(&error) {
            ValueFault::Inaccessible(cause) => cause,
            ValueFault::Damaged => return,
        },
    };
    let seqno = index.tree.current_version().seqno();
    let failure = Failure { cause: cause.clone(), retry_at: Clock.now() + RETRY_PAUSE, seqno };
    let earlier = index.schedule.lock().failure.replace(failure);
    if earlier.is_none() {
        warn!(directory = %index.path.display(), cause, "a key index cannot be compacted now; it is intact, and the server tries again");
    }
}
