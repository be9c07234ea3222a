//! A client of objects sends one request at a time to a random server, and retries elsewhere with the same request id.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use star_core::{
    error::ErrorCode,
    ids::{RequestId, ServerId, Version},
    message::{Request, ResponseBody},
    protocol::Token,
    session::ClientIds,
};

use super::{FIRST_CONNECTION, ObjectEvent, tasks::Step, updates::UpdateStep};
use crate::{
    random::Random,
    subject::Subject,
    world::{Event, World, parcel::digest, settings::MS},
};

/// The longest pause before a retry.
const BACKOFF_MAX: u64 = 20 * MS;

pub(super) struct Client {
    /// Its number in the history, and its connection.
    pub(super) number: u32,
    pub(super) random: Random,
    /// The rest of its task.
    pub(super) steps: VecDeque<Step>,
    /// The version that it last saw of each key.
    pub(super) versions: BTreeMap<usize, Version>,
    /// When the last renewal of its upload's hold was sent, if that hold has certainly existed without a gap.
    pub(super) held_since: Option<u64>,
    call: Option<Call>,
    ids: ClientIds,
    last_request: u64,
    last_attempt: u64,
}

/// A request in flight.
struct Call {
    step: Step,
    request: Request,
    began: u64,
    first_attempt: u64,
}

/// How a request has ended.
#[derive(Clone, Copy)]
pub(super) enum Outcome<'a> {
    Response {
        body: &'a ResponseBody,
        value: &'a Bytes,
    },
    /// It was certainly not applied.
    Refused,
    /// It may still be applied.
    Unknown,
}

impl Client {
    pub(super) fn new(index: usize, random: Random) -> Self {
        Self {
            number: FIRST_CONNECTION as u32 + index as u32,
            random,
            steps: VecDeque::new(),
            versions: BTreeMap::new(),
            held_since: None,
            call: None,
            ids: ClientIds::new(FIRST_CONNECTION + index as u64),
            last_request: 0,
            last_attempt: 0,
        }
    }

    /// Returns whether its request in flight is a delete of this key.
    pub(super) fn is_deleting(&self, index: usize) -> bool {
        matches!(self.call, Some(Call { step: Step::Delete { key, .. }, .. }) if key == index)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.call.is_none() && self.steps.is_empty()
    }
}

impl<S: Subject> World<S> {
    pub(super) fn take_step(&mut self, index: usize) {
        let Some(objects) = &mut self.objects else { return };
        let client = &mut objects.clients[index];
        if client.is_idle() && !self.healing {
            if self.settings.workload.has_updates && client.random.chance(800_000) {
                client.steps.push_back(Step::Update(UpdateStep::random(&mut client.random)));
            } else {
                client.begin_task(&mut objects.ledger, &objects.settings, self.now);
            }
        }
        match client.steps.pop_front_if(|_| client.call.is_none()) {
            Some(Step::Stall(time)) => self.queue.plan(self.now + time, Event::Object(ObjectEvent::Wake(index))),
            Some(step) => {
                if let Step::Commit { write, .. } = step {
                    objects.ledger.writes[write].called = Some(self.now);
                }
                client.last_request += 1;
                let mut request = step.request(&objects.ledger, RequestId::Unnamed);
                client.ids.assign(&mut request.body, client.last_request, 0);
                client.call = Some(Call { step, request, began: self.now, first_attempt: client.last_attempt + 1 });
                self.send_attempt(index);
            }
            None => {}
        }
    }

    fn send_attempt(&mut self, index: usize) {
        let Some(client) = self.objects.as_mut().map(|objects| &mut objects.clients[index]) else { return };
        let Some(call) = &client.call else { return };
        client.last_attempt += 1;
        let server = ServerId(client.random.below(self.settings.servers.into()) as u16);
        let token = Token { connection: client.number.into(), request: client.last_attempt };
        let life = self.servers[usize::from(server.0)].life;
        let request = Box::new(call.request.clone());
        self.queue.plan(self.now + self.network.other_delay(), Event::Ask { server, life, token, request });
        let retry = ObjectEvent::Retry { client: index, attempt: token.request };
        self.queue.plan(self.now + self.settings.workload.timeout, Event::Object(retry));
    }

    pub(super) fn retry(&mut self, index: usize, attempt: u64) {
        let Some(client) = self.objects.as_ref().map(|objects| &objects.clients[index]) else { return };
        match client.call.as_ref().filter(|_| client.last_attempt == attempt).map(|call| &call.step) {
            Some(Step::Commit { dies: true, .. }) => {
                self.end_call(index, Outcome::Unknown).expect("an unknown outcome contradicts nothing");
            }
            Some(_) => self.send_attempt(index),
            None => {}
        }
    }

    /// Handles a response that has reached a client of objects.
    pub(in crate::world) fn on_object_response(
        &mut self,
        token: Token,
        body: &ResponseBody,
        value: &Bytes,
    ) -> Result<(), String> {
        self.trace.event(self.now, &[21, token.connection, token.request, digest(body)], value, || {
            format!("client {} <- #{}  {body:?}", token.connection, token.request)
        });
        let index = (token.connection - FIRST_CONNECTION) as usize;
        let Some(objects) = &mut self.objects else {
            return Ok(());
        };
        let client = &mut objects.clients[index];
        let Some(call) = client.call.as_ref().filter(|call| token.request >= call.first_attempt) else { return Ok(()) };
        let ResponseBody::Error(failure) = body else { return self.end_call(index, Outcome::Response { body, value }) };
        let is_injected_damage = objects.settings.damages_values && failure.message.contains("damaged on the disk");
        match failure.code {
            ErrorCode::NoSpace | ErrorCode::Forgotten => {
                objects.ledger.counts.no_space += u64::from(failure.code == ErrorCode::NoSpace);
                let is_only_attempt = call.first_attempt == client.last_attempt;
                client.ids.renew(failure);
                self.end_call(index, if is_only_attempt { Outcome::Refused } else { Outcome::Unknown })
            }
            code if code.retry() || is_injected_damage => {
                let retry = ObjectEvent::Retry { client: index, attempt: token.request };
                self.queue.plan(self.now + client.random.below(BACKOFF_MAX), Event::Object(retry));
                Ok(())
            }
            _ => self.end_call(index, Outcome::Response { body, value }),
        }
    }

    fn end_call(&mut self, index: usize, outcome: Outcome<'_>) -> Result<(), String> {
        let Some(objects) = &mut self.objects else { return Ok(()) };
        let client = &mut objects.clients[index];
        let Some(Call { step, began, .. }) = client.call.take() else { return Ok(()) };
        if let Outcome::Response { .. } = outcome {
            self.answers += 1;
        } else {
            // It continues as a new process, so its last request can still be applied.
            client.steps.clear();
            client.ids = client.ids.with_draw(client.last_request << 32 | u64::from(client.number));
            self.unknown += u64::from(matches!(outcome, Outcome::Unknown));
        }
        let pause = client.random.between(0, self.settings.workload.think_max);
        self.queue.plan(self.now + pause, Event::Object(ObjectEvent::Wake(index)));
        objects.finish_step(index, &step, (began, self.now), outcome).map_err(|what| format!("{what}; in {step:?}"))
    }
}
