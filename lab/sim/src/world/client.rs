//! The clients: each asks one thing at a time, at any server, and asks again elsewhere with the same request id.

use std::{collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use star_core::{
    error::{ErrorCode, Failure},
    ids::{ClientId, RequestId, ServerId, Version},
    message::{Request, RequestBody, ResponseBody},
    protocol::Token,
    session::ClientIds,
};

use super::{Event, World, foundations::Place, parcel::digest, server::Arrival, settings::MS, workload::Asked};
use crate::{history::Op, random::Random, subject::Subject};

/// The most time that a client waits before it asks another server.
const BACKOFF_MAX: u64 = 20 * MS;

/// One client.
pub(crate) struct Client {
    pub(crate) number: u32,
    pub(crate) random: Random,
    /// The number of its last write.
    pub(crate) last_write: u64,
    /// The version that it last saw of each key, for compare-and-set.
    pub(crate) versions: BTreeMap<u32, Version>,
    pub(crate) under_way: Option<UnderWay>,
    /// What it was told of each write, so that a second answer can be compared.
    told: BTreeMap<u64, (ResponseBody, Vec<Place>)>,
    attempts: BTreeMap<u64, Attempt>,
    last_attempt: u64,
    operations: u64,
    /// If set, it only asks this server.
    pub(crate) bound_to: Option<ServerId>,
    ids: ClientIds,
}

/// A request on its way to one server.
pub(crate) struct Attempt {
    operation: u64,
    pub(crate) call: u64,
    pub(crate) asked: Rc<Asked>,
    /// By part: which foundation answered. Empty before any star was founded again.
    pub(crate) places: Vec<Place>,
    /// Whether it was sent before, with a text, and how often stars had gone on with what a store held when it was asked.
    text_again: Option<u64>,
}

/// What a client waits for.
pub(crate) struct UnderWay {
    pub(crate) asked: Rc<Asked>,
    pub(crate) request: Request,
    pub(crate) call: u64,
    /// The latest attempt; answers to earlier ones count as well.
    attempt: u64,
    attempts: u32,
    operation: u64,
    /// How often stars had gone on with what a store held when it was asked.
    resumed: u64,
}

impl Client {
    pub(crate) fn new(number: u32, random: Random) -> Self {
        Self {
            number,
            random,
            last_write: 0,
            versions: BTreeMap::new(),
            under_way: None,
            told: BTreeMap::new(),
            attempts: BTreeMap::new(),
            last_attempt: 0,
            operations: 0,
            bound_to: None,
            ids: ClientIds::new(number.into()),
        }
    }

    /// The id of a write. Nothing earlier is sent again, which the client says at once or later; from time to time it
    /// goes on as another client, as a process that was started anew.
    pub(crate) fn request_id(&mut self, number: u64) -> RequestId {
        if self.random.chance(40_000) {
            self.ids = self.ids.with_draw(number << 32 | u64::from(self.number));
        }
        RequestId::Counted { client: ClientId::default(), number, behind: self.random.below(4).min(number) }
    }

    /// Completes a counted request id with the client's present id for each shard.
    fn assign_ids(&self, body: &mut RequestBody) {
        if let Some(&mut RequestId::Counted { number, behind, .. }) = body.request_id_mut() {
            self.ids.assign(body, number, behind);
        }
    }

    pub(crate) fn attempt(&mut self, attempt: u64) -> Option<&mut Attempt> {
        self.attempts.get_mut(&attempt)
    }
}

impl<S: Subject> World<S> {
    /// A client that waits for nothing asks something new, unless the end has begun.
    pub(super) fn wake(&mut self, client: u32) {
        let now = self.now;
        if self.healing {
            return;
        }
        let me = &mut self.clients[client as usize];
        let (asked, request) = self.workload.next(me);
        self.book.called(now, &asked);
        self.ask(client, asked, request);
    }

    pub(super) fn ask(&mut self, client: u32, asked: Asked, mut request: Request) {
        let call = self.now;
        let resumed = self.resumed;
        let me = &mut self.clients[client as usize];
        me.operations += 1;
        me.assign_ids(&mut request.body);
        // Where shards evict clients, some ids are dates, as a faulty client would send them.
        if let Some(RequestId::Counted { client, .. }) = request.body.request_id_mut()
            && !self.settings.writes_again
            && me.operations.is_multiple_of(8)
        {
            client.born = 1_700_000_000_000_000;
        }
        let (operation, asked) = (me.operations, Rc::new(asked));
        me.under_way = Some(UnderWay { asked, request, call, attempt: 0, attempts: 0, operation, resumed });
        self.attempt(client);
    }

    /// Sends the request to a server drawn at random.
    pub(super) fn attempt(&mut self, client: u32) {
        let servers = u64::from(self.settings.servers);
        let me = &mut self.clients[client as usize];
        let Some(under_way) = &mut me.under_way else { return };
        me.last_attempt += 1;
        (under_way.attempt, under_way.attempts) = (me.last_attempt, under_way.attempts + 1);
        let (operation, call, asked) = (under_way.operation, under_way.call, Rc::clone(&under_way.asked));
        let has_text = matches!(under_way.request.body.request_id_mut(), Some(RequestId::Text(_)));
        let text_again = (has_text && under_way.attempts > 1).then_some(under_way.resumed);
        me.attempts.insert(me.last_attempt, Attempt { operation, call, asked, places: Vec::new(), text_again });
        let server = me.bound_to.unwrap_or_else(|| ServerId(me.random.below(servers) as u16));
        let token = Token { connection: client.into(), request: me.last_attempt };
        let request = under_way.request.clone();
        let patience = self.settings.workload.timeout;
        let life = self.servers[usize::from(server.0)].life;
        let at = self.now + self.network.other_delay();
        self.queue.plan(at, Event::Ask { server, life, token, request: Box::new(request) });
        self.queue.plan(self.now + patience, Event::Patience { client, attempt: token.request });
    }

    pub(super) fn reach(&mut self, server: ServerId, token: Token, request: Box<Request>) {
        let attempt = self.clients.get(token.connection as usize).and_then(|one| one.attempts.get(&token.request));
        // On its way while a star went on with a store after a full stop: no client may count on that, see `again_or_give_up`.
        if attempt.and_then(|attempt| attempt.text_again).is_some_and(|resumed| resumed != self.resumed) {
            return;
        }
        self.arrive(server, Arrival::Request { token, request });
    }

    /// A client has waited long enough for an answer.
    pub(super) fn lose_patience(&mut self, client: u32, attempt: u64) {
        let waits = self.clients[client as usize].under_way.as_ref().is_some_and(|asked| asked.attempt == attempt);
        if waits {
            self.again_or_give_up(client);
        }
    }

    fn again_or_give_up(&mut self, client: u32) {
        let attempts_max = self.settings.workload.attempts_max;
        let (writes_again, resumed) = (self.settings.writes_again, self.resumed);
        let me = &mut self.clients[client as usize];
        let Some(under_way) = &mut me.under_way else { return };
        under_way.attempt = 0;
        let may_again = match under_way.request.body.request_id_mut() {
            // A text is remembered in no store, and no number says that it is of the time before.
            Some(RequestId::Text(_)) => writes_again && under_way.resumed == resumed,
            Some(RequestId::Unnamed) => false,
            Some(RequestId::Counted { .. }) | None => true,
        };
        let goes_on = under_way.attempts < attempts_max || self.healing || me.bound_to.is_some();
        if may_again && goes_on {
            let at = self.now + me.random.between(0, BACKOFF_MAX);
            let operation = under_way.operation;
            self.queue.plan(at, Event::Again { client, operation });
        } else if let Some(under_way) = me.under_way.take() {
            self.unknown += 1;
            self.trace.event(self.now, &[20, client.into()], &[], || format!("client {client} gives up"));
            self.record_unknown(client, &under_way);
            self.plan_wake(client);
        }
    }

    /// The time to ask again has come, if the request is not answered by a late answer meanwhile.
    pub(super) fn again(&mut self, client: u32, operation: u64) {
        let me = &self.clients[client as usize];
        if me.under_way.as_ref().is_some_and(|asked| asked.operation == operation && asked.attempt == 0) {
            self.attempt(client);
        }
    }

    /// Makes all clients give up their requests, so that no write from before a loss is sent again.
    pub(super) fn abandon_requests(&mut self) {
        for client in 0..self.clients.len() as u32 {
            if self.clients[client as usize].under_way.take().is_some() {
                self.plan_wake(client);
            }
        }
    }

    fn plan_wake(&mut self, client: u32) {
        let think_max = self.settings.workload.think_max;
        let at = self.now + self.clients[client as usize].random.between(0, think_max);
        self.queue.plan(at, Event::Wake(client));
    }

    /// An answer has reached its client.
    pub(super) fn answered(&mut self, token: Token, body: &ResponseBody, value: &Bytes) -> Result<(), String> {
        let client = token.connection as u32;
        self.trace.event(self.now, &[21, client.into(), token.request, digest(body)], &[], || {
            format!("client {client} <- #{}  {body:?}", token.request)
        });
        let me = &mut self.clients[client as usize];
        let Some(Attempt { operation, places, .. }) = me.attempts.get(&token.request) else { return Ok(()) };
        let (operation, places) = (*operation, places.clone());
        let mut late = me.under_way.take_if(|asked| asked.operation == operation);
        if is_forgotten(body) {
            refusals(body).for_each(|refusal| _ = me.ids.renew(refusal));
            if let Some(asked) = late {
                self.forgotten(client, asked, body);
            }
            return Ok(());
        }
        if may_come_right(body)? {
            if late.as_ref().is_some_and(|asked| asked.attempt == token.request) {
                me.under_way = late;
                self.again_or_give_up(client);
            } else if late.is_some() {
                me.under_way = late;
            }
            return Ok(());
        }
        let is_write = matches!(
            body,
            ResponseBody::Written { .. }
                | ResponseBody::Conflict { .. }
                | ResponseBody::Many(_)
                | ResponseBody::NotFound
        );
        if let Some(asked) = late.take() {
            if asked.asked.is_write() && is_write {
                me.told.insert(operation, (body.clone(), places.clone()));
            }
            self.answers += 1;
            self.record(client, &asked, Some((body, value)), &places)?;
            let Self { foundations, book, settings, .. } = self;
            book.answered(&asked.asked, (asked.call, self.now), body, |part| {
                let star = asked.asked.star(part, settings.stars);
                places.get(part).is_none_or(|place| *place == foundations.latest_place(star))
            })?;
            self.plan_wake(client);
            return Ok(());
        }
        match me.told.get(&operation) {
            Some((first, before)) if first != body && *before == places => {
                Err(format!("client {client} received {first:?} for a write, and then {body:?} for the same write"))
            }
            _ => Ok(()),
        }
    }

    /// The servers do not know this client any more. A write that was sent only once was not done then.
    fn forgotten(&mut self, client: u32, mut asked: UnderWay, body: &ResponseBody) {
        self.forgotten += 1;
        let me = &mut self.clients[client as usize];
        if let (1, ResponseBody::Error(_), Some(RequestId::Counted { .. })) =
            (asked.attempts, body, asked.request.body.request_id_mut())
        {
            me.assign_ids(&mut asked.request.body);
            let Asked::Parts(_) = &*asked.asked else { return };
            me.operations += 1;
            (asked.attempt, asked.attempts, asked.operation) = (0, 0, me.operations);
            me.under_way = Some(asked);
            self.attempt(client);
        } else {
            self.unknown += 1;
            self.record_unknown(client, &asked);
            self.plan_wake(client);
        }
    }

    /// Writes down that nobody knows what came of a request.
    fn record_unknown(&mut self, client: u32, done: &UnderWay) {
        self.record(client, done, None, &[]).expect("what nobody knows contradicts nothing");
    }

    /// Writes down what came of a request; `None`: nobody knows. `places`: which foundations answered.
    fn record(
        &mut self,
        client: u32,
        done: &UnderWay,
        answer: Option<(&ResponseBody, &Bytes)>,
        places: &[Place],
    ) -> Result<(), String> {
        let now = self.now;
        let me = &mut self.clients[client as usize];
        let records = done.asked.records(me.number, done.call, answer.map(|(body, value)| (now, body, value)));
        for (part, (key, record)) in records.into_iter().enumerate() {
            if let (Some(version), true) = (record.version, record.ret.is_some()) {
                let gone = record.op == Op::Delete && record.ok;
                me.versions.insert(key, if gone { Version(0) } else { version });
            }
            let record = self.checks.with_first_versions(record);
            let star = done.asked.star(part, self.settings.stars);
            for record in self.foundations.records(star, record, places.get(part).copied())? {
                self.history.push(&record).expect("the world writes good records");
            }
        }
        Ok(())
    }
}

/// Returns the refusals of a request, or of its parts.
fn refusals(body: &ResponseBody) -> impl Iterator<Item = &Failure> {
    let parts = if let ResponseBody::Many(parts) = body { parts.as_slice() } else { &[] };
    parts.iter().map(|part| &part.body).chain([body]).filter_map(|body| match body {
        ResponseBody::Error(failure) => Some(failure),
        _ => None,
    })
}

/// Whether a request, or a part of it, was refused because its client is forgotten.
fn is_forgotten(body: &ResponseBody) -> bool {
    refusals(body).any(|refusal| refusal.code == ErrorCode::Forgotten)
}

/// Whether a refusal may be gone after a while; the error is one that these clients never deserve.
fn may_come_right(body: &ResponseBody) -> Result<bool, String> {
    let part = |body: &ResponseBody| match body {
        ResponseBody::Error(failure) if failure.code.retry() => Ok(true),
        ResponseBody::Error(failure) => Err(format!("a valid request was refused permanently: {failure}")),
        _ => Ok(false),
    };
    match body {
        ResponseBody::Many(parts) => {
            parts.iter().try_fold(false, |any, entry| part(&entry.body).map(|retry| any || retry))
        }
        body => part(body),
    }
}
