//! One request at one server after another, until it is answered.

use std::{pin::Pin, sync::Arc, time::Duration};

use star_core::{
    Clock, ErrorCode, FailureKind, Time,
    message::{Request, Response, ResponseBody, frame::FrameKind, from_postcard},
    network::{Call, NetworkError},
    session::random_number,
};
use tokio::{sync::Mutex, time::timeout};

use crate::{
    CasOutcome, ClientError, Options,
    directory::{Attempt, Server},
    health::is_read,
    many, names, outcome,
    router::Router,
    servers::{Servers, is_bulk},
};

/// The last answer, and whether the request may have been done before it.
pub(super) type Outcome = (Result<Response, ClientError>, bool);

/// The pause after a failed attempt, which doubles each time, and its bound.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(1);
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(50);
/// A refused write is sent again only while its deadline is this many pauses away.
const LAST_ATTEMPT_PAUSES: u32 = 6;

/// A request with a large value is sent so often at most after the time for it was up: bytes that moved gave it more.
const BULK_ATTEMPTS_MAX: usize = 8;

/// The longest wait of a [`FirstAttempt`]. It delays the detection of a silent server.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// The first attempt of a small SET, without the costs of what only a retry needs.
///
/// Most writes end here. Any other outcome, and any longer wait, continues in a [`RetryState`] with the same attempt.
#[derive(Debug)]
pub(super) struct FirstAttempt {
    pub(super) server: Arc<Server>,
    /// The request, if it is sent already.
    pub(super) call: Option<Call>,
}

impl FirstAttempt {
    /// Returns the outcome if the server reports one soon.
    #[inline]
    pub(super) async fn outcome(&mut self, options: &Options) -> Option<CasOutcome> {
        let call = self.call.as_mut()?;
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

/// The attempts of one request.
#[derive(Debug)]
pub(super) struct RetryState {
    attempt: Attempt,
    deadline: Time,
    /// Before the next attempt.
    pause: Duration,
    /// How long a server may give no sign of life; doubles with each that gives none, so that a hitch of many servers does not
    /// multiply the requests.
    patience: Duration,
    /// Whether it has a connection to itself.
    alone: bool,
    /// Whether the caller can read an object's chunks instead, if the server has no memory to join them.
    may_read_chunks: bool,
    /// Whether an attempt that has ended may have been applied.
    may_be_done: bool,
    /// The latest refusal and its server, unless that server has failed since.
    refusal: Option<Box<(Arc<Server>, ClientError)>>,
}

impl RetryState {
    pub(super) fn new(servers: &Servers, request: &Request, deadline: Time, may_read_chunks: bool) -> Self {
        let attempt = Attempt { first: servers.pick(), number: 0 };
        let patience = servers.pace.patience(&request.body);
        let alone = is_bulk(request);
        Self {
            attempt,
            deadline,
            pause: PAUSE_MIN,
            patience,
            alone,
            may_read_chunks,
            may_be_done: false,
            refusal: None,
        }
    }

    /// Makes the attempts. The first goes to `preferred`, if there is one, and may be `sent` already.
    pub(super) async fn go(
        mut self,
        router: &Arc<Router>,
        request: &Request,
        mut preferred: Option<&Arc<Server>>,
        mut sent: Option<Call>,
    ) -> Outcome {
        let servers = router.servers();
        let mut blocked_since = None;
        loop {
            let directory = servers.directory();
            directory.look_after_silent();
            let star = request.body.key().and_then(|key| directory.star_of(key));
            let server = preferred.take().unwrap_or_else(|| directory.choose(star, self.attempt));
            let began = Clock.now();
            router.refresh_if_due(server, began);
            let answer = {
                let mut asked = std::pin::pin!(router.try_on(server, request, self.deadline, self.alone, sent.take()));
                let heard = if self.alone {
                    Some(asked.as_mut().await)
                } else {
                    server.while_heard(asked.as_mut(), self.patience).await
                };
                match heard {
                    Some(answer) => answer,
                    None => return self.go_on_elsewhere(router, asked, server, request).await,
                }
            };
            let error = match answer {
                Ok(response) => return (Ok(response), self.may_be_done),
                Err(error) => error,
            };
            if let ClientError::Refused(refusal) = &error
                && self.may_read_chunks
                && refusal.kind == FailureKind::AssemblyRefused
            {
                let text = format!("{}, or read it as a stream", refusal.message);
                return (Err(ClientError::refused(ErrorCode::TooLarge, text)), false);
            }
            if is_bulk(request) && self.attempt.number < BULK_ATTEMPTS_MAX {
                self.deadline = self.deadline + Clock.now().since(began);
            }
            self.may_be_done |= may_have_applied(request, &error);
            // An attempt that the deadline cuts short would turn a clear refusal into an unknown outcome.
            let pauses =
                if error.claims_not_applied() && names::is_write(&request.body) { LAST_ATTEMPT_PAUSES } else { 1 };
            if !error.retry()
                || Clock.now() + pauses * self.pause >= self.deadline
                || router.awaits_operator(&error, star, &mut blocked_since)
            {
                return self.end(server, error);
            }
            self.record(server, &error);
            // An answer may be so large that it takes longer than a request may: alone it is seen to come.
            self.alone |=
                is_read(&request.body) && matches!(&error, ClientError::Network(NetworkError::TimedOut { .. }));
            // A server that refuses refuses at once: the pause keeps a client from spinning through all of them.
            tokio::time::sleep(self.pause).await;
            self.pause = (self.pause * 2).min(PAUSE_MAX);
            self.attempt.number += 1;
            if matches!(error, ClientError::Network(_)) {
                servers.reload_addresses();
                // Whoever is next may know already who leads instead of a server that is gone.
                servers.ask_who_serves(servers.directory().choose(star, self.attempt), self.deadline).await;
            }
        }
    }

    /// The server that was asked gives no sign of life: asks others, and takes the first answer, its own if that comes first. A
    /// write has the same request id everywhere, so it takes effect once.
    async fn go_on_elsewhere(
        mut self,
        router: &Arc<Router>,
        mut asked: Pin<&mut impl Future<Output = Result<Response, ClientError>>>,
        server: &Arc<Server>,
        request: &Request,
    ) -> Outcome {
        let servers = router.servers();
        self.attempt.number += 1;
        self.patience *= 2;
        loop {
            let directory = servers.directory();
            let star = request.body.key().and_then(|key| directory.star_of(key));
            if !directory.choose(star, self.attempt).health.is_silent() {
                break;
            }
            // Nobody answers. To ask once more would only add to what they have to do.
            directory.look_after_silent();
            match timeout(self.patience, asked.as_mut()).await {
                Ok(Ok(response)) => return (Ok(response), true),
                Ok(Err(error)) => {
                    self.may_be_done |= may_have_applied(request, &error);
                    if Clock.now() >= self.deadline {
                        return self.end(server, error);
                    }
                    self.record(server, &error);
                    return self.go_boxed(router, request).await;
                }
                Err(_) => {}
            }
        }
        let denies_write = |error: &ClientError| {
            (error.claims_not_applied() || error.has_code(ErrorCode::Forgotten)) && names::is_write(&request.body)
        };
        let mut elsewhere = self.go_boxed(router, request);
        let (first, (answer, may_be_done)) = tokio::select! {
            first = asked.as_mut() => match first {
                Ok(response) => return (Ok(response), true),
                first => (first, elsewhere.await),
            },
            outcome = &mut elsewhere => match &outcome.0 {
                // Only the first attempt's result can confirm that.
                Err(error) if denies_write(error) => (asked.await, outcome),
                _ => return (outcome.0, true),
            },
        };
        match first {
            Ok(response) => (Ok(response), true),
            Err(error) => {
                let may_be_done = may_be_done || may_have_applied(request, &error);
                let has_reason = matches!((&error, &answer), (ClientError::Refused(_), Err(ClientError::Network(_))));
                (if has_reason { Err(error) } else { answer }, may_be_done)
            }
        }
    }

    /// Apart, and on the heap: what mostly answers at once must not make room for it.
    fn go_boxed<'a>(
        self,
        router: &'a Arc<Router>,
        request: &'a Request,
    ) -> Pin<Box<dyn Future<Output = Outcome> + Send + 'a>> {
        Box::pin(self.go(router, request, None, None))
    }

