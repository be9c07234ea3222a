//! Sends S3 requests, and records their outcomes.

use std::{
    collections::BTreeMap,
    io::ErrorKind,
    sync::{Mutex, MutexGuard, PoisonError},
};

use anyhow::{Context, bail};
use star_core::Clock;

use super::{
    body,
    history::{BodyId, Condition, Event, Operation},
    http::{Http, Response},
};

const PROBLEMS_MAX: usize = 20;

#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    Get,
    Put(BodyId, Condition),
    Delete,
}

#[derive(Default)]
pub(super) struct Record {
    /// The operations of each path.
    pub(super) history: BTreeMap<String, Vec<Operation>>,
    /// What must not happen even during a fault.
    pub(super) problems: Vec<String>,
    /// How many requests failed, by status or kind of error.
    pub(super) failed: BTreeMap<String, u64>,
    etags: BTreeMap<BodyId, String>,
}

#[derive(Default)]
pub(super) struct Recorder(Mutex<Record>);

impl Recorder {
    pub(super) fn lock(&self) -> MutexGuard<'_, Record> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request once, and returns its outcome if that is known. `If-Match` must name a body of an earlier outcome.
    pub(super) fn send(&self, http: &Http, gateway: usize, path: &str, request: Request) -> Option<Event> {
        let (method, body, change) = match request {
            Request::Get => ("GET", Vec::new(), None),
            Request::Put(id, condition) => ("PUT", body::generate(id), Some(Event::Put(id, condition))),
            Request::Delete => ("DELETE", Vec::new(), Some(Event::Delete)),
        };
        let header = match request {
            Request::Put(_, Condition::IfNoneMatch) => Some(("if-none-match", "*".to_owned())),
            Request::Put(_, Condition::IfMatch(id)) => Some(("if-match", self.lock().etags[&id].clone())),
            _ => None,
        };
        let call = Clock.now().0;
        let result = http.send(gateway, method, path, header.as_ref().map(|(name, value)| (*name, &**value)), &body);
        let ret = Clock.now().0;

        let was_refused =
            matches!(&result, Err(ureq::Error::Io(error)) if error.kind() == ErrorKind::ConnectionRefused);
        let mut record = self.lock();
        let outcome = match result {
            Ok(Response { status: status @ (409 | 500..), .. }) => Err(status.to_string()),
            Ok(response) => record.interpret(request, &response).map_err(|why| {
                record.add_problem(format!("{request:?} of {path} at gateway {gateway}: {why}"));
                "invalid response".to_owned()
            }),
            Err(ureq::Error::Timeout(_)) => Err("timeout".to_owned()),
            Err(_) => Err(if was_refused { "connection refused" } else { "connection lost" }.to_owned()),
        };
        let known = outcome.map_err(|kind| *record.failed.entry(kind).or_default() += 1).ok();
        if let Some(event) = known.or(change).filter(|_| !was_refused) {
            let operation = Operation { gateway, event, call, ret: known.and(Some(ret)) };
            record.history.entry(path.to_owned()).or_default().push(operation);
        }
        known
    }
}

impl Record {
    pub(super) fn add_problem(&mut self, problem: String) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(problem);
        }
    }

    fn interpret(&mut self, request: Request, response: &Response) -> anyhow::Result<Event> {
        let event = match (request, response.status) {
            (Request::Get, 200) => Event::Found(body::identify(&response.body).context("no client wrote this body")?),
            (Request::Put(id, condition), 200) => Event::Put(id, condition),
            (Request::Put(_, condition), 412) => Event::Rejected(condition),
            (Request::Delete, 204) => Event::Delete,
            (Request::Get | Request::Put(_, Condition::IfMatch(_)), 404) if response.text().contains("NoSuchKey") => {
                Event::NotFound
            }
            (_, status) => bail!("unexpected status {status}: {}", response.text()),
        };
        if let Event::Found(id) | Event::Put(id, _) = event {
            let etag = self.etags.entry(id).or_insert_with(|| response.etag.clone());
            if etag.is_empty() || *etag != response.etag {
                bail!("body {id} has the ETags {etag:?} and {:?}", response.etag);
            }
        }
        Ok(event)
    }
}
