//! The world: virtual time, links, clocks, faults and clients around servers that run the real protocol code.
//!
//! Nothing in it depends on anything but the seed and the settings: time is the time of the next event, chance comes
//! from [`Random`], and no order depends on a hash or an address. So a run can be repeated event by event.

mod agent;
mod book;
mod changes;
mod client;
mod copies;
mod damage;
mod disaster;
mod disk;
mod disk_latency;
mod end;
pub mod faults;
mod foundations;
mod intact_copies;
mod loss;
mod lost_disk;
mod moves;
mod network;
mod objects;
mod parcel;
mod plane;
mod queue;
mod replicas;
mod server;
pub mod settings;
mod sickness;
#[cfg(test)]
mod tests;
mod trace;
mod witness;
mod workload;

use std::{collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use star_control::agent::Call;
use star_core::{
    ids::{Epoch, ServerId},
    message::{Request, ResponseBody},
    protocol::Token,
};

pub use self::disk::{DamagedSnapshot, Hole};
use self::{
    agent::Occasion,
    changes::{ChangeEvent, Changes, is_reader_request},
    client::Client,
    disaster::Disasters,
    faults::{FaultKind, Undo},
    intact_copies::IntactCopies,
    network::Network,
    objects::{ObjectEvent, Objects, is_object_request},
    parcel::{Outgoing, Parcel},
    plane::Plane,
    queue::Queue,
    replicas::Replicas,
    server::Arrival,
    settings::ScriptedCut,
    sickness::SicknessEvent,
    workload::Workload,
};
pub(crate) use self::{book::Book, foundations::Foundations, server::Server};
pub use self::{
    changes::ChangeCounts,
    end::{Failure, Summary},
    objects::ObjectCounts,
    settings::Settings,
    trace::Trace,
};
use crate::{
    history::History,
    invariants::{Checks, lease_exclusion},
    random::Random,
    subject::Subject,
};

/// A world under way.
pub struct World<S: Subject> {
    settings: Settings,
    subject: S::Settings,
    now: u64,
    queue: Queue<Event<S>>,
    /// Room for the effects of a turn, kept from turn to turn.
    effects: Outgoing<S::Message>,
    servers: Vec<Server<S>>,
    network: Network,
    plane: Plane,
    clients: Vec<Client>,
    workload: Workload,
    fault_random: Random,
    /// How the faults that last end, by number.
    undo: BTreeMap<u64, Undo>,
    undo_number: u64,
    /// No more faults and no new requests.
    healing: bool,
    history: History,
    book: Book,
    foundations: Foundations,
    checks: Checks,
    trace: Trace,
    steps: u64,
    /// Faults that happened, by kind.
    faults: [u64; FaultKind::ALL.len()],
    answers: u64,
    unknown: u64,
    forgotten: u64,
    /// How often the views changed.
    views: u64,
    /// How often a star went on with what a store held.
    resumed: u64,
    laps: u64,
    demotions: u64,
    /// A star has gone on with a store that may lack writes that clients were told of. What comes after cannot be judged.
    is_over: bool,
    /// How often a server found its disk damaged or not mounted.
    damaged: u64,
    /// How many logs were completed with records of other servers, by servers that have ended since.
    logs_repaired: u64,
    /// Whether a machine has failed whose server acknowledged before it synced.
    has_failed_machines: bool,
    disasters: Disasters,
    /// The server whose disk `--lose-disk` has destroyed.
    lost_disk: Option<ServerId>,
    /// Whether the operator has started servers with `--lose-objects` after that.
    accepts_further_loss: bool,
    copies: IntactCopies,
    objects: Option<Objects>,
    changes: Option<Changes>,
    replicas: Option<Replicas>,
}

/// What can happen. `life` is the server's life that it is meant for. Small, because each is moved several times: what
/// is large is behind a pointer.
pub(crate) enum Event<S: Subject> {
    Turn {
        server: ServerId,
        life: u64,
    },
    Tick {
        server: ServerId,
        life: u64,
    },
    /// A sync of a server's journal is done.
    Synced {
        server: ServerId,
        life: u64,
    },
    Deliver {
        from: ServerId,
        to: ServerId,
        generation: u64,
        parcel: Rc<Parcel<S::Message>>,
    },
    LinkDown {
        from: ServerId,
        to: ServerId,
        generation: u64,
    },
    LinkUp {
        from: ServerId,
        to: ServerId,
        generation: u64,
    },
    /// Something happens to a server's agent.
    Agent {
        server: ServerId,
        life: u64,
        occasion: Occasion,
    },
    /// An agent's call has reached the control plane.
    Call {
        server: ServerId,
        life: u64,
        connection: u64,
        number: u64,
        call: Call,
    },
    Wake(u32),
    Ask {
        server: ServerId,
        life: u64,
        token: Token,
        request: Box<Request>,
    },
    Answer {
        token: Token,
        answer: Box<(ResponseBody, Bytes)>,
    },
    Again {
        client: u32,
        operation: u64,
    },
    Patience {
        client: u32,
        attempt: u64,
    },
    Fault,
    Cut(ScriptedCut),
    Undo(u64),
    Object(ObjectEvent),
    Change(ChangeEvent),
    Sickness(SicknessEvent),
}

impl<S: Subject> World<S> {
    /// The world of this seed, before its first event.
    pub fn new(seed: u64, settings: Settings, subject: S::Settings, trace: Trace) -> Self {
        let mut random = Random::new(seed);
        let network = Network::new(&settings, random.fork());
        let servers = (0..settings.servers).map(|id| Server::new(ServerId(id), &settings, &mut random)).collect();
        let clients = (0..settings.workload.clients).map(|number| Client::new(number, random.fork())).collect();
        let lease = settings.lease.ttl.as_nanos() as u64;
        let mut world = Self {
            now: 0,
            queue: Queue::new(),
            effects: Outgoing::default(),
            servers,
            network,
            plane: Plane::new(settings.servers, settings.stars, lease, settings.sync.is_some())
                .with_witness(settings.witness()),
            clients,
            workload: Workload::new(settings.workload.clone()),
            fault_random: random.fork(),
            undo: BTreeMap::new(),
            undo_number: 0,
            healing: false,
            history: History::new(),
            book: Book::default(),
            foundations: Foundations::new(settings.stars),
            checks: Checks::new(settings.stars, settings.disasters > 0),
            trace,
            steps: 0,
            faults: [0; FaultKind::ALL.len()],
            answers: 0,
            unknown: 0,
            forgotten: 0,
            views: 0,
            resumed: 0,
            laps: 0,
            demotions: 0,
            is_over: false,
            damaged: 0,
            logs_repaired: 0,
            has_failed_machines: false,
            disasters: Disasters::default(),
            lost_disk: None,
            accepts_further_loss: false,
            copies: IntactCopies::default(),
            objects: Objects::new(seed, &settings),
            changes: Changes::new(seed, &settings),
            replicas: Replicas::new(seed, &settings),
            settings,
            subject,
        };
        world.begin();
        world
    }

    fn begin(&mut self) {
        let ids: Vec<ServerId> = (0..self.settings.servers).map(ServerId).collect();
        for id in &ids {
            self.start(*id);
        }
        for from in &ids {
            ids.iter().filter(|to| *to != from).for_each(|to| self.connect(*from, *to));
        }
        (0..self.settings.workload.clients).for_each(|client| self.queue.plan(0, Event::Wake(client)));
        self.begin_objects();
        self.begin_changes();
        self.begin_sickness();
        self.settings.script.iter().for_each(|cut| self.queue.plan(cut.at, Event::Cut(*cut)));
        if self.settings.faults.weights.iter().any(|weight| *weight > 0) {
            self.queue.plan(self.settings.faults.every.1, Event::Fault);
        }
    }

    /// Lets the next thing happen; false if nothing is planned any more.
    fn next(&mut self) -> Result<bool, String> {
        let Some((at, event)) = self.queue.next().filter(|_| !self.is_over) else { return Ok(false) };
        self.now = at;
        let Some(event) = self.freeze(event) else { return Ok(true) };
        match event {
            Event::Turn { server, life } if self.lives(server, life) => self.turn(server)?,
            Event::Tick { server, life } if self.lives(server, life) => self.tick(server),
            Event::Synced { server, life } if self.lives(server, life) => self.synced(server),
            Event::Agent { server, life, occasion } if self.lives(server, life) => self.agent(server, occasion)?,
            Event::Ask { server, life, token, request } if self.lives(server, life) => {
                self.reach(server, token, request);
            }
            Event::Turn { .. }
            | Event::Tick { .. }
            | Event::Synced { .. }
            | Event::Agent { .. }
            | Event::Ask { .. } => {}
            Event::Deliver { from, to, generation, parcel } => {
                if self.network.link(from, to).generation == generation {
                    self.arrive(to, Arrival::Message { from, parcel });
                }
            }
            Event::LinkDown { from, to, generation } => {
                if self.network.link(from, to).generation == generation {
                    self.arrive(from, Arrival::LinkDown(to));
                }
            }
            Event::LinkUp { from, to, generation } => {
                self.arrive(from, Arrival::LinkUp { to, generation });
            }
            Event::Call { server, life, connection, number, call } => {
                if connection == self.plane.connection {
                    self.on_call(server, life, number, call)?;
                }
            }
            Event::Wake(client) => self.wake(client),
            Event::Answer { token, answer } if is_reader_request(token) => self.on_feed_response(token, &answer.0)?,
            Event::Answer { token, .. } if is_object_request(token) && self.has_history_ended() => {}
            Event::Answer { token, answer } if is_object_request(token) => {
                self.on_object_response(token, &answer.0, &answer.1)?;
            }
            Event::Answer { token, answer } => self.answered(token, &answer.0, &answer.1)?,
            Event::Again { client, operation } => self.again(client, operation),
            Event::Patience { client, attempt } => self.lose_patience(client, attempt),
            Event::Fault => self.fault(),
            Event::Cut(cut) => self.cut_as_scripted(cut),
            Event::Undo(number) => self.undo(number),
            Event::Object(_) if self.has_history_ended() => {}
            Event::Object(event) => self.on_object_event(event),
            Event::Change(event) => self.on_change_event(event),
            Event::Sickness(event) => self.on_sickness_event(event)?,
        }
        Ok(true)
    }

    fn lives(&self, server: ServerId, life: u64) -> bool {
        let server = &self.servers[usize::from(server.0)];
        server.life == life && server.node.is_some()
    }

    /// Records that a fault has destroyed or damaged data on a server's disk.
    fn record_damage(&mut self, id: ServerId) {
        self.copies.record_damage(id, self.servers[usize::from(id.0)].incarnation);
    }

    /// What a paused server would do waits until it goes on.
    fn freeze(&mut self, event: Event<S>) -> Option<Event<S>> {
        let (Event::Turn { server, life } | Event::Tick { server, life } | Event::Agent { server, life, .. }) = event
        else {
            return Some(event);
        };
        let one = &mut self.servers[usize::from(server.0)];
        if one.pauses == 0 || one.life != life {
            return Some(event);
        }
        one.frozen.push(event);
        None
    }

    /// A server answers: what it says is a promise from now on, even if the client never hears it.
    fn note_answer(&mut self, server: ServerId, token: Token, body: &ResponseBody) -> Result<(), String> {
        let Self { clients, servers, foundations, book, settings, .. } = self;
        let one = &servers[usize::from(server.0)];
        let client = clients.get_mut(token.connection as usize);
        let Some(attempt) = client.and_then(|client| client.attempt(token.request)) else { return Ok(()) };
        if !attempt.asked.is_write() {
            lease_exclusion::check(server, one.held_lease(self.now), body)?;
        }
        self.disasters.check_versions(&attempt.asked, body)?;
        let founded = |star| one.node.as_ref().map_or(Epoch(0), |node| node.glance(star).founded);
        attempt.places = foundations.places(attempt, body, settings.stars, founded)?;
        book.promise(&attempt.asked, body, |part| {
            let star = attempt.asked.star(part, settings.stars);
            attempt.places.get(part).is_none_or(|place| *place == foundations.latest_place(star))
        });
        Ok(())
    }

    /// The history so far.
    pub fn history(&self) -> &History {
        &self.history
    }
}
