//! The loop of a reader thread.

use std::{
    io,
    sync::{Arc, mpsc},
    time::Duration,
};

use rustix::fd::OwnedFd;
use star_core::{Clock, server::Moving, store::ReaderIo};
use tracing::{error, info};

use crate::{Options, clients::Clients, epoll::Epoll, slice, sockets::Sockets, uring::Uring};

/// How often it is looked for requests that do not become whole.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Chooses how to wait for sockets, says so, and works until no more connections can come.
pub(crate) fn begin(
    options: &Options,
    bell: Arc<OwnedFd>,
    clients: Clients,
    arrivals: &mpsc::Receiver<Moving>,
    begun: &mpsc::SyncSender<io::Result<ReaderIo>>,
) {
    slice::shorten();
    let tell = |begins| drop(begun.send(begins));
    if options.io != ReaderIo::Epoll {
        match Uring::new(options.connections_max, Arc::clone(&bell)) {
            Ok(sockets) => {
                tell(Ok(ReaderIo::IoUring));
                return run(sockets, clients, arrivals);
            }
            Err(error) if options.io == ReaderIo::IoUring => return tell(Err(error)),
            Err(error) => info!(%error, "the system does not allow io_uring here: reads go through epoll"),
        }
    }
    match Epoll::new(bell) {
        Ok(sockets) => {
            tell(Ok(ReaderIo::Epoll));
            run(sockets, clients, arrivals);
        }
        Err(error) => tell(Err(error)),
    }
}

fn run(mut sockets: impl Sockets, mut clients: Clients, arrivals: &mpsc::Receiver<Moving>) {
    let mut looked = Clock.now();
    loop {
        if let Err(error) = sockets.wait(LOOK_EVERY, &mut |event| clients.on(event)) {
            return error!(%error, "a reader thread ends, with its connections: the system does not tell it of its sockets");
        }
        loop {
            match arrivals.try_recv() {
                Ok(connection) => clients.adopt(&mut sockets, connection),
                Err(mpsc::TryRecvError::Empty) => break,
                Err(mpsc::TryRecvError::Disconnected) => return,
            }
        }
        let now = Clock.now();
        if now.since(looked) >= LOOK_EVERY {
            looked = now;
            clients.look();
        }
        clients.serve(&mut sockets);
    }
}
