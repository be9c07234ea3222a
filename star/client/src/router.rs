//! [`Router`]: sends a client's requests to the right servers, under ids that make their retries safe.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use star_core::{
    Clock, ErrorCode, FailureKind, Key, RequestId, StarId, Time, Version,
    message::{Condition, ObjectRequest, ObjectResponse, ReadPart, Request, RequestBody, Response, ResponseBody},
    network::{Call, NetworkError, TcpClient},
    store::Encoding,
};
use tokio::task::JoinSet;

use crate::{
    CasOutcome, ClientError, Options,
    attempts::{FirstAttempt, Outcome, PAUSE_MAX, RetryQueue, RetryState},
    directory::Server,
    health::is_read,
    many,
    names::{self, Ticket},
    objects::{Pacer, replaced},
    outcome,
    servers::{Servers, ask_status, is_bulk, understand},
    throttle::Throttle,
    write_route::{WriteRoute, key_of_small_write},
};

/// Each refresh costs a server a connection and a `STATUS`, so this bounds the load from thousands of clients.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// How long a request is still retried if only an operator can make it succeed.
/// The client's copy of the cluster's state may be older than a repair.
const RETRY_FOR: Duration = Duration::from_secs(2);

/// The state that the clones of a client share: the servers, the choice among them, and the queues of requests that must wait.
#[derive(Debug)]
pub(crate) struct Router {
    servers: Servers,
    options: Options,
    write_route: WriteRoute,
    refresh: Throttle,
    no_space: RetryQueue,
    /// A queue of its own, so that writes that free space do not wait behind those that need it.
    no_space_in_reserve: RetryQueue,
    pacer: Pacer,
}

impl Router {
    pub(crate) fn new(servers: Servers, options: Options) -> Self {
        let write_route = WriteRoute::new(servers.pick());
        let refresh = Throttle::due_at(Clock.now() + REFRESH_INTERVAL);
        let (no_space, no_space_in_reserve, pacer) = Default::default();
        Self { servers, options, write_route, refresh, no_space, no_space_in_reserve, pacer }
    }

    #[inline]
    pub(crate) fn servers(&self) -> &Servers {
        &self.servers
    }

    #[inline]
    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    /// Returns the queue of the writes that lack space.
    pub(crate) fn no_space(&self) -> &RetryQueue {
        &self.no_space
    }

    /// Returns the queue of the writes that lack space even in the reserve.
    pub(crate) fn no_space_in_reserve(&self) -> &RetryQueue {
        &self.no_space_in_reserve
    }

    pub(crate) fn pacer(&self) -> &Pacer {
        &self.pacer
    }

    /// Sends a request until it succeeds or its time is up. An unnamed write gets a request id first.
    pub(crate) async fn call(self: &Arc<Self>, mut request: Request) -> Result<Response, ClientError> {
        let deadline = Clock.now() + self.options.give_up_after;
        match request.body.request_id_mut() {
            Some(RequestId::Unnamed) => self.write_unnamed(request, deadline, None, None).await.0,
            _ => self.call_named(&request, deadline, None).await.0,
        }
    }

    /// Returns the number of shards. Waits for the cluster's first view, if the client has connected before it.
    pub(crate) async fn wait_for_shards(&self) -> Result<u16, ClientError> {
        let deadline = Clock.now() + self.options.give_up_after;
        while self.servers.star_count().is_err() && Clock.now() < deadline {
            tokio::time::sleep(PAUSE_MAX).await;
            self.servers.ask_who_serves(&self.servers.any(), deadline).await;
        }
        self.servers.star_count()
    }

    /// Sends a plain SET.
    pub(crate) async fn write_value(
        self: &Arc<Self>,
        key: Key,
        value: Bytes,
        encoding: Encoding,
        condition: Condition,
    ) -> Result<CasOutcome, ClientError> {
        let body = RequestBody::Set { key, encoding, condition, request_id: RequestId::Unnamed };
        let mut request = Request { body, value };
        let began = Clock.now();
        let mut first = self.first_attempt(&request, began);
        let ticket = first.as_mut().and_then(|first| self.send_first(first, &mut request, began));
        if let Some(first) = &mut first
            && let Some(outcome) = first.outcome(&self.options).await
        {
            return Ok(outcome);
        }
        let deadline = began + self.options.give_up_after;
        outcome(Box::pin(self.write_unnamed(request, deadline, ticket, first)).await.0?.body)
    }

    /// Chooses the server of a small write. Returns `None` for any other request, and if the client knows no leader.
    #[inline]
    fn first_attempt(&self, request: &Request, now: Time) -> Option<FirstAttempt> {
        let key = key_of_small_write(request)?;
        let directory = self.servers.directory();
        directory.look_after_silent();
        Some(FirstAttempt { server: self.write_route.choose(&directory, key, now)?, call: None })
    }

