//! Runs the load generator's clients on one `io_uring`, for closed loops of small requests.
//!
//! With a task and two system calls per request, the load generator is slower than a fast server. That server then wakes up for single
//! requests, and its CPU time per operation reflects the generator's speed instead of its own.

use std::{io, sync::Arc, time::Duration};

use rustix::event::{EventfdFlags, eventfd};
use star_readers::{
    sockets::{Event, Sockets},
    uring::Uring,
};

use crate::{
    BenchError,
    client::{Client, DRAIN_TIMEOUT},
    run::Shared,
    workload::Options,
};

/// The most bytes in flight per client. The ring copies received data once more and cannot wait on a full socket, so larger
/// windows use tasks.
const WINDOW_BYTES_MAX: usize = 16 << 10;
/// The approximate size of a request without its value.
const HEADER_BYTES: usize = 64;
/// The most connections that a ring supports.
const CONNECTIONS_MAX: usize = 1 << 16;
/// How often the thread's other tasks run: progress, signals, and sampling of the servers' CPU time.
const YIELD_EVERY: Duration = Duration::from_millis(1);
/// The timeout of one wait for completions.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// Creates a ring for these clients. Returns `None` if the workload does not suit one, or if `io_uring` is unavailable.
pub(crate) fn open(options: &Options, clients: &[Client]) -> Option<Uring> {
    let connections = clients.iter().map(|client| client.connections.all.len()).sum();
    let suits = options.rate.is_none()
        && (options.read_share <= 0.0 || options.targets.iter().all(|target| target.store.is_none()))
        && options.pipeline.saturating_mul(options.value_bytes + HEADER_BYTES) <= WINDOW_BYTES_MAX
        && connections <= CONNECTIONS_MAX;
    if !suits {
        return None;
    }
    Uring::new(connections, Arc::new(eventfd(0, EventfdFlags::CLOEXEC).ok()?)).ok()
}

/// Runs the clients until their last responses arrive or time out. All clients must have the same number of connections.
pub(crate) async fn run(shared: &Shared, mut sockets: Uring, mut clients: Vec<Client>) -> Result<(), BenchError> {
    let per_client = clients.first().map_or(1, |client| client.connections.all.len());
    for (slot, stream) in clients.iter_mut().flat_map(|client| client.connections.streams.drain(..)).enumerate() {
        let added = sockets.add(slot, stream.into_std().map_err(BenchError::Ring)?);
        added.map_err(|_| BenchError::Ring(io::Error::other("too many sockets; use fewer clients")))?;
    }
    let mut ready: Vec<usize> = (0..clients.len()).collect();
    let mut answers = Vec::new();
    let mut yielded = shared.clock.now();
    loop {
        let now = shared.clock.now();
        for number in ready.drain(..) {
            clients[number].fill_window(now);
            for (connection, slot) in clients[number].connections.all.iter_mut().zip(number * per_client..) {
                let bytes = connection.outgoing()?;
                if !bytes.is_empty() {
                    sockets.send(slot, bytes);
                }
            }
        }
        if now >= shared.counted.end()
            && (now >= shared.counted.end() + DRAIN_TIMEOUT || clients.iter().all(Client::is_idle))
        {
            clients.iter_mut().for_each(Client::leave);
            return Ok(());
        }
        let mut failure = None;
        let mut received_at = None;
        let mut handle_event = |event: Event<'_>| {
            let (Event::Came(slot, _) | Event::Unsent(slot, _) | Event::Over(slot, ..)) = event;
            let client = &mut clients[slot / per_client];
            let connection = &mut client.connections.all[slot % per_client];
            match event {
                Event::Came(_, bytes) => connection.came(bytes, |answer| answers.push(answer))?,
                Event::Unsent(_, bytes) => drop(connection.outgoing()?.splice(..0, bytes.iter().copied())),
                Event::Over(..) => return Err(connection.failed(io::ErrorKind::UnexpectedEof.into())),
            }
            // All events of one wait arrived before the first is reported, so one timestamp serves them all.
            let received_at = *received_at.get_or_insert_with(|| shared.clock.now());
            answers.drain(..).for_each(|answer| client.finish(&answer, received_at));
            ready.push(slot / per_client);
            Ok(())
        };
        let waited = sockets.wait(WAIT_MAX, &mut |event| {
            if failure.is_none() {
                failure = handle_event(event).err();
            }
        });
        waited.map_err(BenchError::Ring)?;
        failure.map_or(Ok(()), Err)?;
        if ready.is_empty() || now.since(yielded) >= YIELD_EVERY {
            yielded = now;
            tokio::task::yield_now().await;
        }
    }
}
