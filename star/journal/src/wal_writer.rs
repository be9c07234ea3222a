//! The thread that writes the log: all that has come while it wrote is the next batch.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use rustix::fs::statvfs;
use star_core::{Clock, Time};
use tracing::{info, warn};

use crate::files::boot_name;
use crate::{
    JournalOptions,
    disk_health::TRIED_EVERY,
    engine::{Event, Shared},
    files::{mark_synced, mark_unsynced},
    wal::Log,
};

/// So much of the disk is kept free for deletes.
const KEPT_FREE_BYTES: u64 = 64 << 20;

/// After a batch of at least so many records more come soon, with which the next one can share its sync.
const SHARED_RECORDS: usize = 12;

/// The longest time that a batch waits for them.
const SHARED_PAUSE_MAX: Duration = Duration::from_millis(1);

/// So many bytes a second are written at least while snapshots are behind.
const SLOWED_BYTES: u64 = 8 << 20;

/// The longest time that a batch waits for them.
const SLOWED_PAUSE_MAX: Duration = Duration::from_millis(500);

/// Notes in the journal whether something may be acknowledged from now on before it is synced. Until now everything is.
pub(crate) fn mark(options: &JournalOptions) -> io::Result<()> {
    match options.sync_within {
        Some(_) => mark_unsynced(&options.directory, &boot_name()?),
        None => mark_synced(&options.directory),
    }
}

fn bytes_of(turns: &[Vec<u8>]) -> usize {
    turns.iter().map(Vec::len).sum()
}

pub(crate) struct WalWriter {
    shared: Arc<Shared>,
    /// The last turn that is written.
    written: u64,
    /// The last batch was of many writes.
    is_shared: bool,
    /// Since when something that is written waits for its sync.
    unsynced: Option<Time>,
    /// The server has decided what comes of a journal that lacked its end: once that is synced, the journal counts again.
    is_settled: bool,
}

/// What is to be done next.
enum Next {
    /// A batch is to be written, with this turn as its last.
    Write(u64),
    Sync,
    /// Nothing more comes.
    End,
}

impl WalWriter {
    pub(crate) fn new(shared: Arc<Shared>, lacks_end: bool) -> Self {
        Self { shared, written: 0, is_shared: false, unsynced: None, is_settled: !lacks_end }
    }

    /// Works until nothing more comes.
    pub(crate) fn run(mut self) {
        let mut turns = Vec::new();
        loop {
            let done = match self.next(&mut turns) {
                Next::Write(last) => {
                    let written = self.write(&turns, last);
                    self.let_snapshots_catch_up(bytes_of(&turns) as u64);
                    written
                }
                Next::Sync => self.sync_late(),
                Next::End => return self.close(),
            };
            if let Err(error) = done {
                let directory = self.shared.options.directory.display();
                return (self.shared.tell)(Event::Failed(format!(
                    "the journal {directory} cannot be written: {error}. Nobody knows which of the latest writes are on disk, so this \
                     server acknowledges nothing any more. See what the system's log says of the disk"
                )));
            }
        }
    }

    fn next(&mut self, turns: &mut Vec<Vec<u8>>) -> Next {
        let begun = Clock.now();
        let mut waiting = self.shared.waiting.lock();
        waiting.empty(turns);
        loop {
            let due = self.unsynced.map(|since| {
                self.shared.options.sync_within.unwrap_or_default().saturating_sub(Clock.now().since(since))
            });
            if due == Some(Duration::ZERO) {
                return Next::Sync;
            } else if !waiting.turns.is_empty() {
                break;
            } else if waiting.is_last {
                return Next::End;
            }
            let is_in_trouble = self.shared.trouble.since(Clock.now()).is_some();
            match due.or(is_in_trouble.then_some(TRIED_EVERY)) {
                None => self.shared.has_come.wait(&mut waiting),
                Some(pause) => {
                    let has_waited = self.shared.has_come.wait_for(&mut waiting, pause).timed_out();
                    if has_waited && due.is_none() {
                        // An empty batch, to see how the disk is.
                        waiting.turns.push(Vec::new());
                    }
                }
            }
        }
        if self.is_shared && self.shared.options.sync_within.is_none() {
            drop(waiting);
            self.let_more_come(Clock.now().since(begun));
            waiting = self.shared.waiting.lock();
        }
        std::mem::swap(turns, &mut waiting.turns);
        self.is_shared = std::mem::take(&mut waiting.count) >= SHARED_RECORDS;
        self.is_settled |= waiting.is_settled;
        Next::Write(waiting.turn)
    }

    /// Waits as long as a sync takes. While much is under way more writes share each sync then, which costs the processor less than
    /// many syncs do. After so long without any write nobody else is expected.
    #[allow(clippy::disallowed_methods, reason = "this thread does nothing else")]
    fn let_more_come(&self, idle: Duration) {
        let sync = Duration::from_micros(self.shared.sync_us.load(Ordering::Relaxed)).min(SHARED_PAUSE_MAX);
        if idle < sync {
            std::thread::sleep(sync);
        }
    }

