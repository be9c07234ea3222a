//! The way from a server's thread to its journal: it hands records over and goes on at once.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    thread::JoinHandle,
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use star_core::{Clock, StarId, Time, store::JournalUsage};
use tracing::{info, warn};

use crate::{
    Journal, JournalOptions,
    disk_health::DiskHealth,
    error::JournalError,
    files::{Files, mark_incomplete, remove},
    io_pool::IoPool,
    snapshot_writer::SnapshotWriter,
    value_log::{Spot, ValueLog},
    wal::{self, Log},
    wal_writer::{WalWriter, mark},
};

/// Between two tries to write to a full disk.
const PAUSE: Duration = Duration::from_millis(100);

/// The most bytes of a snapshot that wait for the disk, and as many of values.
pub(crate) const WAITING_BYTES_MAX: u64 = 8 << 20;

/// What happens to a journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// More of it may be acknowledged.
    Kept,
    /// It takes nothing any more, so its server can acknowledge nothing: a sentence for people.
    Failed(String),
}

/// The memory of so many turns is used again.
const USED_AGAIN_MAX: usize = 4;

/// What waits to be written, as the next batch.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    /// The records of each turn. A batch without any is written as well.
    pub(crate) turns: Vec<Vec<u8>>,
    /// Memory for turns to come.
    emptied: Vec<Vec<u8>>,
    /// The last turn in it.
    pub(crate) turn: u64,
    /// How many records it has.
    pub(crate) count: usize,
    /// See [`Engine::settle`].
    pub(crate) is_settled: bool,
    /// Nothing more comes.
    pub(crate) is_last: bool,
}

impl Waiting {
    /// These are written: their memory is used again.
    pub(crate) fn empty(&mut self, turns: &mut Vec<Vec<u8>>) {
        turns.iter_mut().for_each(Vec::clear);
        let free = USED_AGAIN_MAX.saturating_sub(self.emptied.len());
        self.emptied.extend(turns.drain(..).take(free));
    }
}

/// What the threads share.
pub(crate) struct Shared {
    pub(crate) options: JournalOptions,
    /// The file that is written.
    pub(crate) log: Mutex<Log>,
    pub(crate) waiting: Mutex<Waiting>,
    pub(crate) has_come: Condvar,
    /// The last turn that may be acknowledged.
    pub(crate) kept: AtomicU64,
    /// The last turn that is on disk.
    pub(crate) synced: AtomicU64,
    pub(crate) is_synced: Condvar,
    pub(crate) log_bytes: AtomicU64,
    /// How long the log may get before snapshots make it shorter.
    pub(crate) log_bytes_max: AtomicU64,
    /// It is much longer, so writes wait for the snapshot that is being taken.
    pub(crate) holds_writes_up: AtomicBool,
    /// How long it takes to bring a batch to the disk, on average of the last ones.
    pub(crate) sync_us: AtomicU64,
    pub(crate) files: Mutex<Files>,
    pub(crate) values: Arc<ValueLog>,
    pub(crate) trouble: DiskHealth,
    /// Bytes of a snapshot that wait for the disk.
    pub(crate) snapshot_waits: AtomicU64,
    /// Whether a snapshot is being taken, from its first part until it is in its place.
    pub(crate) is_taking: AtomicBool,
    /// Whether stars have no snapshot yet whose objects are only in the store.
    pub(crate) is_incomplete: AtomicBool,
    /// See [`Journal::lacks_end`].
    pub(crate) lacks_end: AtomicBool,
    pub(crate) tell: Box<dyn Fn(Event) + Send + Sync>,
}

impl Shared {
    /// Whether nothing more comes.
    pub(crate) fn is_over(&self) -> bool {
        self.waiting.lock().is_last
    }

    /// Gives the room back that files of the log have which are kept to be written over. False if there are none.
    pub(crate) fn remove_spare(&self) -> io::Result<bool> {
        let spare = self.files.lock().free_spare();
        spare.iter().try_for_each(remove)?;
        Ok(!spare.is_empty())
    }

