//! One request at one server after another, until it is answered.

use std::{pin::Pin, time::Duration};

use star_core::{
    Clock, ErrorCode, Failure, Key, Time,
    message::{Request, RequestBody, Response, ResponseBody},
    network::NetworkError,
};
use tokio::time::timeout;

use super::{
    ClientError, PAUSE_MAX, PAUSE_MIN, StarClient, UnderWay,
    directory::{Attempt, Server},
    health::is_read,
    many,
    servers::is_bulk,
};

/// The last answer, and whether the request may have been done before it.
type Outcome = (Result<Response, ClientError>, bool);

/// A request with a large value is sent so often at most after the time for it was up: bytes that moved gave it more.
const BULK_ATTEMPTS_MAX: usize = 8;

/// Where a request has come.
#[derive(Clone, Copy, Debug)]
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
}

impl StarClient {
    /// The same for a request of which parts may be refused.
    pub(super) fn call_whole(&self, request: &Request, deadline: Time) -> impl Future<Output = Outcome> {
        self.call_with_retries(request, deadline, false)
    }

    /// Sends a GET. Returns `TOO_LARGE` at once if the server has no memory now to join the object's chunks.
    pub(super) async fn get_unless_large(&self, key: Key) -> Result<Response, ClientError> {
        let deadline = Clock.now() + self.inner.options.give_up_after;
        self.call_with_retries(&RequestBody::Get { key }.into(), deadline, true).await.0
    }

    async fn call_with_retries(&self, request: &Request, deadline: Time, may_read_chunks: bool) -> Outcome {
        let (_under_way, others) = UnderWay::begin(&self.inner.under_way);
        let leader_first = !is_read(&request.body) && others < Self::leader_first_under_way_max(request.value.len());
        let attempt = Attempt { first: self.inner.servers.pick(), number: 0, leader_first };
        let patience = self.inner.servers.pace.patience(&request.body);
        let course = Course { attempt, deadline, pause: PAUSE_MIN, patience, alone: is_bulk(request), may_read_chunks };
        let began = Clock.now();
        let outcome = self.go(request, course).await;
        if is_read(&request.body) && !is_bulk(request) && outcome.0.is_ok() {
            self.inner.servers.pace.note(Clock.now().since(began));
        }
        outcome
    }

    async fn go(&self, request: &Request, mut course: Course) -> Outcome {
        let servers = &self.inner.servers;
        let mut may_be_done = false;
        let mut is_unfinished = false;
        let mut blocked_since = None;
        loop {
            let directory = servers.directory();
            directory.look_after_silent();
            let star = one_key(&request.body).and_then(|key| directory.star_of(key));
            let server = directory.choose(star, course.attempt);
            let began = Clock.now();
            self.refresh_if_due(server, began);
            let answer = {
                let mut asked = std::pin::pin!(self.try_on(server, request, course.deadline, course.alone));
                let heard = if course.alone {
                    Some(asked.as_mut().await)
                } else {
                    server.while_heard(asked.as_mut(), course.patience).await
                };
                match heard {
                    Some(answer) => answer,
                    None => return self.go_on_elsewhere(asked, request, course).await,
                }
            };
            let error = match answer {
                Ok(response) => return (Ok(response), may_be_done),
                Err(error) => error,
            };
            if let ClientError::Refused(refusal) = &error
                && course.may_read_chunks
                && refusal.is_assembly_refused()
            {
                let text = format!("{}, or read it as a stream", refusal.message);
                return (Err(ClientError::refused(ErrorCode::TooLarge, text)), false);
            }
            if is_bulk(request) && course.attempt.number < BULK_ATTEMPTS_MAX {
                course.deadline = course.deadline + Clock.now().since(began);
            }
            if is_unfinished && let ClientError::Refused(Failure { code: ErrorCode::NoSpace, message }) = &error {
                // After `NO_SPACE`, callers write again under a new request id.
                let text =
                    format!("an earlier attempt of the write may still be applied. The last one failed: {message}");
                return (Err(ClientError::refused(ErrorCode::Unfinished, text)), true);
            }
            is_unfinished |= error.has_code(ErrorCode::Unfinished);
            if !error.retry()
                || Clock.now() + course.pause >= course.deadline
                || self.awaits_operator(&error, star, &mut blocked_since)
            {
                return (Err(error), may_be_done);
            }
            may_be_done |= match &error {
                ClientError::Refused(failure) => {
                    failure.code == ErrorCode::Unfinished || matches!(request.body, RequestBody::SetMany { .. })
                }
                ClientError::Network(error) => error.may_have_been_done(),
                _ => true,
            };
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
        request: &Request,
        mut course: Course,
    ) -> Outcome {
        let servers = &self.inner.servers;
        course.attempt.number += 1;
        course.patience *= 2;
        loop {
            let directory = servers.directory();
            let star = one_key(&request.body).and_then(|key| directory.star_of(key));
            if !directory.choose(star, course.attempt).health.is_silent() {
                break;
            }
            // Nobody answers. To ask once more would only add to what they have to do.
            directory.look_after_silent();
            match timeout(course.patience, asked.as_mut()).await {
                Ok(Ok(response)) => return (Ok(response), true),
                Ok(Err(_)) => return (self.go_boxed(request, course).await.0, true),
                Err(_) => {}
            }
        }
        tokio::select! {
            Ok(response) = asked => (Ok(response), true),
            (answer, _) = self.go_boxed(request, course) => (answer, true),
        }
    }

    /// Apart, and on the heap: what mostly answers at once must not make room for it.
    fn go_boxed<'a>(
        &'a self,
        request: &'a Request,
        course: Course,
    ) -> Pin<Box<dyn Future<Output = Outcome> + Send + 'a>> {
        Box::pin(self.go(request, course))
    }

    pub(super) async fn try_once(
        &self,
        server: &Server,
        request: &Request,
        deadline: Time,
    ) -> Result<Response, ClientError> {
        self.try_on(server, request, deadline, is_bulk(request)).await
    }

    async fn try_on(
        &self,
        server: &Server,
        request: &Request,
        deadline: Time,
        alone: bool,
    ) -> Result<Response, ClientError> {
        let response = self.inner.servers.call_on(server, request, deadline.since(Clock.now()), alone).await?;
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
        if refusal.is_key_required() && self.inner.options.network.credentials.is_present() {
            // The connection is older than the key folder. The next one uses it.
            let addr = server.client.addr().to_owned();
            return Err(NetworkError::Broken { addr, reason: refusal.message }.into());
        }
        if refusal.code == ErrorCode::NotServing {
            self.inner.servers.ask_who_serves(server, deadline).await;
        }
        Err(ClientError::Refused(refusal))
    }
}

/// The key of a request that is about one.
fn one_key(body: &RequestBody) -> Option<&Key> {
    match body {
        RequestBody::Get { key } | RequestBody::Set { key, .. } | RequestBody::Delete { key, .. } => Some(key),
        RequestBody::Object(request) => request.key(),
        _ => None,
    }
}