    /// After a batch of so many bytes. Where the disk does not manage both, the log would grow without an end, and a start take
    /// as long as to read it.
    #[allow(clippy::disallowed_methods, reason = "this thread does nothing else")]
    fn let_snapshots_catch_up(&self, bytes: u64) {
        let shared = &*self.shared;
        let mut end = Clock.now() + Duration::from_millis(1000 * bytes / SLOWED_BYTES).min(SLOWED_PAUSE_MAX);
        if let (Some(since), Some(within)) = (self.unsynced, shared.options.sync_within) {
            end = end.min(since + within);
        }
        let allowed = shared.log_bytes_allowed();
        let is_too_long = || shared.files.lock().sealed_bytes() > allowed && shared.is_taking.load(Ordering::Acquire);
        while Clock.now() < end && is_too_long() && !shared.is_over() {
            shared.holds_writes_up.store(true, Ordering::Relaxed);
            // The server goes on with the snapshot in each turn, and has nothing else to do.
            (shared.tell)(Event::Kept);
            std::thread::sleep(Duration::from_millis(1));
        }
        shared.holds_writes_up.store(false, Ordering::Relaxed);
    }

    /// Writes a batch, and brings it to the disk if it is not to be acknowledged before.
    fn write(&mut self, turns: &[Vec<u8>], last: u64) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let mut log = shared.log.lock();
        shared.trouble.begin(Clock.now());
        if log.is_full(bytes_of(turns)) {
            self.begin_file(&mut log)?;
        }
        shared.with_room(|| shared.is_over(), || log.add(turns))?;
        self.written = last;
        if shared.options.sync_within.is_none() {
            self.sync(&log)?;
        } else {
            let now = Clock.now();
            shared.trouble.end(now);
            self.unsynced.get_or_insert(now);
        }
        shared.kept.fetch_max(last, Ordering::Release);
        (shared.tell)(Event::Kept);
        let files = shared.files.lock();
        let (log_bytes, largest) = (files.sealed_bytes() + log.bytes(), files.largest_snapshot());
        drop(files);
        let is_tight = shared.trouble.is_tight();
        if is_tight || shared.log_bytes.swap(log_bytes, Ordering::Relaxed) != log_bytes {
            self.look_at_room(is_tight, KEPT_FREE_BYTES + largest)?;
        }
        Ok(())
    }

    /// The next batch goes into a file of its own. Only the last file may have a torn end.
    fn begin_file(&mut self, log: &mut Log) -> io::Result<()> {
        if self.unsynced.is_some() {
            self.sync(log)?;
        }
        let shared = &self.shared;
        let next = shared.with_room(
            || shared.is_over(),
            || {
                shared.files.lock().use_spare()?;
                log.next()
            },
        )?;
        let before = std::mem::replace(log, next);
        shared.files.lock().seal(before.bytes());
        Ok(())
    }

    /// Brings to the disk what is acknowledged already.
    fn sync_late(&mut self) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        self.sync(&shared.log.lock())
    }

    /// Brings what is written to the disk.
    fn sync(&mut self, log: &Log) -> io::Result<()> {
        let shared = &self.shared;
        if self.unsynced.take().is_some() {
            shared.trouble.begin(Clock.now());
        }
        log.sync()?;
        let (lately, now) =
            (shared.sync_us.load(Ordering::Relaxed), shared.trouble.end(Clock.now()).as_micros() as u64);
        shared.sync_us.store((7 * lately + now) / 8, Ordering::Relaxed);
        if self.is_settled && shared.lacks_end.swap(false, Ordering::Relaxed) {
            mark(&shared.options)?;
        }
        shared.note_synced(self.written);
        Ok(())
    }

    /// The server ends in order.
    fn close(mut self) {
        let is_synced = self.unsynced.is_none() || self.sync_late().is_ok();
        if is_synced && !self.shared.lacks_end.load(Ordering::Relaxed) {
            // If the mark stays, the next start only takes the journal for less than it is.
            let _ = mark_synced(&self.shared.options.directory);
        }
    }

    /// A snapshot, which makes the log shorter, must still fit on the disk when objects do not any more.
    fn look_at_room(&self, was_tight: bool, needed: u64) -> io::Result<()> {
        let directory = &self.shared.options.directory;
        let free = || statvfs(directory).map(|found| found.f_bavail * found.f_frsize);
        // A little more than that, so that it does not change with every write.
        let needed = if was_tight { needed + needed / 4 } else { needed };
        let mut free_bytes = free()?;
        if free_bytes < needed && self.shared.remove_spare()? {
            free_bytes = free()?;
        }
        let is_tight = free_bytes < needed;
        if is_tight != was_tight {
            self.shared.trouble.set_tight(is_tight.then(|| Clock.now()));
        }
        let directory = directory.display();
        if is_tight && !was_tight {
            warn!(%directory, free = free_bytes, needed, "the disk is nearly full: delete other files there. The other \
                   servers go on without this one where they can; else writes that need room are refused, and deletes are not");
        } else if was_tight && !is_tight {
            info!(%directory, free = free_bytes, "the disk has room again");
        }
        Ok(())
    }
}
