//! The thread that writes snapshot files. It installs each by an atomic rename once the log records and values that it depends on are
//! durable, and then frees obsolete log files.

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, atomic::Ordering, mpsc::Receiver},
    time::Duration,
};

use star_core::Clock;
use tracing::warn;

use crate::{Event, directory::Name, retention::Ticket, shared::Shared, snapshot::NewSnapshot, value_log::Spot};

/// How long a finished snapshot waits for its turn and its values to be written.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The pause after a failed snapshot, before an urgent one begins.
const FAILURE_PAUSE: Duration = Duration::from_millis(500);

/// A part of a snapshot.
#[derive(Debug)]
#[non_exhaustive]
pub enum Piece {
    /// More objects, each encoded by [`Entry::write`](crate::Entry::write).
    Objects(Vec<u8>),
    /// The end: the value files that the snapshot references, and the last location in them.
    End(BTreeSet<u32>, Option<Spot>),
    /// The snapshot is abandoned.
    Abandoned,
}

pub(crate) enum Command {
    Begin { ticket: Ticket, state: Vec<u8>, turn: u64 },
    Piece(Piece),
}

struct InFlight {
    ticket: Ticket,
    turn: u64,
    /// After an error the remaining pieces are ignored.
    file: io::Result<NewSnapshot>,
}

pub(crate) struct SnapshotWriter {
    shared: Arc<Shared>,
    in_flight: Option<InFlight>,
}

impl SnapshotWriter {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, in_flight: None }
    }

    /// Runs until the engine is dropped.
    pub(crate) fn run(mut self, commands: &Receiver<Command>) {
        for command in commands {
            match command {
                Command::Begin { ticket, state, turn } => {
                    self.end(None);
                    // This takes an inode from the ballast if necessary, and does not wait for one.
                    let file =
                        self.shared.retry(|| true, || NewSnapshot::begin(&self.shared.directory, ticket.star, &state));
                    self.in_flight = Some(InFlight { ticket, turn, file });
                }
                Command::Piece(Piece::Objects(objects)) => {
                    self.shared.gauges.snapshot_waits.fetch_sub(objects.len() as u64, Ordering::Relaxed);
                    if let Some(InFlight { file, .. }) = &mut self.in_flight
                        && let Some(error) = file.as_mut().ok().and_then(|file| file.add_objects(&objects).err())
                    {
                        *file = Err(error);
                    }
                    self.wake_if_urgent();
                }
                Command::Piece(Piece::End(referenced, last)) => self.end(Some((referenced, last))),
                Command::Piece(Piece::Abandoned) => self.end(None),
            }
        }
    }

    fn wake_if_urgent(&self) {
        if self.shared.gauges.has_urgent.load(Ordering::Relaxed) {
            (self.shared.notify)(Event::Kept);
        }
    }

    /// Installs the snapshot in flight with these values, or abandons it.
    fn end(&mut self, values: Option<(BTreeSet<u32>, Option<Spot>)>) {
        let Some(in_flight) = self.in_flight.take() else { return };
        let Shared { directory, gauges, .. } = &*self.shared;
        let name = Name::Snapshot(in_flight.ticket.star);
        let was_urgent = gauges.has_urgent.load(Ordering::Relaxed);
        let installed = values.map_or(Ok(false), |(referenced, last)| self.install(in_flight, referenced, last));
        self.shared.retention.lock().replacing = None;
        if !matches!(installed, Ok(true)) {
            // If this fails, the file is removed at the next startup.
            let _ = directory.remove(&directory.new_path_of(name));
        }
        if let Err(error) = installed.and_then(|_| self.shared.reclaim()) {
            gauges.retry_at.store((Clock.now() + FAILURE_PAUSE).0, Ordering::Relaxed);
            let directory = directory.path.display();
            warn!(%directory, %error, "cannot write a snapshot or free old log files; the log grows until a later attempt succeeds");
        }
        gauges.snapshots_in_flight.fetch_sub(1, Ordering::AcqRel);
        if was_urgent {
            (self.shared.notify)(Event::Kept);
        }
    }

    /// Makes a snapshot durable, after everything that it depends on. Returns false if it was discarded meanwhile.
    fn install(&self, in_flight: InFlight, referenced: BTreeSet<u32>, last: Option<Spot>) -> io::Result<bool> {
        let InFlight { ticket, turn, file } = in_flight;
        let shared = &*self.shared;
        let file = file?;
        let deadline = Clock.now() + TIMEOUT;
        if !shared.wait_for(turn, TIMEOUT) {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the log records that it depends on were not synced in time",
            ));
        }
        if last.is_some_and(|last| !shared.wait_for_values(last, || Clock.now() > deadline)) {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the values that it references were not written in time",
            ));
        }
        shared.values.sync().inspect_err(|error| shared.fail("cannot be synced", error))?;
        let stat = file.finish(ticket.needed_from)?;
        let mut retention = shared.retention.lock();
        if !retention.accepts(ticket) || shared.has_failed() {
            return Ok(false);
        }
        retention.replacing = Some(ticket.star);
        drop(retention);
        shared.directory.publish(Name::Snapshot(ticket.star))?;
        shared.directory.sync().inspect_err(|error| shared.fail("cannot be synced", error))?;
        shared.update(|retention| retention.end_snapshot(ticket, stat, referenced));
        Ok(true)
    }
}
