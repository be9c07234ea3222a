//! Waits for a cluster that is stalled when a backup starts.

use std::time::Duration;

use futures_util::future::join_all;
use star::{ClientError, StarClient};
use star_core::{Clock, Time};
use tokio::{net::TcpStream, time};

use crate::{
    args::{ConnectArgs, GlobalArgs},
    connection,
    error::CliError,
    output, settings,
};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the message for the beginning of a stall.
pub(super) fn waiting_message(limit: Duration, error: &ClientError) -> String {
    format!("waiting up to {} for the cluster: {error}", humantime::format_duration(limit))
}

/// One wait for the cluster.
pub(super) struct Wait {
    limit: Duration,
    began: Option<Time>,
}

impl Wait {
    pub(super) fn new(limit: Duration) -> Self {
        Self { limit, began: None }
    }

    /// Connects. If no server accepts connections, it fails at once, because the addresses are then probably wrong.
    pub(super) async fn connect(&mut self, global: &GlobalArgs, args: &ConnectArgs) -> Result<StarClient, CliError> {
        let servers = connection::servers(&global.connect, &settings::load(global)?);
        loop {
            let error = match connection::scanning_client(global, args).await {
                Ok(client) => return Ok(client),
                Err(error) => error,
            };
            let Some(cause) = error.client_error().filter(|cause| may_be_stall(cause)) else { return Err(error) };
            // A stalled server may be restarted during the wait.
            let is_stalled = self.began.is_some() || accepts_connections(&servers).await;
            if !is_stalled || !self.pause(cause).await {
                return Err(error);
            }
        }
    }

    /// Returns when the cluster lists keys, or when waiting cannot help any more.
    pub(super) async fn until_served(&mut self, client: &StarClient) {
        while let Err(error) = client.list("", None, 1).await {
            if !error.retry() || !self.pause(&error).await {
                return;
            }
        }
    }

    /// Waits before another attempt. Returns `false` if the time is over.
    async fn pause(&mut self, error: &ClientError) -> bool {
        let is_first = self.began.is_none();
        if Clock.now().since(*self.began.get_or_insert(Clock.now())) >= self.limit {
            return false;
        }
        if is_first {
            output::note(waiting_message(self.limit, error));
        }
        time::sleep(RETRY_INTERVAL).await;
        true
    }
}

fn may_be_stall(error: &ClientError) -> bool {
    match error {
        ClientError::NoCluster { cause, .. } => !cause.is_refusal(),
        error => error.retry(),
    }
}

/// The kernel also accepts connections for a process that is stopped.
async fn accepts_connections(servers: &[(String, String)]) -> bool {
    let probes = servers.iter().map(|(_, addr)| time::timeout(PROBE_TIMEOUT, TcpStream::connect(addr.as_str())));
    join_all(probes).await.iter().any(|probe| matches!(probe, Ok(Ok(_))))
}