    /// Records the error of an attempt that is not the last.
    fn record(&mut self, server: &Arc<Server>, error: &ClientError) {
        if let ClientError::Refused(_) = error {
            self.refusal = Some(Box::new((Arc::clone(server), error.clone())));
        } else {
            self.refusal.take_if(|refusal| refusal.0.name == server.name);
        }
    }

    /// Returns the outcome after the last attempt. A server's reason explains more than the absence of another server, or than
    /// the timeout of an attempt that had only the rest of the time.
    fn end(self, server: &Server, last: ClientError) -> Outcome {
        let error = match (last, self.refusal) {
            (ClientError::Network(NetworkError::TimedOut { .. }), Some(refusal)) => refusal.1,
            (ClientError::Network(error), Some(refusal)) if error.retry() && refusal.0.name != server.name => refusal.1,
            (last, _) => last,
        };
        (Err(error), self.may_be_done)
    }
}

/// Returns whether an attempt that ended with this error may have applied the request, or a part of it.
fn may_have_applied(request: &Request, error: &ClientError) -> bool {
    error.has_unknown_outcome() || (matches!(error, ClientError::Refused(_)) && many::has_text_id(&request.body))
}

/// How long a write is retried if it lacks space. Meanwhile, other writes end, and the servers delete unreferenced chunks.
const NO_SPACE_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest pause between attempts. Pauses are random, so that competing clients do not collide again.
const NO_SPACE_PAUSE_MS_MAX: u64 = 200;

/// The writes of one client that were refused for lack of space. In a small store, the writes in flight may be all that is in the way.
///
/// They retry one at a time, because concurrent ones would take each other's space.
#[derive(Debug, Default)]
pub(crate) struct RetryQueue {
    /// When a write last failed in spite of its retries. Those that were queued behind it then make only one more attempt.
    failed_at: Mutex<Option<Time>>,
}

fn lacks_space<T>(result: &Result<T, ClientError>) -> bool {
    result.as_ref().is_err_and(|error| error.has_code(ErrorCode::NoSpace))
}

impl RetryQueue {
    pub(crate) async fn run<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let result = attempt().await;
        if !lacks_space(&result) {
            return result;
        }
        let refused_at = Clock.now();
        let mut failed_at = self.failed_at.lock().await;
        if *failed_at > Some(refused_at) {
            drop(failed_at);
            return attempt().await;
        }
        let deadline = Clock.now() + NO_SPACE_TIMEOUT;
        loop {
            let result = attempt().await;
            if !lacks_space(&result) || Clock.now() >= deadline {
                *failed_at = result.is_err().then(|| Clock.now());
                return result;
            }
            tokio::time::sleep(Duration::from_millis(random_number() % NO_SPACE_PAUSE_MS_MAX)).await;
        }
    }
}
