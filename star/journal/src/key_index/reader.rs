//! Threads that read key indexes, so that the server's thread does not wait for the disk.

use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    thread::{self, JoinHandle},
};

use parking_lot::{Condvar, Mutex};
use star_core::{
    Key, StarId,
    store::{KeyScan, ValueFault},
};
use tracing::warn;

use super::{IndexTree, Interval, KeyRange, Record, RemovedKeys, cursor::Recorder, tag, tagged};
use crate::{
    Event, Journal,
    shared::{RETRY_PAUSE, Shared},
};

const THREADS: usize = 6;

/// At most this many threads scan at once. A scan may take long, so the others are kept for single keys.
const SCANNING_THREADS_MAX: usize = 4;

/// A thread takes this many jobs at once, and another thread wakes up for each such batch.
const BATCH_JOBS: usize = 32;

/// A scan stops at this size. Its request then reads the rest itself.
const SCAN_BYTES_MAX: usize = 4 << 20;

/// The most due objects that one job returns.
const DUE_OBJECTS_MAX: usize = 512;

/// The index of one star of a scan.
pub type ScanSource = (Arc<IndexTree>, RemovedKeys);

/// A read of an index.
#[derive(Debug)]
pub enum IndexJob {
    /// One key.
    Get(Arc<IndexTree>, Key),
    /// What a scan visits in those of its stars that have an index.
    Scan(KeyScan, Vec<ScanSource>),
    /// The objects from a position on that expire by this time. A position begins with a time, in big-endian order.
    Due(Arc<IndexTree>, Vec<u8>, u64),
}

/// The result of an [`IndexJob`].
#[derive(Debug)]
pub enum IndexResult {
    /// The key's object, if it has one.
    Key(Key, Option<Record>),
    /// The index is unreadable at this key.
    DamagedKey(Key),
    /// The intervals of each star in ascending order; `None` if one is unreadable.
    Scan(KeyScan, Option<Vec<(StarId, Vec<Interval>)>>),
    /// The objects, and the next position.
    Due(StarId, Vec<(Key, Record)>, Vec<u8>),
}

/// The threads, which start with the first job. Each job has a tag, which its result repeats.
pub struct IndexReader {
    work: Arc<Work>,
    threads: RefCell<Vec<JoinHandle<()>>>,
}

#[derive(Default)]
struct Queues {
    gets: VecDeque<(u64, IndexJob)>,
    scans: VecDeque<(u64, IndexJob)>,
    scanning_threads: usize,
}

impl Queues {
    /// Queues a job, and returns whether another thread should wake up.
    fn push(&mut self, tag: u64, job: IndexJob) -> bool {
        let is_get = matches!(job, IndexJob::Get(..));
        if is_get { &mut self.gets } else { &mut self.scans }.push_back((tag, job));
        !is_get || self.gets.len() % BATCH_JOBS == 1
    }

    fn can_scan(&self) -> bool {
        !self.scans.is_empty() && self.scanning_threads < SCANNING_THREADS_MAX
    }

    fn has_work(&self) -> bool {
        !self.gets.is_empty() || self.can_scan()
    }

    /// Takes one scan, or else a batch of single keys.
    fn take(&mut self) -> Vec<(u64, IndexJob)> {
        if self.can_scan() {
            self.scanning_threads += 1;
            return self.scans.pop_front().into_iter().collect();
        }
        self.gets.drain(..self.gets.len().min(BATCH_JOBS)).collect()
    }
}

struct Work {
    journal: Arc<Shared>,
    /// `None` once the threads are to end.
    jobs: Mutex<Option<Queues>>,
    has_jobs: Condvar,
    results: Mutex<Vec<(u64, IndexResult)>>,
}

impl std::fmt::Debug for IndexReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IndexReader").finish_non_exhaustive()
    }
}

impl IndexReader {
    pub(crate) fn new(journal: Arc<Shared>) -> Self {
        let jobs = Mutex::new(Some(Queues::default()));
        let work = Arc::new(Work { journal, jobs, has_jobs: Condvar::new(), results: Mutex::default() });
        Self { work, threads: RefCell::default() }
    }

    /// Queues a job. The journal sends an event when it has ended.
    pub fn submit(&self, tag: u64, job: IndexJob) {
        if self.threads.borrow().is_empty() {
            self.start();
        }
        if self.work.jobs.lock().as_mut().is_some_and(|jobs| jobs.push(tag, job)) {
            self.work.has_jobs.notify_one();
        }
    }

    /// Returns the results since the last call.
    pub fn take_results(&self) -> Vec<(u64, IndexResult)> {
        std::mem::take(&mut self.work.results.lock())
    }

    fn start(&self) {
        for _ in 0..THREADS {
            let work = Arc::clone(&self.work);
            match std::thread::Builder::new().name("index-reads".into()).spawn(move || work.run()) {
                Ok(thread) => self.threads.borrow_mut().push(thread),
                Err(error) => self.work.journal.fail("cannot start a thread for its key index", &error),
            }
        }
    }
}

impl Drop for IndexReader {
    fn drop(&mut self) {
        *self.work.jobs.lock() = None;
        self.work.has_jobs.notify_all();
        for thread in self.threads.take() {
            if thread.join().is_err() {
                warn!("a thread of the key index panicked");
            }
        }
    }
}

