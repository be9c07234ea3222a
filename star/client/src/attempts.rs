//! One request at one server after another, until it is answered.

use std::{pin::Pin, sync::Arc, time::Duration};

use star_core::{
    Clock, ErrorCode, FailureKind, Key, Time,
    message::{Request, RequestBody, Response, ResponseBody},
    network::{Call, NetworkError},
};
use tokio::time::timeout;

use super::{
    ClientError, PAUSE_MAX, PAUSE_MIN, StarClient,
    directory::{Attempt, Server},
    exchange::understand,
    first_attempt::FirstAttempt,
    health::is_read,
    many, names,
    servers::is_bulk,
};

/// The last answer, and whether the request may have been done before it.
pub(super) type Outcome = (Result<Response, ClientError>, bool);

/// A request with a large value is sent so often at most after the time for it was up: bytes that moved gave it more.
const BULK_ATTEMPTS_MAX: usize = 8;

/// Where a request has come.
#[derive(Debug)]
struct Course {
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

impl Course {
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

impl StarClient {
    /// The same for a request of which parts may be refused.
    pub(super) fn call_whole(&self, request: &Request, deadline: Time) -> impl Future<Output = Outcome> {
        self.call_with_retries(request, deadline, false, None)
    }

    /// Sends a GET. Returns `TOO_LARGE` at once if the server has no memory now to join the object's chunks.
    pub(super) async fn get_unless_large(&self, key: Key) -> Result<Response, ClientError> {
        let deadline = Clock.now() + self.inner.options.give_up_after;
        self.call_with_retries(&RequestBody::Get { key }.into(), deadline, true, None).await.0
    }

    /// Sends a request until it succeeds or its time is up. Continues `first`, if there is one.
    pub(super) async fn call_with_retries(
        &self,
        request: &Request,
        deadline: Time,
        may_read_chunks: bool,
        first: Option<FirstAttempt>,
    ) -> Outcome {
        let attempt = Attempt { first: self.inner.servers.pick(), number: 0 };
        let patience = self.inner.servers.pace.patience(&request.body);
        let alone = is_bulk(request);
        let course = Course {
            attempt,
            deadline,
            pause: PAUSE_MIN,
            patience,
            alone,
            may_read_chunks,
            may_be_done: false,
            refusal: None,
        };
        let now = Clock.now();
        let first = first.or_else(|| FirstAttempt::new(self, request, now));
        let preferred = first.as_ref().map(|first| Arc::clone(&first.server));
        let sent = first.and_then(|first| first.call);
        let began = sent.as_ref().map_or(now, Call::began);
        let outcome = self.go(request, course, preferred.as_ref(), sent).await;
        // Retries count against the first server. A final refusal may be quick at any server.
        if let Some(server) = preferred.filter(|_| outcome.0.as_ref().err().is_none_or(ClientError::retry)) {
            server.health.write_latency.record(Clock.now().since(began));
        }
        if is_read(&request.body) && !is_bulk(request) && outcome.0.is_ok() {
            self.inner.servers.pace.note(Clock.now().since(began));
        }
        match outcome {
            (Err(error), true) if names::is_write(&request.body) => (Err(error.with_unknown_outcome()), true),
            outcome => outcome,
        }
    }

