//! Drives closed loops of small requests through `io_uring`.
//!
//! With a task and two system calls for each request, the load is slower than a fast server. That server then wakes up for single
//! requests, and its CPU time per operation shows the speed of the load.

use std::{io, sync::Arc, time::Duration};

use rustix::event::{EventfdFlags, eventfd};
use star_readers::{
    sockets::{Event, Sockets},
    uring::Uring,
};

use crate::{
    BenchError,
    client::{Client, PATIENCE},
    run::Shared,
    workload::Options,
};

/// A ring copies what comes in once more, and cannot wait for a full socket. So larger windows go through tasks.
const WINDOW_BYTES_MAX: usize = 16 << 10;
/// About what a request has beside its value.
const HEAD_BYTES: usize = 64;
/// The most connections that a ring takes.
const CONNECTIONS_MAX: usize = 1 << 16;
/// How often the thread's other tasks run: progress, signals, and what counts the servers' CPU time.
const YIELD_EVERY: Duration = Duration::from_millis(1);
/// The longest wait while no answer comes.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// A ring for these clients; `None` if the load does not suit one, or the system allows none.
pub(crate) fn open(options: &Options, clients: &[Client]) -> Option<Uring> {
    let connections = clients.iter().map(|client| client.connections.all.len()).sum();
    let suits = options.rate.is_none()
        && (options.read_share <= 0.0 || options.targets.iter().all(|target| target.store.is_none()))
        && options.pipeline.saturating_mul(options.value_bytes + HEAD_BYTES) <= WINDOW_BYTES_MAX
        && connections <= CONNECTIONS_MAX;
    if !suits {
        return None;
    }
    Uring::new(connections, Arc::new(eventfd(0, EventfdFlags::CLOEXEC).ok()?)).ok()
}

/// Runs the clients until all have their last answers. Each of them has the same number of connections.
pub(crate) async fn run(shared: &Shared, mut sockets: Uring, mut clients: Vec<Client>) -> Result<(), BenchError> {
    let each = clients.first().map_or(1, |client| client.connections.all.len());
    for (place, stream) in clients.iter_mut().flat_map(|client| client.connections.streams.drain(..)).enumerate() {
        let added = sockets.add(place, stream.into_std().map_err(BenchError::Ring)?);
        added.map_err(|_| BenchError::Ring(io::Error::other("it takes no more sockets; use fewer clients")))?;
    }
    let mut due: Vec<usize> = (0..clients.len()).collect();
    let (mut answers, mut yielded) = (Vec::new(), shared.clock.now());
    loop {
        let now = shared.clock.now();
        for number in due.drain(..) {
            clients[number].fill_window(now);
            for (connection, place) in clients[number].connections.all.iter_mut().zip(number * each..) {
                let bytes = connection.outgoing();
                if !bytes.is_empty() {
                    sockets.send(place, bytes);
                }
            }
        }
        if now >= shared.end && (now >= shared.end + PATIENCE || clients.iter().all(Client::is_idle)) {
            clients.iter_mut().for_each(Client::leave);
            return Ok(());
        }
        let (mut failure, mut came) = (None, None);
        let mut take = |event: Event<'_>| {
            let (Event::Came(place, _) | Event::Unsent(place, _) | Event::Over(place, ..)) = event;
            let client = &mut clients[place / each];
            let connection = &mut client.connections.all[place % each];
            match event {
                Event::Came(_, bytes) => connection.came(bytes, |answer| answers.push(answer))?,
                Event::Unsent(_, bytes) => drop(connection.outgoing().splice(..0, bytes.iter().copied())),
                Event::Over(..) => return Err(connection.failed(io::ErrorKind::UnexpectedEof.into())),
            }
            // All that one wait tells of had come before it tells of the first.
            let came = *came.get_or_insert_with(|| shared.clock.now());
            answers.drain(..).for_each(|answer| client.finish(&answer, came));
            due.push(place / each);
            Ok(())
        };
        let waited = sockets.wait(WAIT_MAX, &mut |event| {
            if failure.is_none() {
                failure = take(event).err();
            }
        });
        waited.map_err(BenchError::Ring)?;
        failure.map_or(Ok(()), Err)?;
        if due.is_empty() || now.since(yielded) >= YIELD_EVERY {
            yielded = now;
            tokio::task::yield_now().await;
        }
    }
}
