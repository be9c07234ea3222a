//! The threads that bring values to the disk and back, so that a server's thread waits for neither.

use std::{
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
        mpsc::{self, Receiver, Sender},
    },
    thread::JoinHandle,
    time::Duration,
};

use parking_lot::Mutex;
use star_core::{Key, Version, store::Encoding};
use tracing::warn;

use crate::{
    engine::{Event, Shared, WAITING_BYTES_MAX},
    files::mark_damaged,
    value_log::{Spot, Stored, ValueLog},
};

/// So many values are read at a time.
const READERS: usize = 4;

/// What is to be done with the files.
#[derive(Debug)]
pub enum Job {
    /// A new record.
    Write(Spot, Vec<u8>),
    /// A record gets another place.
    Copy { from: Spot, to: Spot, bytes: usize },
    /// Nothing needs this file any more.
    Remove(u32),
}

impl Job {
    /// Bytes that are written for it.
    fn bytes(&self) -> u64 {
        match self {
            Self::Write(_, record) => record.len() as u64,
            Self::Copy { bytes, .. } => *bytes as u64,
            Self::Remove(_) => 0,
        }
    }
}

/// A value that is to come from the disk, and then has.
#[derive(Debug)]
pub struct ValueRead {
    pub key: Key,
    pub version: Version,
    pub encoding: Encoding,
    pub stored: Stored,
    /// Or why it cannot be read.
    pub value: Result<Vec<u8>, String>,
}

/// See the module. The threads begin when there is something to do.
pub struct IoPool {
    work: Arc<Work>,
    writer: OnceLock<Sender<Job>>,
    reader: OnceLock<Sender<ValueRead>>,
    running: Mutex<Vec<JoinHandle<()>>>,
}

struct Work {
    journal: Arc<Shared>,
    files: Arc<ValueLog>,
    fetched: Mutex<Vec<ValueRead>>,
    /// Bytes that are still to be written.
    waiting_bytes: AtomicU64,
    is_over: AtomicBool,
}

impl std::fmt::Debug for IoPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IoPool").field("files", &self.work.files).finish_non_exhaustive()
    }
}

impl IoPool {
    pub(crate) fn new(journal: Arc<Shared>, files: Arc<ValueLog>) -> Self {
        let (fetched, waiting_bytes, is_over) = (Mutex::default(), AtomicU64::new(0), AtomicBool::new(false));
        let work = Arc::new(Work { journal, files, fetched, waiting_bytes, is_over });
        Self { work, writer: OnceLock::new(), reader: OnceLock::new(), running: Mutex::default() }
    }

    pub fn files(&self) -> &ValueLog {
        &self.work.files
    }

    /// Has something done, after all that was asked for before.
    pub fn submit(&self, job: Job) {
        let begin = || self.begin(1, |work, jobs| while next(jobs).is_some_and(|job| work.write(&job)) {});
        self.work.waiting_bytes.fetch_add(job.bytes(), Relaxed);
        let _ = self.writer.get_or_init(begin).send(job);
    }

    /// Whether the disk is behind with what is to be written.
    pub fn is_behind(&self) -> bool {
        self.work.waiting_bytes.load(Relaxed) > WAITING_BYTES_MAX
    }

    /// Has a value read.
    pub fn fetch(&self, parcel: ValueRead) {
        let begin = || self.begin(READERS, |work, wanted| while next(wanted).is_some_and(|one| work.read(one)) {});
        let _ = self.reader.get_or_init(begin).send(parcel);
    }

    /// The values that have come since the last call.
    pub fn take_fetched(&self) -> Vec<ValueRead> {
        if self.reader.get().is_none() { Vec::new() } else { std::mem::take(&mut self.work.fetched.lock()) }
    }

    /// A value that is needed cannot be read: the server cannot go on with its journal.
    pub fn give_up(&self, why: &str) {
        self.work.give_up(why);
    }

    fn begin<T: Send + 'static>(&self, threads: usize, run: fn(&Work, &Mutex<Receiver<T>>)) -> Sender<T> {
        let (sender, receiver) = mpsc::channel();
        let receiver = Arc::new(Mutex::new(receiver));
        for _ in 0..threads {
            let (work, receiver) = (Arc::clone(&self.work), Arc::clone(&receiver));
            let thread = std::thread::Builder::new().name("values".into()).spawn(move || run(&work, &receiver));
            match thread {
                Ok(thread) => self.running.lock().push(thread),
                Err(error) => self.work.fail(&format!("the system gives no thread for values on disk: {error}")),
            }
        }
        sender
    }
}

/// What is to be done next; `None` once nothing more comes.
fn next<T>(receiver: &Mutex<Receiver<T>>) -> Option<T> {
    receiver.lock().recv().ok()
}

impl Work {
    fn give_up(&self, why: &str) {
        let marked = mark_damaged(&self.journal.options.directory, why);
        let marked = marked.map_or_else(|error| format!(" (but it cannot be marked: {error})"), |()| String::new());
        self.fail(&format!(
            "{why}. The disk may be failing. At the next start this server puts its journal aside, and copies its objects from \
             others{marked}"
        ));
    }

    fn fail(&self, why: &str) {
        (self.journal.tell)(Event::Failed(why.to_owned()));
    }

    /// False once nothing more can be written.
    fn write(&self, job: &Job) -> bool {
        let is_over = || self.is_over.load(Relaxed);
        let done = self.journal.with_room(is_over, || match job {
            Job::Write(spot, record) => self.files.write(*spot, record),
            Job::Copy { from, to, bytes } => self.files.copy(*from, *to, *bytes),
            Job::Remove(number) => self.files.remove(*number).or_else(|error| self.leave(*number, &error)),
        });
        match (&done, job) {
            (Err(_), _) if is_over() => {}
            (Err(error), Job::Copy { from, .. }) => {
                self.give_up(&format!("file {} of values cannot be read: {error}", from.file));
            }
            (Err(error), _) => self.fail(&format!(
                "a value cannot be written to {}: {error}. See what the system's log says of the disk",
                self.journal.options.directory.display()
            )),
            (Ok(()), _) => {}
        }
        self.waiting_bytes.fetch_sub(job.bytes(), Relaxed);
        done.is_ok()
    }

    #[allow(clippy::unnecessary_wraps, reason = "takes the place of a failed attempt")]
    fn leave(&self, number: u32, error: &io::Error) -> io::Result<()> {
        let directory = self.journal.options.directory.display();
        warn!(%directory, number, %error, "a file of values that nothing needs cannot be removed: the next start does it");
        Ok(())
    }

    /// False once nobody waits for values any more.
    fn read(&self, mut parcel: ValueRead) -> bool {
        let ValueRead { key, version, encoding, stored, .. } = &parcel;
        // It may still be on its way there.
        while !self.files.wait_for(stored.spot, Duration::from_secs(1)) {
            if self.is_over.load(Relaxed) {
                return false;
            }
        }
        parcel.value = self.files.read(key, *version, *encoding, *stored);
        self.fetched.lock().push(parcel);
        (self.journal.tell)(Event::Kept);
        true
    }
}

impl Drop for IoPool {
    fn drop(&mut self) {
        self.work.is_over.store(true, Relaxed);
        (self.writer, self.reader) = (OnceLock::new(), OnceLock::new());
        for thread in self.running.get_mut().drain(..) {
            if thread.join().is_err() {
                warn!("a thread for values on disk panicked");
            }
        }
    }
}
