//! Starts a server's reader threads, which serve reads from its mapped store.

use std::sync::Arc;

use star_core::{server::OffloadedConnection, store::ReaderIo};
use star_objstore::{MappedStore, Reader};
use star_readers::{Options, Readers};
use tracing::info;

use super::{StartError, journal::Waker};

/// Starts the reader threads. Returns `None` if they are turned off, or if the store cannot be opened for reading.
pub(super) fn start(options: &Options, store: &MappedStore, waker: &Waker) -> Result<Option<Readers>, StartError> {
    if options.io == ReaderIo::Off {
        return Ok(None);
    }
    let reader = match Reader::open(store.path()) {
        Ok(reader) => reader,
        Err(error) => {
            info!(%error, "reader threads are disabled: cannot open the store for reading; the server thread serves all reads");
            return Ok(None);
        }
    };
    let waker = Arc::clone(waker);
    let hand_back = move |connection: OffloadedConnection| {
        if let Some(server) = waker.get() {
            server.take_back(connection);
        }
    };
    Readers::start(options, reader, &store.reads(), Arc::new(hand_back)).map(Some).map_err(StartError::Readers)
}