impl Work {
    fn run(&self) {
        while let Some(jobs) = self.next_batch() {
            let results: Vec<_> = jobs.iter().filter_map(|(tag, job)| Some((*tag, self.repeat(job)?))).collect();
            if !matches!(jobs[0].1, IndexJob::Get(..)) {
                self.jobs.lock().iter_mut().for_each(|queues| queues.scanning_threads -= 1);
            }
            self.results.lock().extend(results);
            (self.journal.notify)(Event::Kept);
        }
    }

    fn next_batch(&self) -> Option<Vec<(u64, IndexJob)>> {
        let mut guard = self.jobs.lock();
        self.has_jobs.wait_while(&mut guard, |jobs| jobs.as_ref().is_some_and(|jobs| !jobs.has_work()));
        let jobs = guard.as_mut()?;
        let batch = jobs.take();
        if jobs.has_work() {
            self.has_jobs.notify_one();
        }
        Some(batch)
    }

    /// Runs a job until its files can be opened. `None` if the threads end before.
    fn repeat(&self, job: &IndexJob) -> Option<IndexResult> {
        loop {
            let cause = match perform(job) {
                Ok(result) => return Some(result),
                Err(cause) => cause,
            };
            warn!(cause, "a key index cannot be read, so requests wait. Check permissions and `ulimit -n`");
            self.jobs.lock().as_ref()?;
            std::thread::park_timeout(RETRY_PAUSE);
        }
    }
}

/// Fails with the cause if a file is inaccessible.
fn perform(job: &IndexJob) -> Result<IndexResult, String> {
    Ok(match job {
        IndexJob::Get(tree, key) => match readable(tree.get(key.as_str()))? {
            Some(record) => IndexResult::Key(key.clone(), record),
            None => IndexResult::DamagedKey(key.clone()),
        },
        IndexJob::Scan(scan, sources) => IndexResult::Scan(scan.clone(), readable(record_scan(scan, sources))?),
        IndexJob::Due(tree, position, now_ms) => match readable(tree.due(position, *now_ms, DUE_OBJECTS_MAX))? {
            Some(due) => IndexResult::Due(tree.star, due.objects, due.position),
            None => IndexResult::Due(tree.star, Vec::new(), position.clone()),
        },
    })
}

fn readable<T>(result: Result<T, ValueFault>) -> Result<Option<T>, String> {
    match result {
        Err(ValueFault::Inaccessible(cause)) => Err(cause),
        result => Ok(result.ok()),
    }
}

fn record_scan(scan: &KeyScan, sources: &[ScanSource]) -> Result<Vec<(StarId, Vec<Interval>)>, ValueFault> {
    let recorders = sources.iter().map(|(tree, removed)| (tree.star, Recorder::new(tree, removed, &scan.prefix)));
    let state = RefCell::new((recorders.collect::<Vec<_>>(), 0, Ok(())));
    scan.run(&|star, prefix, after, visit| {
        let (recorders, bytes, result) = &mut *state.borrow_mut();
        if let (Ok(found), Ok(())) = (recorders.binary_search_by_key(&star, |(star, _)| *star), &result) {
            let recorder = &mut recorders[found].1;
            let of_others = *bytes - recorder.bytes;
            *result = recorder.list(&KeyRange::new(prefix, after), SCAN_BYTES_MAX.saturating_sub(of_others), visit);
            *bytes = of_others + recorder.bytes;
        }
    });
    let (recorders, _, result) = state.into_inner();
    result.map(|()| recorders.into_iter().map(|(star, recorder)| (star, recorder.intervals)).collect())
}

// Reads keys of the indexes in parallel with a replay, which would otherwise wait for the disk once for each logged write.

/// The most reads in flight.
const READ_AHEAD_THREADS: usize = 8;

/// A thread takes this many keys at once.
const BATCH_KEYS: usize = 32;

/// Implements [`Journal::with_read_ahead`].
pub(crate) fn with_read_ahead<T>(
    journal: &Journal,
    keys: impl Iterator<Item = (StarId, Key)> + Send,
    replay: impl FnOnce() -> T,
) -> T {
    let trees: BTreeMap<StarId, &IndexTree> = journal.indexes().map(|(tree, _)| (tree.star, &**tree)).collect();
    if trees.is_empty() {
        return replay();
    }
    let remaining = Mutex::new(Some(keys));
    let next_batch = || {
        let batch: Vec<_> = remaining.lock().as_mut()?.take(BATCH_KEYS).collect();
        (!batch.is_empty()).then_some(batch)
    };
    let read_all = || {
        for (star, key) in std::iter::from_fn(next_batch).flatten() {
            if let Some(tree) = trees.get(&star) {
                drop(tree.read(&tagged(tag::OBJECT, key.as_str().as_bytes())));
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..READ_AHEAD_THREADS {
            // The replay is only slower if a thread cannot start.
            drop(thread::Builder::new().name("index-reads".into()).spawn_scoped(scope, read_all));
        }
        let result = replay();
        *remaining.lock() = None;
        result
    })
}
