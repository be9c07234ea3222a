//! Gives each new connection to the thread that has the fewest.

use std::{sync::Arc, time::Duration};

use tokio::{net::TcpListener, sync::mpsc};

use crate::http_server::{Acceptor, Connection};

const CONNECTIONS_MAX: usize = 4096;
const RETRY_AFTER: Duration = Duration::from_millis(500);

pub(super) struct Accepted {
    pub(super) connection: Connection,
    /// Counts the connection for its thread, until it is dropped.
    pub(super) thread_count: Arc<()>,
}

pub(super) async fn run(listener: TcpListener, workers: Vec<mpsc::UnboundedSender<Accepted>>) {
    let workers: Vec<_> = workers.into_iter().map(|worker| (worker, Arc::new(()))).collect();
    let acceptor = Acceptor::new(listener, CONNECTIONS_MAX, RETRY_AFTER);
    loop {
        let connection = acceptor.accept().await;
        let (worker, count) =
            workers.iter().min_by_key(|(_, count)| Arc::strong_count(count)).expect("there is a worker");
        worker.send(Accepted { connection, thread_count: Arc::clone(count) }).ok();
    }
}
