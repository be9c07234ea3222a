//! Reader threads: they have the connections of clients that only read, and answer from the server's mapped store, which takes no
//! lock. So reads use more than one core, and do not wait for writes.
//!
//! A thread answers what it finds at once. A client that wants anything else goes back to the server's own thread, with its
//! connection: writes, keys that are being written, large objects, and clients that do not take their answers. So all limits and
//! all waiting are there, in one place.

mod answer;
mod clients;
mod epoll;
mod slice;
pub mod sockets;
mod thread;
pub mod uring;

use std::{
    cell::Cell,
    fmt, io,
    num::NonZero,
    sync::{Arc, mpsc},
    thread::{JoinHandle, available_parallelism},
};

use rustix::{
    event::{EventfdFlags, eventfd},
    fd::OwnedFd,
};
use star_core::{
    server::Moving,
    store::{ReaderIo, ReadersUsage},
};
use star_objstore::{Reader, Reads};
use tracing::warn;

use self::{answer::Answers, clients::Clients};

/// The most threads that are started where nobody says how many.
const THREADS_MAX: usize = 8;

/// How a server's readers are set up.
#[derive(Clone, Debug)]
pub struct Options {
    /// How many threads; 0 for one for every two processors.
    pub threads: usize,
    /// How they wait for their sockets.
    pub io: ReaderIo,
    /// The longest key that the server takes.
    pub key_bytes_max: usize,
    /// The most connections that the server has.
    pub connections_max: usize,
}

/// How many threads there are where so many are asked for; 0 for one for every two processors.
pub fn count(threads: usize) -> usize {
    match threads {
        0 => (available_parallelism().map_or(1, NonZero::get) / 2).clamp(1, THREADS_MAX),
        count => count,
    }
}

/// Takes back a connection on which a client wants more than to read.
pub type Back = Arc<dyn Fn(Moving) + Send + Sync>;

/// The running threads. When this is dropped, they end, and so do the connections that they have.
pub struct Readers {
    threads: Vec<Thread>,
    /// Whose turn it is to get a connection.
    turn: Cell<usize>,
    back: Back,
}

struct Thread {
    connections: Option<mpsc::Sender<Moving>>,
    bell: Arc<OwnedFd>,
    running: Option<JoinHandle<()>>,
}

impl Readers {
    /// Starts the threads of a server. `reads` counts what they answer.
    pub fn start(options: &Options, reader: Reader, reads: &Arc<Reads>, back: Back) -> io::Result<Self> {
        let (reader, mut threads) = (Arc::new(reader), Vec::new());
        let count = count(options.threads);
        for number in 0..count {
            let bell = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
            let (connections, arrivals) = mpsc::channel();
            let answers = Answers::new(Arc::clone(&reader), Arc::clone(reads), options.key_bytes_max);
            let clients = Clients::new(answers, Arc::clone(&back));
            let (begun, begins) = mpsc::sync_channel(1);
            let (options, its_bell) = (options.clone(), Arc::clone(&bell));
            let work = move || thread::begin(&options, its_bell, clients, &arrivals, &begun);
            let running = Some(std::thread::Builder::new().name(format!("reader-{number}")).spawn(work)?);
            threads.push(Thread { connections: Some(connections), bell, running });
            let io = begins.recv().map_err(|_| io::Error::other("a reader thread ended at once"))??;
            reads.begin(ReadersUsage { threads: count, io, ..ReadersUsage::default() });
        }
        Ok(Self { threads, turn: Cell::new(0), back })
    }

    /// Has one of the threads serve a client.
    pub fn take(&self, connection: Moving) {
        let turn = self.turn.replace(self.turn.get().wrapping_add(1));
        let thread = &self.threads[turn % self.threads.len()];
        let sent = thread.connections.as_ref().map(|connections| connections.send(connection));
        match sent {
            Some(Err(refused)) => (self.back)(refused.0),
            _ => thread.ring(),
        }
    }
}

impl Thread {
    fn ring(&self) {
        // It can only fail where the bell has not been heard 2^64 times.
        let _ = rustix::io::write(&self.bell, &1_u64.to_ne_bytes());
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        for thread in &mut self.threads {
            thread.connections = None;
            thread.ring();
        }
        for running in self.threads.iter_mut().filter_map(|thread| thread.running.take()) {
            if running.join().is_err() {
                warn!("a reader thread had panicked");
            }
        }
    }
}

impl fmt::Debug for Readers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Readers").field("threads", &self.threads.len()).finish_non_exhaustive()
    }
}
