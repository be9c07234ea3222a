//! The thread that writes snapshots, as files or as flushes of key indexes. It installs each atomically once the log records and
//! values that it depends on are durable, and then frees obsolete log files.

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, atomic::Ordering, mpsc::Receiver},
    thread,
    time::Duration,
};

use star_core::{Clock, planted::is_planted};
use tracing::warn;

use crate::{
    Event,
    directory::Name,
    key_index::{Compactor, Flush, FlushRequest, IndexChange, IndexTree, Pointer},
    pause::{PausePoints, Point},
    retention::Ticket,
    shared::Shared,
    snapshot::NewSnapshot,
    value_log::Spot,
};

/// How long a finished snapshot waits for its turn and its values to be written.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The pause after a failed snapshot, before an urgent one begins.
const FAILURE_PAUSE: Duration = Duration::from_millis(500);

/// A part of a snapshot.
#[derive(Debug)]
pub enum Piece {
    /// More objects, each encoded by [`Entry::write`](crate::Entry::write).
    Objects(Vec<u8>),
    /// The end: the value files that the snapshot references, and the last location in them.
    End(BTreeSet<u32>, Option<Spot>),
    /// The snapshot is abandoned.
    Abandoned,
    /// More changes of a [flush](crate::Engine::begin_checkpoint).
    Changes(Vec<IndexChange>),
}

impl Piece {
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Objects(objects) => objects.len() as u64,
            Self::Changes(changes) => changes.iter().map(|change| (change.bytes() + size_of_val(change)) as u64).sum(),
            Self::End(..) | Self::Abandoned => 0,
        }
    }
}

pub(crate) struct Begin {
    pub(crate) ticket: Ticket,
    pub(crate) state: Vec<u8>,
    pub(crate) turn: u64,
}

pub(crate) enum Command {
    Begin(Begin, Option<FlushRequest>),
    Piece(Piece),
}

/// The contents of [`Piece::End`].
struct Values {
    files: BTreeSet<u32>,
    last: Option<Spot>,
}

pub(crate) struct SnapshotWriter {
    shared: Arc<Shared>,
    compactor: Compactor,
    /// A command that has ended the previous snapshot.
    next: Option<Command>,
}