    /// Does what needs room on the disk; while that is full, again and again.
    pub(crate) fn with_room<T>(
        &self,
        is_over: impl Fn() -> bool,
        mut attempt: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        let mut is_full = false;
        loop {
            match attempt() {
                Err(error) if is_for_want_of_room(&error) && self.remove_spare().is_ok_and(|removed| removed) => {}
                Err(error) if is_for_want_of_room(&error) && !is_over() => {
                    if !std::mem::replace(&mut is_full, true) {
                        // Until a batch is written: then it is known how much room there is.
                        self.trouble.set_tight(Some(Clock.now()));
                        let directory = self.options.directory.display();
                        warn!(%directory, %error, "writes wait until there is room for the journal: delete other files there");
                    }
                    std::thread::park_timeout(PAUSE);
                }
                done => {
                    if is_full && done.is_ok() {
                        info!(directory = %self.options.directory.display(), "there is room for the journal again");
                    }
                    return done;
                }
            }
        }
    }

    /// From this length on writes wait for snapshots.
    pub(crate) fn log_bytes_allowed(&self) -> u64 {
        self.log_bytes_max.load(Ordering::Relaxed).saturating_mul(3) / 2
    }

    /// Everything up to this turn is on disk.
    pub(crate) fn note_synced(&self, turn: u64) {
        self.synced.fetch_max(turn, Ordering::Release);
        // Whoever has just looked begins to wait before this goes on.
        drop(self.waiting.lock());
        self.is_synced.notify_all();
    }

    /// Writes a turn without the journal's thread, if nothing is before it and that is fast.
    fn write_at_once(&self, turn: u64, records: &[u8]) -> bool {
        let is_next = self.kept.load(Ordering::Acquire) + 1 == turn && self.options.sync_within.is_none();
        let is_short = || self.log_bytes.load(Ordering::Relaxed) <= self.log_bytes_allowed();
        let log = if is_next && is_short() { self.log.try_lock() } else { None };
        let is_written = log.is_some_and(|mut log| log.write_at_once(records));
        if is_written {
            self.kept.fetch_max(turn, Ordering::Release);
            self.note_synced(turn);
        }
        is_written
    }

    /// Waits until a turn is on disk. False if that takes too long.
    pub(crate) fn wait_for(&self, turn: u64, patience: Duration) -> bool {
        let mut waiting = self.waiting.lock();
        let is_missing = |_: &mut Waiting| self.synced.load(Ordering::Acquire) < turn;
        !self.is_synced.wait_while_for(&mut waiting, is_missing, patience).timed_out()
    }
}

fn is_for_want_of_room(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// A part of a snapshot.
#[derive(Debug)]
pub enum Piece {
    /// It begins.
    Begin {
        star: StarId,
        /// What the server knows of the star.
        state: Vec<u8>,
        /// The turn at whose end it is taken.
        turn: u64,
        /// From which part on the log is needed with it.
        needed_from: u64,
    },
    /// More objects.
    Objects(Vec<u8>),
    /// That is all. The values that it names are in these files, the last of them at this place.
    End(BTreeSet<u32>, Option<Spot>),
    /// It is not wanted any more.
    GivenUp,
}

/// A journal that is written. When this is dropped, all that waits comes to the disk first.
pub struct Engine {
    shared: Arc<Shared>,
    pieces: Option<mpsc::Sender<Piece>>,
    running: Vec<JoinHandle<()>>,
    /// Other processes keep away while this is open.
    _lock: File,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine").field("directory", &self.shared.options.directory).finish_non_exhaustive()
    }
}

