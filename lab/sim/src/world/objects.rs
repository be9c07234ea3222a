//! The option `--objects`: clients upload and read objects in chunks and with lifetimes, while wall clocks are wrong and values are
//! damaged. This file connects them to the world. `DESIGN/testing.md` lists the checks.

mod acknowledged;
mod client;
mod clocks;
mod damaged_values;
mod ledger;
mod reservations;
mod responses;
mod stores;
mod tasks;
mod updates;

use star_core::{
    ids::{ServerId, StarId},
    key::Key,
    protocol::Token,
};

pub use self::ledger::ObjectCounts;
use self::{
    client::Client,
    clocks::Clocks,
    ledger::Ledger,
    reservations::Reservations,
    tasks::Step,
    updates::{UpdateLog, UpdateStep},
};
use super::{
    Event, World,
    server::Arrival,
    settings::{MS, ObjectSettings, Settings},
};
use crate::{random::Random, subject::Subject};

/// The connection of the first client of objects. Lower ones belong to the clients of plain values.
const FIRST_CONNECTION: u64 = 1 << 20;

/// The state of the option.
pub(super) struct Objects {
    settings: ObjectSettings,
    clients: Vec<Client>,
    clocks: Clocks,
    ledger: Ledger,
    updates: UpdateLog,
    random: Random,
    /// By server: its incarnation and its store's count of changes at the last check.
    checked: Vec<(u64, u64)>,
    /// By server.
    reservations: Vec<Reservations>,
}

/// A timer of the option.
#[derive(Clone, Copy)]
pub(crate) enum ObjectEvent {
    /// A client takes its next step.
    Wake(usize),
    /// A client sends its request again, unless a later attempt or a response has come in between.
    Retry { client: usize, attempt: u64 },
    /// A clock jumps, a value is damaged, or a store gets space.
    Fault,
}

/// Returns whether a request comes from a client of objects.
pub(super) fn is_object_request(token: Token) -> bool {
    token.connection >= FIRST_CONNECTION
}

impl Objects {
    /// Returns the state if the option is on. Its random numbers are separate, so that other runs do not depend on it.
    pub(super) fn new(seed: u64, world: &Settings) -> Option<Self> {
        let settings = world.objects?;
        let mut random = Random::new(seed ^ 0x4f42_4a45_4354);
        Some(Self {
            settings,
            clients: (0..settings.clients).map(|number| Client::new(number, random.fork())).collect(),
            clocks: Clocks::new(settings.clocks, world, random.fork()),
            ledger: Ledger::new((0..settings.keys).map(|number| Key::new(format!("o{number}"))).collect()),
            updates: UpdateLog::default(),
            random,
            reservations: vec![Reservations::default(); world.servers.into()],
            checked: vec![(0, 0); world.servers.into()],
        })
    }
}

impl<S: Subject> World<S> {
    pub(super) fn begin_objects(&mut self) {
        let Some(objects) = &self.objects else { return };
        for event in (0..objects.clients.len()).map(ObjectEvent::Wake).chain([ObjectEvent::Fault]) {
            self.queue.plan(0, Event::Object(event));
        }
    }

    pub(super) fn on_object_event(&mut self, event: ObjectEvent) {
        match event {
            ObjectEvent::Wake(client) => self.take_step(client),
            ObjectEvent::Retry { client, attempt } => self.retry(client, attempt),
            ObjectEvent::Fault => self.cause_object_fault(),
        }
    }

    fn cause_object_fault(&mut self) {
        let Some(objects) = self.objects.as_mut().filter(|_| !self.healing) else { return };
        if let Some((server, offset_ms)) = objects.clocks.maybe_jump() {
            self.trace.event(self.now, &[40, server as u64], &[], || format!("FAULT clock {server}: {offset_ms:+} ms"));
        }
        for (server, reservations) in self.servers.iter_mut().zip(&mut objects.reservations) {
            if let Some(node) = server.node.as_mut().and_then(S::as_star_mut) {
                reservations.release_after_refusal(node, server.life);
            }
        }
        // Only the first server has damaged values, so that others can repair them.
        if let Some(node) = self.servers[0].node.as_mut().and_then(S::as_star_mut)
            && objects.settings.damages_values
            && let Some(key) = stores::with_all_keys(node, |node| damaged_values::damage_one(node, &mut objects.random))
        {
            self.trace.event(self.now, &[41], &[], || format!("FAULT the value of {key:?} is damaged at server 0"));
        }
        self.queue.plan(self.now + objects.random.between(MS, 100 * MS), Event::Object(ObjectEvent::Fault));
    }

    /// Gives a server its wall-clock time, and makes its store small if it has just started.
    pub(super) fn before_turn(&mut self, id: ServerId) {
        let server = &mut self.servers[usize::from(id.0)];
        let now = server.clock(self.now);
        let (Some(objects), Some(node)) = (&mut self.objects, server.node.as_mut().and_then(S::as_star_mut)) else {
            return;
        };
        let unix_ms = objects.clocks.time_ms(id, self.now);
        if self.healing {
            // A single server would ignore the last jump.
            node.set_earliest_time(unix_ms);
        } else {
            objects.reservations[usize::from(id.0)].reserve(node, server.life, &objects.settings);
        }
        node.set_wall_clock(now, unix_ms);
    }

    /// Prepares for an input of a server.
    pub(super) fn before_input(&mut self, id: ServerId, arrival: &Arrival<S>) {
        let Some(objects) = &mut self.objects else { return };
        match arrival {
            Arrival::Message { from, parcel } => {
                if let Some(unix_ms) = S::reported_time_ms(&parcel.message) {
                    objects.clocks.record_report(self.now, (*from, id), unix_ms);
                }
            }
            Arrival::Control(_) => self.end_value_damage(id),
            _ => {}
        }
    }

