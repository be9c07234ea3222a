//! [`Poll`]: one request for the changes of some shards at one server.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    task::{self, Context},
    time::Duration,
};

use star_core::{
    Clock, StarId,
    message::{ChangeBatch, Local, ResponseBody, WatchRequest},
    network::NetworkError,
};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

use crate::{ClientError, directory::Server, feed::unknown_feed, router::Router, servers::Servers};

/// A server whose response is this late is probed, and left if it stays silent for as long again.
const PATIENCE: Duration = Duration::from_millis(500);
/// How late a response may be while its server responds to other requests.
const LATE_MAX: Duration = Duration::from_secs(10);
/// The pause after a failure, which doubles each time, and its bound.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// A request in flight. Dropping it cancels the request.
#[derive(Debug)]
pub(super) struct Poll {
    pub(super) server: Arc<Server>,
    pub(super) stars: Vec<StarId>,
    /// Whether the server waits for a change.
    pub(super) waits: bool,
    task: JoinHandle<Result<ChangeBatch, ClientError>>,
}

impl Poll {
    /// Sends the request. After an error or a gap, the result comes once the client has tried to learn the current members.
    pub(super) fn start(router: &Arc<Router>, server: Arc<Server>, request: WatchRequest, failures: u32) -> Self {
        let stars = request.stars.clone();
        let waits = request.wait_ms > 0;
        let router = Arc::clone(router);
        let asked = Arc::clone(&server);
        let task = tokio::spawn(async move {
            let servers = router.servers();
            let result = send(servers, &asked, request).await;
            match &result {
                Ok(batch) if batch.missed.is_empty() => {}
                Ok(_) => servers.ask_who_serves(&asked, Clock.now() + LATE_MAX).await,
                Err(error) if error.retry() => {
                    sleep((PAUSE_MIN * (1 << failures.min(10))).min(PAUSE_MAX)).await;
                    servers.directory().look_after_silent();
                    servers.reload_addresses();
                    servers.ask_who_serves(&servers.any(), Clock.now() + LATE_MAX).await;
                }
                Err(_) => {}
            }
            result
        });
        Self { server, stars, waits, task }
    }

    /// Returns the result if there is one, and otherwise arranges a wake-up.
    pub(super) fn result(&mut self, context: &mut Context<'_>) -> Option<Result<ChangeBatch, ClientError>> {
        let task::Poll::Ready(result) = Pin::new(&mut self.task).poll(context) else { return None };
        let ended = || NetworkError::broken(self.server.client.addr(), "the runtime of the request has ended");
        Some(result.unwrap_or_else(|_| Err(ended().into())))
    }
}

impl Drop for Poll {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn send(servers: &Servers, server: &Arc<Server>, request: WatchRequest) -> Result<ChangeBatch, ClientError> {
    let wait = Duration::from_millis(request.wait_ms.into());
    let feed = request.feed.as_ref().map(|feed| feed.name.clone());
    let request = Local::Watch(Box::new(request));
    let mut call = pin!(servers.ask_local_within(server, &request, wait + LATE_MAX));
    let response = match timeout(wait, call.as_mut()).await {
        Ok(response) => response,
        Err(_) => server.while_heard(call, PATIENCE).await.unwrap_or_else(|| {
            let waited_ms = (wait + 2 * PATIENCE).as_millis() as u64;
            Err(NetworkError::TimedOut { addr: server.client.addr().to_owned(), waited_ms })
        }),
    };
    match response? {
        ResponseBody::Changes(batch) => Ok(*batch),
        ResponseBody::NotFound if let Some(name) = feed => Err(unknown_feed(&name)),
        ResponseBody::Error(failure) => Err(ClientError::Refused(failure)),
        other => Err(ClientError::unexpected(other)),
    }
}
