//! The first attempt of a small SET, without the costs of what only a retry needs.
//!
//! Most writes end here. Any other outcome, and any longer wait, continues in [`super::attempts`] with the same attempt.

use std::{sync::Arc, time::Duration};

use star_core::{
    Clock, Time,
    message::{Request, ResponseBody, frame::FrameKind, from_postcard},
    network::Call,
};
use tokio::time::timeout;

use super::{CasOutcome, StarClient, directory::Server, names::Ticket, outcome, write_route::key_of_small_write};

/// The longest wait here. It delays the detection of a silent server.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// The server that a small write goes to first.
#[derive(Debug)]
pub(super) struct FirstAttempt {
    pub(super) server: Arc<Server>,
    /// The request, if it is sent already.
    pub(super) call: Option<Call>,
}

impl FirstAttempt {
    /// Chooses the server. Returns `None` for any other request, and if the client knows no leader.
    #[inline]
    pub(super) fn new(client: &StarClient, request: &Request, now: Time) -> Option<Self> {
        let key = key_of_small_write(request)?;
        let directory = client.inner.servers.directory();
        directory.look_after_silent();
        Some(Self { server: client.inner.write_route.choose(&directory, key, now)?, call: None })
    }

    /// Gives the write its id, and sends it, as far as that needs no wait.
    #[inline]
    pub(super) fn send<'a>(&mut self, client: &'a StarClient, request: &mut Request, now: Time) -> Option<Ticket<'a>> {
        let ticket = client.inner.servers.names.try_assign(&mut request.body)?;
        client.refresh_if_due(&self.server, now);
        self.call = self.server.client.try_send(request, now);
        Some(ticket)
    }

    /// Returns the outcome if the server reports one soon.
    #[inline]
    pub(super) async fn outcome(&mut self, client: &StarClient) -> Option<CasOutcome> {
        let call = self.call.as_mut()?;
        let options = &client.inner.options;
        let limit = WAIT_MAX.min(options.network.request_timeout).min(options.give_up_after);
        timeout(limit, &mut *call).await.ok()?;
        let (FrameKind::Response, header, _) = call.answer()? else { return None };
        let outcome = outcome(from_postcard::<ResponseBody>(header).ok()?).ok()?;
        let now = Clock.now();
        self.server.health.note_answer(now);
        self.server.health.write_latency.record(now.since(call.began()));
        Some(outcome)
    }
}