impl SnapshotWriter {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { compactor: Compactor::new(Arc::clone(&shared)), shared, next: None }
    }

    /// Runs until the engine is dropped.
    pub(crate) fn run(mut self, commands: &Receiver<Command>) {
        if !self.shared.indexes.trees().is_empty() {
            self.compactor.wake();
        }
        while let Some(command) = self.next.take().or_else(|| commands.recv().ok()) {
            match command {
                Command::Begin(begin, None) => {
                    let installed = self.write_file(&begin, commands);
                    self.end(&begin, installed);
                }
                Command::Begin(begin, Some(request)) => {
                    let mut result = None;
                    let installed = self.write_flush(&begin, &request, commands, &mut result);
                    *self.shared.indexes.result.lock() = Some(result);
                    self.compactor.wake();
                    self.end(&begin, installed);
                }
                Command::Piece(piece) => {
                    self.shared.gauges.snapshot_waits.fetch_sub(piece.bytes(), Ordering::Relaxed);
                }
            }
        }
    }

    /// Passes the pieces of a snapshot to `add`, until `sink` or `add` fails. Returns `None` if the snapshot is abandoned.
    fn receive<S>(
        &mut self,
        commands: &Receiver<Command>,
        mut sink: io::Result<S>,
        add: impl Fn(&mut S, Piece) -> io::Result<()>,
    ) -> io::Result<Option<(S, Values)>> {
        let gauges = &self.shared.gauges;
        for command in commands {
            match command {
                Command::Piece(Piece::End(files, last)) => return Ok(Some((sink?, Values { files, last }))),
                Command::Piece(Piece::Abandoned) => break,
                Command::Piece(piece) => {
                    gauges.snapshot_waits.fetch_sub(piece.bytes(), Ordering::Relaxed);
                    let is_flush = matches!(piece, Piece::Changes(_));
                    sink = sink.and_then(|mut sink| add(&mut sink, piece).map(|()| sink));
                    if is_flush || gauges.has_urgent.load(Ordering::Relaxed) {
                        (self.shared.notify)(Event::Kept);
                    }
                }
                begin @ Command::Begin(..) => {
                    self.next = Some(begin);
                    break;
                }
            }
        }
        Ok(None)
    }

    fn create_file(&self, ticket: Ticket, state: &[u8]) -> io::Result<NewSnapshot> {
        // This takes an inode from the ballast if necessary, and does not wait for one.
        self.shared.retry(|| true, || NewSnapshot::begin(&self.shared.directory, ticket.star, state))
    }

    /// Writes a snapshot file. Returns false if it was abandoned or discarded.
    fn write_file(&mut self, begin: &Begin, commands: &Receiver<Command>) -> io::Result<bool> {
        let file = self.create_file(begin.ticket, &begin.state);
        let add = |file: &mut NewSnapshot, piece| {
            if let Piece::Objects(objects) = piece { file.add_objects(&objects) } else { Ok(()) }
        };
        let Some((file, values)) = self.receive(commands, file, add)? else { return Ok(false) };
        self.wait_for_dependencies(begin.turn, values.last)?;
        self.install(begin.ticket, file, values.files, None)
    }

    /// Writes a flush, and sets `result` once an index has it. Returns whether it has become the star's snapshot.
    fn write_flush(
        &mut self,
        begin: &Begin,
        request: &FlushRequest,
        commands: &Receiver<Command>,
        result: &mut Option<Arc<IndexTree>>,
    ) -> io::Result<bool> {
        let shared = Arc::clone(&self.shared);
        let index = match shared.indexes.target(&shared.directory, begin.ticket.star, request) {
            Ok(index) => index,
            Err(error) => return self.receive(commands, Err::<(), _>(error), |(), _| Ok(())).map(|_| false),
        };
        let ingested = self.ingest(&index, begin, request.is_snapshot, commands);
        let Ok(Some(files)) = ingested else {
            if request.base.as_ref().is_none_or(|base| !Arc::ptr_eq(base, &index)) {
                shared.indexes.discard(&shared.directory, &index)?;
            }
            return ingested.map(|_| false);
        };
        // A restart loads all keys of a snapshot file, so none may be evicted before the pointer has replaced that.
        *result = (request.base.is_some() || !request.is_snapshot).then(|| Arc::clone(&index));
        if !request.is_snapshot {
            return Ok(false);
        }
        let file = self.create_file(begin.ticket, &Pointer::to(&index)?)?;
        let is_installed = self.install(begin.ticket, file, files, Some(&index))?;
        if is_installed {
            *result = Some(index);
        }
        Ok(is_installed)
    }

    /// Returns the value files that the index references with the flush; `None` if that is abandoned or discarded.
    fn ingest(
        &mut self,
        index: &IndexTree,
        Begin { ticket, state, turn }: &Begin,
        is_snapshot: bool,
        commands: &Receiver<Command>,
    ) -> io::Result<Option<BTreeSet<u32>>> {
        let flush = self.compactor.wait_for(index).and_then(|()| Flush::begin(index));
        let shared = Arc::clone(&self.shared);
        let add = |flush: &mut Flush<'_>, piece| match piece {
            Piece::Changes(changes) => {
                // A small flush may fit although this fails. Its own writes decide.
                let _ = shared.claim_space_for_tables();
                changes.into_iter().try_for_each(|change| flush.add(change))
            }
            _ => Ok(()),
        };
        let Some((mut flush, Values { mut files, last })) = self.receive(commands, flush, add)? else {
            return Ok(None);
        };
        flush.end_objects()?;
        self.wait_for_dependencies(*turn, last)?;
        if !is_planted("index-values-unreferenced") {
            files.extend(flush.totals.files.keys());
        }
        if is_snapshot {
            if !self.shared.retention.lock().accepts(*ticket) || self.shared.has_failed() {
                return Ok(None);
            }
            // A restart may use the flush even if what follows fails.
            self.shared.update(|retention| files.iter().for_each(|file| retention.log_value(ticket.star, *file, 0)));
        }
        flush.finish(ticket.needed_from, state)?;
        Ok(Some(files))
    }

    fn wait_for_dependencies(&self, turn: u64, last: Option<Spot>) -> io::Result<()> {
        let shared = &*self.shared;
        let points = PausePoints::of(&shared.directory.path);
        while points.is_paused(Point::Snapshot) {
            if shared.is_over() {
                return Err(io::Error::other("the server has stopped during a pause"));
            }
            thread::park_timeout(Duration::from_millis(10));
        }
        let deadline = Clock.now() + TIMEOUT;
        let timed_out = |what| Err(io::Error::new(io::ErrorKind::TimedOut, what));
        if !shared.wait_for(turn, TIMEOUT) {
            return timed_out("the log records that it depends on were not synced in time");
        }
        if last.is_some_and(|last| !shared.wait_for_values(last, || Clock.now() > deadline)) {
            return timed_out("the values that it references were not written in time");
        }
        shared.values.sync().inspect_err(|error| shared.fail("cannot be synced", error))
    }

    /// Makes a file the star's snapshot. Returns false if it was discarded meanwhile.
    fn install(
        &self,
        ticket: Ticket,
        file: NewSnapshot,
        referenced: BTreeSet<u32>,
        index: Option<&IndexTree>,
    ) -> io::Result<bool> {
        let shared = &*self.shared;
        let stat = file.finish(ticket.needed_from)?;
        let mut retention = shared.retention.lock();
        if !retention.accepts(ticket) || shared.has_failed() {
            return Ok(false);
        }
        retention.replacing = Some(ticket.star);
        drop(retention);
        if is_planted("index-removed-before-snapshot") {
            shared.indexes.publish(&shared.directory, ticket.star, index)?;
        }
        shared.directory.publish(Name::Snapshot(ticket.star))?;
        shared.directory.sync().inspect_err(|error| shared.fail("cannot be synced", error))?;
        shared.update(|retention| retention.end_snapshot(ticket, stat, referenced));
        shared.indexes.publish(&shared.directory, ticket.star, index)?;
        Ok(true)
    }

    /// Cleans up after a snapshot, and frees the log files that it has made obsolete.
    fn end(&self, begin: &Begin, installed: io::Result<bool>) {
        let Shared { directory, gauges, .. } = &*self.shared;
        self.shared.retention.lock().replacing = None;
        if !matches!(installed, Ok(true)) {
            // If this fails, the file is removed at the next startup.
            let _ = directory.remove(&directory.new_path_of(Name::Snapshot(begin.ticket.star)));
        }
        if let Err(error) = installed.and_then(|_| self.shared.reclaim()) {
            gauges.retry_at.store((Clock.now() + FAILURE_PAUSE).0, Ordering::Relaxed);
            let directory = directory.path.display();
            warn!(%directory, %error, "cannot write a snapshot or free old log files; the log grows until a later attempt succeeds");
        }
        self.shared.indexes.measure(&self.shared);
        self.shared.advance_generations();
        gauges.snapshots_in_flight.fetch_sub(1, Ordering::AcqRel);
        (self.shared.notify)(Event::Kept);
    }
}
