//! The thread that writes snapshots, and removes what the log has from before them.

use std::{
    io,
    sync::{Arc, atomic::Ordering, mpsc::Receiver},
    time::Duration,
};

use tracing::{info, warn};

use crate::{
    engine::{Event, Piece, Shared},
    files::{INCOMPLETE, remove, sync_directory},
    snapshot::Writing,
};

/// How long the log may take to come to where a snapshot belongs.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) struct SnapshotWriter {
    shared: Arc<Shared>,
    /// The snapshot under way, the turn that it belongs to, and from where on the log is needed with it.
    writing: Option<(Writing, u64, u64)>,
    /// A sync of values has failed, so no later snapshot may replace the log.
    has_failed: bool,
}

impl SnapshotWriter {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, writing: None, has_failed: false }
    }

    /// Works until nothing more comes.
    pub(crate) fn run(mut self, pieces: &Receiver<Piece>) {
        for piece in pieces {
            let is_last = matches!(piece, Piece::End(..) | Piece::GivenUp);
            if let Err(error) = self.take(piece) {
                // What comes of it still is ignored.
                self.writing = None;
                let directory = self.shared.options.directory.display();
                warn!(%directory, %error, "a snapshot cannot be written: the log stays longer, until the next one");
            }
            if is_last {
                self.shared.is_taking.store(false, Ordering::Release);
            }
        }
    }

    fn take(&mut self, piece: Piece) -> io::Result<()> {
        let directory = &self.shared.options.directory;
        match piece {
            Piece::Begin { .. } if self.has_failed => {}
            Piece::Begin { star, state, turn, needed_from } => {
                self.writing = Some((Writing::begin(directory, star, &state)?, turn, needed_from));
            }
            Piece::Objects(objects) => {
                self.shared.snapshot_waits.fetch_sub(objects.len() as u64, Ordering::Relaxed);
                if let Some((writing, ..)) = &mut self.writing {
                    writing.add(&objects)?;
                }
            }
            Piece::GivenUp => self.writing = None,
            Piece::End(named, last) => {
                let Some((writing, turn, needed_from)) = self.writing.take() else { return Ok(()) };
                if !self.shared.wait_for(turn, PATIENCE) {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "the log does not come to it"));
                }
                let values = &self.shared.values;
                if !last.is_none_or(|last| values.wait_for(last, PATIENCE)) {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "the values that it names are not written"));
                }
                if let Err(error) = values.sync() {
                    self.has_failed = true;
                    (self.shared.tell)(Event::Failed(format!(
                        "a value file in {} cannot be synced: {error}. The server stops, because the kernel may have dropped \
                         the data. Check the kernel's log for disk errors, then start the server again",
                        directory.display()
                    )));
                    return Ok(());
                }
                let star = writing.star;
                let bytes = writing.finish(directory, needed_from)?;
                let mut files = self.shared.files.lock();
                files.has_snapshot(star, needed_from, bytes, named);
                if self.shared.is_incomplete.load(Ordering::Acquire) && files.without_snapshot().is_none() {
                    remove(directory.join(INCOMPLETE))?;
                    sync_directory(directory)?;
                    self.shared.is_incomplete.store(false, Ordering::Release);
                    info!(directory = %directory.display(), "everything that the store held is in the journal now");
                }
                let unneeded = files.free()?;
                // Writes go on meanwhile.
                drop(files);
                unneeded.iter().try_for_each(remove)?;
            }
        }
        Ok(())
    }
}