    fn end_value_damage(&mut self, id: ServerId) {
        if let Some(node) = self.server(id).node.as_mut().and_then(S::as_star_mut) {
            damaged_values::undo(node);
        }
    }

    /// Returns the servers that a server knows, and the time that it takes their majority to have reached.
    fn cluster_time(&self, id: ServerId) -> Option<(Vec<ServerId>, u64)> {
        let server = &self.servers[usize::from(id.0)];
        let node = server.node.as_ref().filter(|_| self.objects.is_some()).and_then(S::as_star)?;
        let servers = node.cluster()?.present().map(|record| record.id).collect();
        Some((servers, node.cluster_time(server.clock(self.now)).reached_ms))
    }

    /// Records what a server may expire now, if it leads a star. Views change within a turn, so this follows each input.
    pub(super) fn record_expiry_times(&mut self, id: ServerId) {
        let Some((servers, reached_ms)) = self.cluster_time(id) else { return };
        let node = self.servers[usize::from(id.0)].node.as_ref().and_then(S::as_star);
        let (Some(objects), Some(node)) = (&mut self.objects, node) else { return };
        let views = node.replicas().iter().map(|replica| replica.view());
        let led: Vec<StarId> =
            views.filter(|view| view.leader == id && view.is_member(id)).map(|view| view.star).collect();
        objects.clocks.record_server(self.now, &servers, &led, reached_ms);
    }

    /// Checks a server's objects after its turn.
    pub(super) fn check_objects(&mut self, id: ServerId) -> Result<(), String> {
        self.record_expiry_times(id);
        if let Some((objects, (servers, reached_ms))) = self.objects.as_ref().zip(self.cluster_time(id)) {
            objects
                .clocks
                .check_reached(self.now, &servers, reached_ms)
                .map_err(|what| format!("server {id}: {what}"))?;
        }
        let has_lost = self.may_have_lost_writes();
        let server = &self.servers[usize::from(id.0)];
        let (Some(objects), Some(node)) = (&mut self.objects, server.node.as_ref().and_then(S::as_star)) else {
            return Ok(());
        };
        objects.ledger.has_lost = has_lost;
        objects.ledger.has_feeds = self.settings.has_readers;
        objects.ledger.first_versions = self.checks.first_versions().cloned().unwrap_or_default();
        let state = (server.life, node.store().changes());
        if std::mem::replace(&mut objects.checked[usize::from(id.0)], state) == state {
            return Ok(());
        }
        stores::with_all_keys(node, |node| {
            stores::check(node, &mut objects.ledger, &objects.clocks, self.now, self.settings.has_min_copies)
        })
        .map_err(|what| format!("server {id}: {what}"))
    }

    fn may_have_lost_writes(&self) -> bool {
        self.is_over || self.foundations.again() > 0 || self.disasters.lossy > 0
    }

    /// Ends the faults of clocks, values and stores.
    pub(super) fn heal_objects(&mut self) {
        if let Some(objects) = &mut self.objects {
            objects.clocks.synchronize();
            for (server, reservations) in self.servers.iter_mut().zip(&mut objects.reservations) {
                if let Some(node) = server.node.as_mut().and_then(S::as_star_mut) {
                    reservations.release_all(node, server.life);
                }
            }
            self.end_value_damage(ServerId(0));
        }
    }

    /// Returns what the clients still wait for, or what the servers have yet to delete.
    pub(super) fn unfinished_objects(&self) -> Option<String> {
        let objects = self.objects.as_ref()?;
        if let Some(client) = objects.clients.iter().position(|client| !client.is_idle()) {
            return Some(format!("client {client} of objects has not finished"));
        }
        let now_ms = objects.clocks.time_ms(ServerId(0), self.now);
        let mut nodes = self.servers.iter().filter_map(|server| server.node.as_ref()?.as_star());
        nodes.find_map(|node| stores::with_all_keys(node, |node| stores::leftover(node, now_ms)))
    }

    /// Starts a last read of each object.
    pub(super) fn read_all_objects(&mut self) {
        if let Some(objects) = &mut self.objects {
            objects.clients[0].steps.extend((0..objects.settings.keys).map(Step::Get));
            let last = UpdateStep::LAST.into_iter().filter(|_| self.settings.workload.has_updates);
            objects.clients[0].steps.extend(last.map(Step::Update));
            self.take_step(0);
        }
    }

    /// Checks what the clients of updates have seen, unless acknowledged writes may be lost.
    pub(super) fn check_updates(&self) -> Result<(), String> {
        self.objects.as_ref().filter(|_| !self.may_have_lost_writes()).map_or(Ok(()), |objects| objects.updates.check())
    }

    /// Adds the operations on objects to the history, unless acknowledged writes may be lost. Returns the counts of the run.
    pub(super) fn finish_objects(&mut self) -> ObjectCounts {
        let has_lost = self.may_have_lost_writes();
        let Some(objects) = &mut self.objects else { return ObjectCounts::default() };
        if !has_lost {
            for record in objects.ledger.take_history(&objects.clocks) {
                let record = self.checks.with_first_versions(record);
                self.history.push(&record).expect("the clients write valid records");
            }
        }
        ObjectCounts { increments: objects.updates.increments(), ..objects.ledger.counts }
    }
}

/// Returns the stars that a server serves.
fn served_stars(node: &crate::campaign::Star) -> impl Iterator<Item = StarId> {
    let served = node.replicas().iter().zip(0..).filter(|(replica, _)| replica.serves(node.config().me));
    served.map(|(_, star)| StarId(star))
}
