//! Accepts connections, and gives each to the thread that has the fewest.

use std::{net::TcpStream, sync::Arc, time::Duration};

use tokio::{
    net::TcpListener,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
};
use tracing::warn;

/// Further connections wait in the listener's backlog.
const CONNECTIONS_MAX: usize = 4096;
const RETRY_AFTER: Duration = Duration::from_millis(500);

pub(super) struct Accepted {
    pub(super) socket: TcpStream,
    /// Counts the connection for the gateway and for its thread, until it is dropped.
    pub(super) slot: (OwnedSemaphorePermit, Arc<()>),
}

pub(super) async fn run(listener: TcpListener, workers: Vec<mpsc::UnboundedSender<Accepted>>) {
    let workers: Vec<_> = workers.into_iter().map(|worker| (worker, Arc::new(()))).collect();
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = Arc::clone(&slots).acquire_owned().await {
        match listener.accept().await.and_then(|(socket, _)| socket.into_std()) {
            Ok(socket) => {
                let (worker, count) =
                    workers.iter().min_by_key(|(_, count)| Arc::strong_count(count)).expect("there is a worker");
                worker.send(Accepted { socket, slot: (permit, Arc::clone(count)) }).ok();
            }
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                warn!(%error, "cannot accept a connection");
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    }
}
