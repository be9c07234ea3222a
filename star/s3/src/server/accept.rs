//! Gives each new connection to the thread that has the fewest.

use std::{sync::Arc, time::Duration};

use star_core::memory::Budget;
use tokio::{net::TcpListener, sync::mpsc};

use crate::http_server::{Acceptor, Connection};

/// Beyond a base, the memory budget allows one connection for each so many bytes. That includes its buffers in the kernel.
const BUDGET_BYTES_PER_CONNECTION: u64 = 128 << 10;
const BUDGET_BASE_BYTES: u64 = 128 << 20;
const CONNECTIONS_MIN: u64 = 256;
const CONNECTIONS_MAX: u64 = 4096;
const RETRY_AFTER: Duration = Duration::from_millis(500);

pub(super) struct Accepted {
    pub(super) connection: Connection,
    /// Counts the connection for its thread, until it is dropped.
    pub(super) thread_count: Arc<()>,
}

pub(super) async fn run(listener: TcpListener, workers: Vec<mpsc::UnboundedSender<Accepted>>) {
    let workers: Vec<_> = workers.into_iter().map(|worker| (worker, Arc::new(()))).collect();
    let connections = Budget::current().bytes.saturating_sub(BUDGET_BASE_BYTES) / BUDGET_BYTES_PER_CONNECTION;
    let acceptor = Acceptor::new(listener, connections.clamp(CONNECTIONS_MIN, CONNECTIONS_MAX) as usize, RETRY_AFTER);
    loop {
        let connection = acceptor.accept().await;
        let (worker, count) =
            workers.iter().min_by_key(|(_, count)| Arc::strong_count(count)).expect("there is a worker");
        worker.send(Accepted { connection, thread_count: Arc::clone(count) }).ok();
    }
}