    /// Gives the write its id, and sends it, as far as that needs no wait.
    #[inline]
    fn send_first<'a>(
        self: &'a Arc<Self>,
        first: &mut FirstAttempt,
        request: &mut Request,
        now: Time,
    ) -> Option<Ticket<'a>> {
        let ticket = self.servers.names.try_assign(&mut request.body)?;
        self.refresh_if_due(&first.server, now);
        first.call = first.server.client.try_send(request, now);
        Some(ticket)
    }

    /// Sends a write under a new request id. If a shard refuses this client's id, sends the refused parts again under the offered one.
    ///
    /// With a `ticket`, the write has its first id already.
    pub(crate) async fn write_unnamed(
        self: &Arc<Self>,
        mut request: Request,
        mut deadline: Time,
        mut ticket: Option<Ticket<'_>>,
        mut first: Option<FirstAttempt>,
    ) -> Outcome {
        let names = &self.servers.names;
        let mut batch = many::ResentBatch::default();
        let mut large_since = is_bulk(&request).then(|| Clock.now());
        loop {
            let _ticket = match ticket.take() {
                Some(ticket) => ticket,
                None => match names.assign(&mut request.body, deadline).await {
                    Ok(ticket) => ticket,
                    Err(error) => return (Err(error), false),
                },
            };
            let outcome = self.call_named(&request, deadline, first.take()).await;
            if let Some(began) = large_since.take() {
                // The time that a large value has taken on a slow link does not count against the second attempt.
                deadline = deadline + Clock.now().since(began);
            }
            if !names.renew(&mut request.body, &outcome, deadline) {
                return match outcome {
                    (Ok(response), may_be_done) => (Ok(batch.finish(response)), may_be_done),
                    (Err(error), true) => (Err(error.with_unknown_outcome()), true),
                    refused => refused,
                };
            }
            if let Ok(response) = outcome.0 {
                batch.keep_refused(&mut request, response);
            }
        }
    }

    /// Sends a request as it is; says, too, whether it may have been done before its last answer.
    pub(crate) async fn call_named(
        self: &Arc<Self>,
        request: &Request,
        deadline: Time,
        first: Option<FirstAttempt>,
    ) -> Outcome {
        let (answer, may_be_done) = self.call_with_retries(request, deadline, false, first).await;
        match answer {
            Ok(response) if many::is_refused_in_part(&response.body) => {
                let (answer, part_may_be_done) = self.ask_again_for_parts(request, response, deadline).await;
                (answer, may_be_done || part_may_be_done)
            }
            answer => (answer, may_be_done),
        }
    }

    /// Sends the parts that were refused for a passing reason again, each by itself and under its own name. Says, too,
    /// whether one of them may have been done before its last answer.
    async fn ask_again_for_parts(
        self: &Arc<Self>,
        request: &Request,
        refused: Response,
        deadline: Time,
    ) -> (Result<Response, ClientError>, bool) {
        let mut may_be_done = false;
        let mut answers = match many::split(refused) {
            Ok(answers) => answers,
            Err(error) => return (Err(error), may_be_done),
        };
        let mut again = JoinSet::new();
        for (place, single) in many::singles(request).into_iter().enumerate() {
            let Some(code) =
                answers.get(place).and_then(|answer| many::passing(&answer.body)).map(|failure| failure.code)
            else {
                continue;
            };
            may_be_done |= code == ErrorCode::Unfinished;
            let router = Arc::clone(self);
            again.spawn(async move { (place, router.call_whole(&single, deadline).await) });
        }
        while let Some(done) = again.join_next().await {
            let (place, (answer, part_may_be_done)) = done.expect("request tasks neither panic nor are aborted");
            may_be_done |= part_may_be_done;
            answers[place] = match answer {
                Ok(answer) => answer,
                Err(ClientError::Refused(failure)) => ResponseBody::Error(failure).into(),
                Err(error) => return (Err(error), may_be_done),
            };
        }
        (Ok(many::joined(answers)), may_be_done)
    }

    /// Sends a request with retries, but leaves its refused parts to the caller.
    pub(crate) fn call_whole(self: &Arc<Self>, request: &Request, deadline: Time) -> impl Future<Output = Outcome> {
        self.call_with_retries(request, deadline, false, None)
    }

    /// Sends a GET. Returns `TOO_LARGE` at once if the server has no memory now to join the object's chunks.
    pub(crate) async fn get_unless_large(self: &Arc<Self>, key: Key) -> Result<Response, ClientError> {
        let deadline = Clock.now() + self.options.give_up_after;
        self.call_with_retries(&RequestBody::Get { key }.into(), deadline, true, None).await.0
    }

    /// Sends a request until it succeeds or its time is up. Continues `first`, if there is one.
    async fn call_with_retries(
        self: &Arc<Self>,
        request: &Request,
        deadline: Time,
        may_read_chunks: bool,
        first: Option<FirstAttempt>,
    ) -> Outcome {
        let retries = RetryState::new(&self.servers, request, deadline, may_read_chunks);
        let now = Clock.now();
        let first = first.or_else(|| self.first_attempt(request, now));
        let preferred = first.as_ref().map(|first| Arc::clone(&first.server));
        let sent = first.and_then(|first| first.call);
        let began = sent.as_ref().map_or(now, Call::began);
        let outcome = retries.go(self, request, preferred.as_ref(), sent).await;
        // Retries count against the first server. A final refusal may be quick at any server.
        if let Some(server) = preferred.filter(|_| outcome.0.as_ref().err().is_none_or(ClientError::retry)) {
            server.health.write_latency.record(Clock.now().since(began));
        }
        if is_read(&request.body) && !is_bulk(request) && outcome.0.is_ok() {
            self.servers.pace.note(Clock.now().since(began));
        }
        match outcome {
            (Err(error), true) if names::is_write(&request.body) => (Err(error.with_unknown_outcome()), true),
            outcome => outcome,
        }
    }

    pub(crate) async fn try_once(
        &self,
        server: &Server,
        request: &Request,
        deadline: Time,
    ) -> Result<Response, ClientError> {
        self.try_on(server, request, deadline, is_bulk(request), None).await
    }

    pub(crate) async fn try_on(
        &self,
        server: &Server,
        request: &Request,
        deadline: Time,
        alone: bool,
        sent: Option<Call>,
    ) -> Result<Response, ClientError> {
        let servers = &self.servers;
        let response = match sent {
            Some(call) => {
                let limit = servers.limit(deadline.since(call.began()));
                understand(server, server.client.finish(call, limit).await)
            }
            None => servers.call_on(server, request, deadline.since(Clock.now()), alone).await,
        }?;
        let refusal = match response.body {
            ResponseBody::Error(failure) => failure,
            // A part of such a request has no name by which it could be sent again alone.
            ResponseBody::Many(ref entries) if many::has_text_id(&request.body) => match many::passing_refusal(entries)
            {
                Some(failure) => failure,
                None => return Ok(response),
            },
            _ => return Ok(response),
        };
        if refusal.kind == FailureKind::KeyRequired && self.options.network.credentials.is_present() {
            // The connection is older than the key folder. The next one uses it.
            return Err(NetworkError::broken(server.client.addr(), refusal.message).into());
        }
        if refusal.code == ErrorCode::NotServing {
            self.servers.ask_who_serves(server, deadline).await;
        }
        Err(ClientError::Refused(refusal))
    }

    /// Sends a read. Returns `None` if the key has no object.
    pub(crate) async fn read_object(
        self: &Arc<Self>,
        key: &Key,
        part: ReadPart,
        if_version: Option<Version>,
    ) -> Result<Option<(ObjectResponse, Bytes)>, ClientError> {
        let response = self.call(ObjectRequest::Read { key: key.clone(), part, if_version }.into()).await?;
        match response.body {
            ResponseBody::Object(body) => Ok(Some((*body, response.value))),
            ResponseBody::NotFound => Ok(None),
            ResponseBody::Conflict { .. } => Err(replaced(key)),
            other => Err(ClientError::unexpected(other)),
        }
    }

    /// Sends a `Put` or a `Hold`, and asks for the reserve if it is refused for lack of space.
    pub(crate) async fn call_with_reserve(
        self: &Arc<Self>,
        request: ObjectRequest,
        value: Bytes,
    ) -> Result<Response, ClientError> {
        let attempt = || async {
            match self.call(request.clone().using_reserve(false).with_value(value.clone())).await {
                Err(error) if error.has_code(ErrorCode::NoSpace) => {
                    self.call(request.clone().using_reserve(true).with_value(value.clone())).await
                }
                result => result,
            }
        };
        self.no_space_in_reserve.run(attempt).await
    }

    /// Asks `server` for the topology in the background, at most once per interval. So the client knows the new servers before
    /// the old ones are gone.
    #[inline]
    pub(crate) fn refresh_if_due(self: &Arc<Self>, server: &Server, now: Time) {
        if self.refresh.claim(now, REFRESH_INTERVAL) {
            self.spawn_refresh(server.client.addr().to_owned());
        }
    }

    #[cold]
    fn spawn_refresh(self: &Arc<Self>, addr: String) {
        // On a pooled connection, `STATUS` would move that connection away from the server's reader thread.
        let connection = TcpClient::new(addr.clone(), self.options.network.clone());
        let router = Arc::downgrade(self);
        tokio::spawn(async move {
            if let Ok(status) = ask_status(connection).await
                && let Some(router) = router.upgrade()
            {
                router.servers.update_directory(&addr, &status);
            }
        });
    }

    /// Returns whether a request has been refused for a while, because the journal of the only server is damaged.
    ///
    /// `star` is `None` for a request about several stars. `since` belongs to the request, and begins as `None`.
    #[cold]
    pub(crate) fn awaits_operator(&self, error: &ClientError, star: Option<StarId>, since: &mut Option<Time>) -> bool {
        let is_blocked = error.has_code(ErrorCode::NotServing)
            && self.servers.directory().cluster.as_ref().is_some_and(|cluster| {
                let mut views = cluster.stars.iter().filter(|view| star.is_none_or(|star| view.star == star));
                views.any(|view| cluster.awaits_operator(view))
            });
        let now = Clock.now();
        *since = is_blocked.then(|| since.unwrap_or(now));
        since.is_some_and(|since| now.since(since) >= RETRY_FOR)
    }
}