impl Engine {
    pub(crate) fn start(
        journal: Journal,
        stars: u16,
        mut named: Vec<BTreeSet<u32>>,
        tell: Box<dyn Fn(Event) + Send + Sync>,
    ) -> Result<Self, JournalError> {
        let Journal { options, lock, is_incomplete, lacks_end, snapshots, values, log: mut parts, .. } = journal;
        let directory = options.directory.clone();
        let last = parts.pop();
        let sealed = parts.iter().map(|part| (part.number, part.bytes())).collect();
        let mut files = Files::new(&options, stars, sealed, last.as_ref().map_or(1, |part| part.number));
        for snapshot in snapshots.iter().filter(|snapshot| snapshot.star.0 < stars) {
            let named = named.get_mut(usize::from(snapshot.star.0)).map(std::mem::take).unwrap_or_default();
            files.has_snapshot(snapshot.star, snapshot.needed_from, snapshot.bytes(), named);
        }
        let version = last.as_ref().map(|part| part.version);
        // Nothing is mapped while it is written.
        drop((parts, snapshots));
        let go_on = || {
            let mut log = Log::go_on(&options, last)?;
            if !lacks_end {
                mark(&options)?;
            }
            if version.is_none_or(|version| wal::version_in(&directory).is_ok_and(|here| here == version)) {
                return Ok(log);
            }
            // An earlier version of the program refuses the journal from now on.
            files.seal(log.bytes());
            log.next()
        };
        let log = go_on().map_err(JournalError::io("write to", &directory))?;
        let log_bytes = files.sealed_bytes() + log.bytes();
        let shared = Arc::new(Shared {
            options,
            log: Mutex::new(log),
            waiting: Mutex::default(),
            has_come: Condvar::new(),
            kept: AtomicU64::new(0),
            synced: AtomicU64::new(0),
            is_synced: Condvar::new(),
            log_bytes: AtomicU64::new(log_bytes),
            log_bytes_max: AtomicU64::new(u64::MAX),
            holds_writes_up: AtomicBool::new(false),
            sync_us: AtomicU64::new(0),
            files: Mutex::new(files),
            values,
            trouble: DiskHealth::default(),
            snapshot_waits: AtomicU64::new(0),
            is_taking: AtomicBool::new(false),
            is_incomplete: AtomicBool::new(is_incomplete),
            lacks_end: AtomicBool::new(lacks_end),
            tell,
        });
        let (pieces, received) = mpsc::channel();
        let (appending, taking) =
            (WalWriter::new(Arc::clone(&shared), lacks_end), SnapshotWriter::new(Arc::clone(&shared)));
        let spawn = |name: &str, work: Box<dyn FnOnce() + Send>| {
            let thread = std::thread::Builder::new().name(name.into()).spawn(work);
            thread.map_err(JournalError::io("start a thread for", &directory))
        };
        let running = vec![
            spawn("journal", Box::new(move || appending.run()))?,
            spawn("snapshots", Box::new(move || taking.run(&received)))?,
        ];
        Ok(Self { shared, pieces: Some(pieces), running, _lock: lock })
    }

    /// Takes the records of a turn, and is told how many they are.
    pub fn write(&self, turn: u64, records: &mut Vec<u8>, count: usize) {
        if self.shared.write_at_once(turn, records) {
            return records.clear();
        }
        let mut waiting = self.shared.waiting.lock();
        let emptied = waiting.emptied.pop().unwrap_or_default();
        waiting.turns.push(std::mem::replace(records, emptied));
        waiting.turn = turn;
        waiting.count += count;
        drop(waiting);
        self.shared.has_come.notify_one();
    }

    /// The server has decided what comes of a journal that lacked its end. What was written up to now says so.
    pub fn settle(&self) {
        let mut waiting = self.shared.waiting.lock();
        waiting.is_settled = true;
        waiting.turns.push(Vec::new());
        drop(waiting);
        self.shared.has_come.notify_one();
    }

    /// The last turn that may be acknowledged.
    pub fn kept(&self) -> u64 {
        self.shared.kept.load(Ordering::Acquire)
    }

    /// Waits until a turn is on disk. False if that takes too long.
    pub fn wait_for(&self, turn: u64, patience: Duration) -> bool {
        self.shared.wait_for(turn, patience)
    }

    /// Whether the disk has room for more than deletes and snapshots.
    pub fn has_room(&self) -> bool {
        !self.shared.trouble.is_tight()
    }

    /// Since when the disk has been too slow or too full for others to wait for it.
    pub fn trouble(&self) -> Option<Time> {
        let (now, trouble) = (Clock.now(), &self.shared.trouble);
        let directory = self.shared.options.directory.display();
        if let Some(is_slow) = trouble.news(now) {
            if is_slow {
                warn!(%directory, "the disk of the journal is slow: it takes seconds to write. The other servers go on without this \
                     one where they can. See what the system's log says of the disk");
            } else {
                info!(%directory, "the disk of the journal is fast again");
            }
        }
        trouble.since(now)
    }