    /// Makes the attempts. The first goes to `preferred`, if there is one, and may be `sent` already.
    async fn go(
        &self,
        request: &Request,
        mut course: Course,
        mut preferred: Option<&Arc<Server>>,
        mut sent: Option<Call>,
    ) -> Outcome {
        let servers = &self.inner.servers;
        let mut blocked_since = None;
        loop {
            let directory = servers.directory();
            directory.look_after_silent();
            let star = request.body.key().and_then(|key| directory.star_of(key));
            let server = preferred.take().unwrap_or_else(|| directory.choose(star, course.attempt));
            let began = Clock.now();
            self.refresh_if_due(server, began);
            let answer = {
                let mut asked =
                    std::pin::pin!(self.try_on(server, request, course.deadline, course.alone, sent.take()));
                let heard = if course.alone {
                    Some(asked.as_mut().await)
                } else {
                    server.while_heard(asked.as_mut(), course.patience).await
                };
                match heard {
                    Some(answer) => answer,
                    None => return self.go_on_elsewhere(asked, server, request, course).await,
                }
            };
            let error = match answer {
                Ok(response) => return (Ok(response), course.may_be_done),
                Err(error) => error,
            };
            if let ClientError::Refused(refusal) = &error
                && course.may_read_chunks
                && refusal.kind == FailureKind::AssemblyRefused
            {
                let text = format!("{}, or read it as a stream", refusal.message);
                return (Err(ClientError::refused(ErrorCode::TooLarge, text)), false);
            }
            if is_bulk(request) && course.attempt.number < BULK_ATTEMPTS_MAX {
                course.deadline = course.deadline + Clock.now().since(began);
            }
            course.may_be_done |= may_have_applied(request, &error);
            if !error.retry()
                || Clock.now() + course.pause >= course.deadline
                || self.awaits_operator(&error, star, &mut blocked_since)
            {
                return course.end(server, error);
            }
            course.record(server, &error);
            // An answer may be so large that it takes longer than a request may: alone it is seen to come.
            course.alone |=
                is_read(&request.body) && matches!(&error, ClientError::Network(NetworkError::TimedOut { .. }));
            // A server that refuses refuses at once: the pause keeps a client from spinning through all of them.
            tokio::time::sleep(course.pause).await;
            course.pause = (course.pause * 2).min(PAUSE_MAX);
            course.attempt.number += 1;
            if matches!(error, ClientError::Network(_)) {
                servers.reload_addresses();
                // Whoever is next may know already who leads instead of a server that is gone.
                servers.ask_who_serves(servers.directory().choose(star, course.attempt), course.deadline).await;
            }
        }
    }

    /// The server that was asked gives no sign of life: asks others, and takes the first answer, its own if that comes first. A
    /// write has the same request id everywhere, so it takes effect once.
    async fn go_on_elsewhere(
        &self,
        mut asked: Pin<&mut impl Future<Output = Result<Response, ClientError>>>,
        server: &Arc<Server>,
        request: &Request,
        mut course: Course,
    ) -> Outcome {
        let servers = &self.inner.servers;
        course.attempt.number += 1;
        course.patience *= 2;
        loop {
            let directory = servers.directory();
            let star = request.body.key().and_then(|key| directory.star_of(key));
            if !directory.choose(star, course.attempt).health.is_silent() {
                break;
            }
            // Nobody answers. To ask once more would only add to what they have to do.
            directory.look_after_silent();
            match timeout(course.patience, asked.as_mut()).await {
                Ok(Ok(response)) => return (Ok(response), true),
                Ok(Err(error)) => {
                    course.may_be_done |= may_have_applied(request, &error);
                    if Clock.now() >= course.deadline {
                        return course.end(server, error);
                    }
                    course.record(server, &error);
                    return self.go_boxed(request, course).await;
                }
                Err(_) => {}
            }
        }
        let denies_write = |error: &ClientError| {
            (error.claims_not_applied() || error.has_code(ErrorCode::Forgotten)) && names::is_write(&request.body)
        };
        let mut elsewhere = self.go_boxed(request, course);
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
        &'a self,
        request: &'a Request,
        course: Course,
    ) -> Pin<Box<dyn Future<Output = Outcome> + Send + 'a>> {
        Box::pin(self.go(request, course, None, None))
    }

    pub(super) async fn try_once(
        &self,
        server: &Server,
        request: &Request,
        deadline: Time,
    ) -> Result<Response, ClientError> {
        self.try_on(server, request, deadline, is_bulk(request), None).await
    }

    async fn try_on(
        &self,
        server: &Server,
        request: &Request,
        deadline: Time,
        alone: bool,
        sent: Option<Call>,
    ) -> Result<Response, ClientError> {
        let servers = &self.inner.servers;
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
        if refusal.kind == FailureKind::KeyRequired && self.inner.options.network.credentials.is_present() {
            // The connection is older than the key folder. The next one uses it.
            return Err(NetworkError::broken(server.client.addr(), refusal.message).into());
        }
        if refusal.code == ErrorCode::NotServing {
            self.inner.servers.ask_who_serves(server, deadline).await;
        }
        Err(ClientError::Refused(refusal))
    }
}

/// Returns whether an attempt that ended with this error may have applied the request, or a part of it.
fn may_have_applied(request: &Request, error: &ClientError) -> bool {
    error.has_unknown_outcome() || (matches!(error, ClientError::Refused(_)) && many::has_text_id(&request.body))
}
