//! Refreshes the topology periodically, so that a client knows the new servers before the old ones are gone.

use std::{sync::Arc, time::Duration};

use star_core::{Time, network::TcpClient};

use super::{StarClient, directory::Server, servers::ask_status};

/// Each refresh costs a server a connection and a `STATUS`, so this bounds the load from thousands of clients.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);

impl StarClient {
    /// Asks `server` for the topology in the background, at most once per interval.
    #[inline]
    pub(super) fn refresh_if_due(&self, server: &Server, now: Time) {
        if self.inner.refresh.claim(now, INTERVAL) {
            self.spawn_refresh(server.client.addr().to_owned());
        }
    }

    #[cold]
    fn spawn_refresh(&self, addr: String) {
        // On a pooled connection, `STATUS` would move that connection away from the server's reader thread.
        let connection = TcpClient::new(addr.clone(), self.inner.options.network.clone());
        let inner = Arc::downgrade(&self.inner);
        tokio::spawn(async move {
            if let Ok(status) = ask_status(connection).await
                && let Some(inner) = inner.upgrade()
            {
                inner.servers.update_directory(&addr, &status);
            }
        });
    }
}