    /// What the journal takes of the disk.
    pub fn usage(&self) -> JournalUsage {
        let Shared { log_bytes, files, values, sync_us, trouble, .. } = &*self.shared;
        JournalUsage {
            counts: !self.is_incomplete(),
            log_bytes: log_bytes.load(Ordering::Relaxed),
            snapshot_bytes: files.lock().snapshot_bytes(),
            value_bytes: values.bytes(),
            sync_us: sync_us.load(Ordering::Relaxed),
            is_tight: trouble.is_tight(),
            is_slow: !trouble.is_tight() && trouble.since(Clock.now()).is_some(),
            ..JournalUsage::default()
        }
    }

    /// Brings values to the disk and back.
    pub fn io_pool(&self) -> IoPool {
        IoPool::new(Arc::clone(&self.shared), Arc::clone(&self.shared.values))
    }

    /// Which of these files with values no snapshot names that is in its place.
    pub fn unnamed(&self, numbers: impl Iterator<Item = u32>) -> Vec<u32> {
        let files = self.shared.files.lock();
        numbers.filter(|number| files.names_any(&BTreeSet::from([*number])).is_none()).collect()
    }

    /// The star of which a snapshot is wanted: the log is too long beside so many bytes of objects, or its snapshot names values in
    /// files that are to go.
    pub fn wants_snapshot(&self, live_bytes: u64, leaving: &BTreeSet<u32>) -> Option<StarId> {
        let Shared { options, log_bytes, log_bytes_max, files, is_taking, .. } = &*self.shared;
        let allowed = options.slack_bytes + live_bytes / 3;
        log_bytes_max.store(allowed, Ordering::Relaxed);
        let is_long = log_bytes.load(Ordering::Relaxed) > allowed;
        if is_taking.load(Ordering::Acquire) {
            None
        } else if self.is_incomplete() {
            files.lock().without_snapshot()
        } else if is_long {
            files.lock().in_the_way()
        } else if !leaving.is_empty() {
            files.lock().names_any(leaving)
        } else {
            None
        }
    }

    /// Whether stars have no snapshot yet whose objects are only in the store.
    pub fn is_incomplete(&self) -> bool {
        self.shared.is_incomplete.load(Ordering::Acquire)
    }

    /// From now on the journal counts for nothing, until there are new snapshots of all stars. A snapshot under way is given up.
    pub fn forget(&self) {
        let Shared { options, is_incomplete, files, is_taking, .. } = &*self.shared;
        if let Err(error) = mark_incomplete(&options.directory) {
            // A start would go on from it, though it does not have what comes now.
            let directory = options.directory.display();
            (self.shared.tell)(Event::Failed(format!(
                "the journal {directory} cannot be marked as incomplete: {error}"
            )));
        }
        is_incomplete.store(true, Ordering::Release);
        files.lock().forget_snapshots();
        if is_taking.load(Ordering::Acquire) {
            self.take(Piece::GivenUp);
        }
    }

    /// Begins a snapshot as everything is at the end of this turn, whose records come next.
    pub fn begin_snapshot(&self, star: StarId, state: Vec<u8>, turn: u64) {
        self.shared.is_taking.store(true, Ordering::Release);
        let needed_from = self.shared.files.lock().current();
        self.take(Piece::Begin { star, state, turn, needed_from });
    }

    /// Hands a part of a snapshot over.
    pub fn take(&self, piece: Piece) {
        let bytes = if let Piece::Objects(bytes) = &piece { bytes.len() as u64 } else { 0 };
        self.shared.snapshot_waits.fetch_add(bytes, Ordering::Relaxed);
        if let Some(pieces) = &self.pieces {
            // Its thread ends only after this.
            let _ = pieces.send(piece);
        }
    }

    /// Whether writes wait until a snapshot is taken.
    pub fn holds_writes_up(&self) -> bool {
        self.shared.holds_writes_up.load(Ordering::Relaxed)
    }

    /// Whether the disk is behind with the snapshot.
    pub fn is_behind(&self) -> bool {
        self.shared.snapshot_waits.load(Ordering::Relaxed) > WAITING_BYTES_MAX
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.pieces = None;
        self.shared.waiting.lock().is_last = true;
        self.shared.has_come.notify_all();
        for thread in self.running.drain(..) {
            if thread.join().is_err() {
                warn!(directory = %self.shared.options.directory.display(), "a thread of the journal panicked");
            }
        }
    }
}
