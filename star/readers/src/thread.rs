//! The event loop of a reader thread, which serves read requests on client connections that the server hands over to it.
//!
//! It sets up `io_uring` or `epoll`, adopts arriving connections, and hands back those that stall in the middle of a frame.

use std::{
    io,
    sync::{Arc, mpsc},
    time::Duration,
};

use rustix::fd::OwnedFd;
use star_core::{Clock, server::OffloadedConnection, store::ReaderIo};
use tracing::{error, info};

use crate::{Options, clients::Clients, epoll::Epoll, sockets::Sockets, time_slice, uring::Uring};

/// The interval between checks for stalled partial frames.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A thread without clients has nothing to check. A new connection wakes it.
const WAIT_WITHOUT_CLIENTS: Duration = Duration::from_mins(1);

/// Sets up `io_uring` or `epoll`, reports the result on `started`, and serves clients until `arrivals` is closed.
pub(crate) fn start(
    options: &Options,
    wakeup: Arc<OwnedFd>,
    clients: Clients,
    arrivals: &mpsc::Receiver<OffloadedConnection>,
    started: &mpsc::SyncSender<io::Result<ReaderIo>>,
) {
    time_slice::shorten();
    let report = |result| drop(started.send(result));
    if options.io != ReaderIo::Epoll {
        match Uring::new(options.connections_max, Arc::clone(&wakeup)) {
            Ok(sockets) => {
                report(Ok(ReaderIo::IoUring));
                return run(sockets, clients, arrivals);
            }
            Err(error) if options.io == ReaderIo::IoUring => return report(Err(error)),
            Err(error) => info!(%error, "io_uring is unavailable; reader threads use epoll"),
        }
    }
    match Epoll::new(wakeup) {
        Ok(sockets) => {
            report(Ok(ReaderIo::Epoll));
            run(sockets, clients, arrivals);
        }
        Err(error) => report(Err(error)),
    }
}

fn run(mut sockets: impl Sockets, mut clients: Clients, arrivals: &mpsc::Receiver<OffloadedConnection>) {
    let mut checked = Clock.now();
    loop {
        let limit = if clients.is_empty() { WAIT_WITHOUT_CLIENTS } else { STALL_CHECK_INTERVAL };
        if let Err(error) = sockets.wait(limit, &mut |event| clients.on(event)) {
            return error!(%error, "cannot wait for socket events; this reader thread exits and closes its connections");
        }
        loop {
            match arrivals.try_recv() {
                Ok(connection) => clients.adopt(&mut sockets, connection),
                Err(mpsc::TryRecvError::Empty) => break,
                Err(mpsc::TryRecvError::Disconnected) => return,
            }
        }
        let now = Clock.now();
        if now.since(checked) >= STALL_CHECK_INTERVAL {
            checked = now;
            clients.return_stalled();
        }
        clients.serve(&mut sockets);
        clients.record_metrics(now);
    }
}
