//! A server of the world: its inbox, its clock, its turns.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use star_control::{Claim, ClusterState, StoreFacts, agent::JournalFacts};
use star_core::{
    ids::{Incarnation, ServerId, StarId},
    message::{Request, WatchRequest},
    protocol::{IDLE_TICK, Input, TICK_MS, Token},
    time::Time,
};

use super::{
    Event, World,
    agent::Steward,
    damage::DiskFaults,
    disk::Disk,
    disk_latency::DiskLatency,
    parcel::{Outgoing, Parcel, Sent, digest},
    plane::{server_name, server_record},
    settings::{MS, Settings},
};
use crate::{
    random::Random,
    subject::{Identity, Subject},
};

/// In how many of a million turns a snapshot of some star is wanted.
const SNAPSHOT_CHANCE: u64 = 20_000;

/// The most inputs in one turn.
const TURN_INPUTS_MAX: u64 = 16;

/// One server.
pub(crate) struct Server<S: Subject> {
    /// The protocol; `None` while the server is gone.
    pub(crate) node: Option<S>,
    /// What a crash left, if its store outlived it.
    pub(crate) left: Option<S>,
    /// Its journal, if servers have any.
    pub(crate) disk: Disk,
    pub(crate) faults: DiskFaults,
    pub(crate) disk_latency: DiskLatency,
    /// An earlier copy of it.
    pub(crate) backup: Option<Disk>,
    /// The lives that its journal knows, the present one too.
    pub(crate) lineage: Vec<Incarnation>,
    /// Its journal does not name this life yet, and its agent waits for that.
    pub(super) begins: bool,
    /// The latest state of the cluster that its journal has, and with the sync under way.
    pub(crate) document: Option<Arc<ClusterState>>,
    syncing_document: Option<Arc<ClusterState>>,
    /// The mapped file of the life before, and until when its readers believe in it.
    pub(crate) ghost: Option<(S, Time)>,
    /// What its store held when this life began.
    pub(crate) claims: Vec<Claim>,
    pub(crate) incarnation: Incarnation,
    /// Grows with every start and crash: what was meant for an earlier life never reaches this one.
    pub(crate) life: u64,
    pub(crate) inbox: VecDeque<Arrival<S>>,
    turn_planned: bool,
    /// Whether a tick waits in the inbox: a server that was away gets one, not all that it missed.
    tick_waits: bool,
    /// When it last got a tick, by the world's clock.
    ticked_at: u64,
    /// How many faults keep it from taking steps.
    pub(crate) pauses: u32,
    /// What would have happened to it while it is paused.
    pub(super) frozen: Vec<Event<S>>,
    /// Its clock when the world began, and how many millionths faster it runs.
    clock_offset: u64,
    clock_drift: i64,
    /// Until when, on its own clock, it was told that it holds a lease.
    pub(crate) lease_until: Time,
    /// The latest that this was in the present turn: what was answered before the lease was lost was answered with it.
    lease_in_turn: Time,
    /// What keeps its lease and its views.
    pub(crate) steward: Steward,
    /// The servers to which its links are down, and since when on its own clock.
    pub(crate) cut: BTreeMap<ServerId, Time>,
    /// Whether it is about to stop.
    pub(crate) stop: Option<Stop>,
    /// Requests that it has not answered yet.
    pub(crate) open: BTreeSet<Token>,
    turn_random: Random,
}

/// How a server stops.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stop {
    /// For how long it is gone then.
    pub(crate) down_for: u64,
    /// Whether its store may go with it.
    pub(crate) others_hold_all: bool,
}

/// What waits in an inbox.
pub(crate) enum Arrival<S: Subject> {
    Request { token: Token, request: Box<Request> },
    Watch { token: Token, request: Box<WatchRequest> },
    Message { from: ServerId, parcel: Rc<Parcel<S::Message>> },
    LinkUp { to: ServerId, generation: u64 },
    LinkDown(ServerId),
    Control(S::Control),
    Lease(Time),
    Tick,
}

impl<S: Subject> Server<S> {
    pub(crate) fn new(id: ServerId, settings: &Settings, random: &mut Random) -> Self {
        let drift = random.between(0, settings.clock_drift_max * 2) as i64 - settings.clock_drift_max as i64;
        Self {
            node: None,
            left: None,
            disk: Disk::default(),
            faults: DiskFaults::default(),
            disk_latency: DiskLatency::default(),
            backup: None,
            lineage: Vec::new(),
            begins: false,
            document: None,
            syncing_document: None,
            ghost: None,
            claims: Vec::new(),
            incarnation: Incarnation(1),
            life: 0,
            inbox: VecDeque::new(),
            turn_planned: false,
            tick_waits: false,
            ticked_at: 0,
            pauses: 0,
            frozen: Vec::new(),
            clock_offset: random.between(0, settings.clock_offset_max),
            clock_drift: drift,
            lease_until: Time::ZERO,
            lease_in_turn: Time::ZERO,
            steward: Steward::new(
                0,
                settings,
                server_record(id, Incarnation(1), settings.sync.is_some()),
                StoreFacts::default(),
            ),
            cut: BTreeMap::new(),
            stop: None,
            open: BTreeSet::new(),
            turn_random: random.fork(),
        }
    }

    /// This server's clock at a moment of the world.
    pub(crate) fn clock(&self, now: u64) -> Time {
        let drift = i128::from(now) * i128::from(self.clock_drift) / 1_000_000;
        Time((i128::from(self.clock_offset) + i128::from(now) + drift) as u64)
    }

    /// How long the world takes until this clock has gone on by `span`; never too short.
    pub(crate) fn world_time(&self, span: Duration) -> u64 {
        let rate = (1_000_000 + self.clock_drift) as u128;
        (span.as_nanos() * 1_000_000 / rate) as u64 + 1
    }

    /// Whether it may answer reads as far as its lease goes.
    pub(crate) fn holds_lease(&self, now: u64) -> bool {
        self.clock(now) < self.lease_until
    }

    /// The same at any moment of the turn whose answers are on their way.
    pub(crate) fn held_lease(&self, now: u64) -> bool {
        self.clock(now) < self.lease_in_turn
    }
}

impl<S: Subject> World<S> {
    pub(super) fn server(&mut self, id: ServerId) -> &mut Server<S> {
        &mut self.servers[usize::from(id.0)]
    }

    /// Starts a server's next life.
    pub(super) fn start(&mut self, id: ServerId) {
        let stars = self.settings.stars;
        let has_journal = self.settings.sync.is_some();
        let server = &mut self.servers[usize::from(id.0)];
        let identity = Identity { id, name: server_name(id), incarnation: server.incarnation, stars };
        if server.disk.is_empty() {
            server.lineage.clear();
        }
        server.lineage.push(server.incarnation);
        let now = server.clock(self.now);
        let (snapshots, batches) = server.disk.open(self.settings.disk_bug, stars);
        let lacks_end = server.disk.lacks_end();
        let recover = || S::recover(now, &self.subject, &identity, &snapshots, &batches, lacks_end);
        let (mut recovered, journal) = has_journal.then(recover).flatten().unzip();
        if let Some(node) = &mut recovered {
            server.disk.damaged_snapshots().iter().for_each(|damaged| node.add_damaged(damaged));
        }
        server.begins = journal.is_some();
        server.node = recovered.or_else(|| {
            Some(match server.left.take() {
                Some(before) => S::start_warm(&self.subject, &identity, before),
                None => S::start(&self.subject, &identity),
            })
        });
        server.claims = server.node.as_ref().map_or_else(Vec::new, S::claims);
        server.life += 1;
        server.inbox.clear();
        (server.turn_planned, server.tick_waits, server.lease_until) = (false, false, Time::ZERO);
        let (life, clock) = (server.life, server.clock(self.now));
        server.cut = (0..self.settings.servers).map(|other| (ServerId(other), clock)).collect();
        server.cut.remove(&id);
        let first_tick = self.now + server.turn_random.between(0, TICK_MS * MS);
        if let Some(JournalFacts { logs, runs, lacks_end, .. }) = &journal {
            let incarnation = identity.incarnation;
            self.trace.event(self.now, &[18, id.0.into()], &[], || {
                format!("{id}  starts as {incarnation} after {runs:?}, lacks end: {lacks_end}, logs {logs:?}")
            });
        }
        self.checks.forget(id);
        self.begin_recording(id);
        self.queue.plan(first_tick, Event::Tick { server: id, life });
        self.start_agent(id, journal);
        if has_journal {
            self.plan_turn(id);
        }
    }

    fn plan_turn(&mut self, id: ServerId) {
        let (now, turn_delay_max) = (self.now, self.settings.turn_delay_max);
        let server = self.server(id);
        if !std::mem::replace(&mut server.turn_planned, true) {
            let (at, life) = (now + server.turn_random.between(0, turn_delay_max), server.life);
            self.queue.plan(at, Event::Turn { server: id, life });
        }
    }

    /// Begins to sync a server's journal, if there is something new in it.
    pub(super) fn sync(&mut self, id: ServerId) {
        let Some((least, most)) = self.settings.sync else { return };
        let server = &mut self.servers[usize::from(id.0)];
        if server.disk.begin_sync(self.settings.disk_bug) {
            // What waits in the inbox is not written yet.
            if !server.inbox.iter().any(|arrival| matches!(arrival, Arrival::Control(_))) {
                server.syncing_document = server.steward.state();
            }
            let takes = server.turn_random.between(least, most) + server.disk_latency.slowed_by;
            server.disk_latency.begin(server.clock(self.now));
            let (at, life) = (self.now + takes, server.life);
            self.queue.plan(at, Event::Synced { server: id, life });
        }
    }

    /// A sync is done: the server looks at it in its next turn, and the next sync begins.
    pub(super) fn synced(&mut self, id: ServerId) {
        let (bug, lease, now) = (self.settings.disk_bug, self.settings.lease.ttl, self.now);
        let syncs_soon = self.settings.syncs_soon;
        let server = self.server(id);
        server.disk_latency.end(server.clock(now), lease);
        let may_be_late = syncs_soon && !server.begins;
        if let (Some(batch), Some(node)) = (server.disk.end_sync(bug, may_be_late), &mut server.node) {
            node.now_synced(batch, &server.disk.take_finished());
            server.document.clone_from(&server.syncing_document);
            if std::mem::take(&mut server.begins) {
                self.wake_agent(id);
            }
            self.plan_turn(id);
        }
        self.sync(id);
    }

    pub(super) fn server_clock(&self, id: ServerId) -> Time {
        self.servers[usize::from(id.0)].clock(self.now)
    }

    /// Puts something into a server's inbox and plans a turn.
    pub(super) fn arrive(&mut self, id: ServerId, arrival: Arrival<S>) {
        let server = self.server(id);
        if server.node.is_some() {
            server.inbox.push_back(arrival);
            self.plan_turn(id);
        }
    }

    pub(super) fn tick(&mut self, id: ServerId) {
        let now = self.now;
        let server = self.server(id);
        let life = server.life;
        // An idle server gets the fewest ticks that a real one may get.
        let until = server.clock(now) + IDLE_TICK;
        let is_idle =
            |node: &S| node.may_skip_ticks() && node.as_star().is_none_or(|node| node.are_watches_idle_until(until));
        let is_skipped =
            server.node.as_ref().is_some_and(is_idle) && now - server.ticked_at < IDLE_TICK.as_nanos() as u64;
        if !is_skipped && !std::mem::replace(&mut server.tick_waits, true) {
            server.ticked_at = now;
            self.arrive(id, Arrival::Tick);
            self.report_to_agent(id);
        }
        self.queue.plan(now + TICK_MS * MS, Event::Tick { server: id, life });
    }

    /// A server takes a batch of what has arrived, as a real one drains its queue.
    pub(super) fn turn(&mut self, id: ServerId) -> Result<(), String> {
        let at = usize::from(id.0);
        let life = self.servers[at].life;
        let now = self.servers[at].clock(self.now);
        let batch = 1 + self.servers[at].turn_random.below(TURN_INPUTS_MAX);
        let mut effects = std::mem::take(&mut self.effects);
        self.servers[at].lease_in_turn = self.servers[at].lease_until;
        self.before_turn(id);
        for _ in 0..batch {
            let Some(arrival) = self.servers[at].inbox.pop_front() else { break };
            self.before_input(id, &arrival);
            let Some(input) = self.input(id, arrival) else {
                self.check_watch_responses(id)?;
                continue;
            };
            self.steps += 1;
            let node = self.servers[at].node.as_mut().ok_or("a server that is gone takes a turn")?;
            let sent = effects.sent().len();
            node.step(now, input, &mut effects);
            self.check_copies(id, &effects.sent()[sent..])?;
            self.record_expiry_times(id);
            self.record_changes(id)?;
        }
        let sent = effects.sent().len();
        let stars = u64::from(self.settings.stars);
        // A log can be cut only after its last snapshot.
        let takes_snapshots = self.settings.sync.is_some() && !self.settings.only_cuts;
        let server = &mut self.servers[at];
        if let Some(node) = &mut server.node {
            if takes_snapshots && server.turn_random.chance(SNAPSHOT_CHANCE) {
                node.want_snapshot(StarId(server.turn_random.below(stars) as u16));
            }
            let laps = |node: &S| node.as_star().map_or(0, |star| star.counters().laps);
            let before = laps(node);
            node.end_turn(now, &mut effects);
            self.laps += laps(node) - before;
            server.disk.write(node.take_written(), node.take_snapshots());
            if let Some((turn, records)) = node.take_checkpoint() {
                server.disk.checkpoint(turn, records);
            }
            if node.take_settled() {
                server.disk.resolve_missing_tail();
            }
        }
        self.check_copies(id, &effects.sent()[sent..])?;
        self.record_changes(id)?;
        self.answer_watches(id)?;
        self.dispatch(id, &mut effects)?;
        self.effects = effects;
        let server = &mut self.servers[at];
        server.turn_planned = !server.inbox.is_empty();
        if server.turn_planned {
            let next = self.now + 1 + server.turn_random.below(self.settings.turn_delay_max + 1);
            self.queue.plan(next, Event::Turn { server: id, life });
        }
        self.sync(id);
        self.lease_is_held(id)?;
        if self.has_history_ended() {
            return self.servers[at].node.as_ref().map_or(Ok(()), S::check);
        }
        // These run first, because they find the writes that a recovery has renumbered. A failure of the objects is more specific.
        let checked = self.checks.after_turn(&self.servers, &self.book, &self.foundations, self.now, id);
        self.check_objects(id).and(checked).inspect(|()| self.maybe_lose_disk(id))
    }

    /// A server that counts on its lease has it: as long as its clock is within the margin, it stops first.
    fn lease_is_held(&self, id: ServerId) -> Result<(), String> {
        let server = &self.servers[usize::from(id.0)];
        if server.holds_lease(self.now) && !self.plane.respects(id, server.incarnation, self.now) {
            return Err(format!("lease exclusion: server {id} relies on a lease that has ended at the control plane"));
        }
        Ok(())
    }

    /// What the protocol is told of an arrival, if anything.
    fn input(&mut self, id: ServerId, arrival: Arrival<S>) -> Option<Input<S::Message, S::Control>> {
        let number = u64::from(id.0);
        let Self { trace, servers, network, now, .. } = self;
        let server = &mut servers[usize::from(id.0)];
        Some(match arrival {
            Arrival::Request { token, request } => {
                let of = [1, token.connection << 32 ^ token.request, number, digest(&request.body)];
                trace.event(*now, &of, &request.value, || {
                    format!("{id} <- client {} #{}  {:?}", token.connection, token.request, request.body)
                });
                server.open.insert(token);
                Input::Request { token, request: *request }
            }
            Arrival::Watch { token, request } => {
                self.start_watch(id, token, *request);
                return None;
            }
            Arrival::Message { from, parcel } => {
                let of = [2, u64::from(from.0), number, parcel.digest];
                trace.event(*now, &of, &[], || format!("{id} <- {from}  {}", S::shown(&parcel.message)));
                Input::Message { from, message: Parcel::unpack(parcel) }
            }
            Arrival::LinkUp { to, generation } => {
                if !network.open(id, to, generation) {
                    return None;
                }
                server.cut.remove(&to);
                trace.event(*now, &[3, to.0.into(), number], &[], || format!("{id}  link to {to} is up"));
                Input::LinkUp(to)
            }
            Arrival::LinkDown(to) => {
                let since = server.clock(*now);
                server.cut.entry(to).or_insert(since);
                trace.event(*now, &[4, to.0.into(), number], &[], || format!("{id}  link to {to} is down"));
                Input::LinkDown(to)
            }
            Arrival::Control(control) => {
                trace.event(*now, &[5, 0, number], &[], || format!("{id}  view update"));
                Input::Control(control)
            }
            Arrival::Lease(until) => {
                server.lease_until = until;
                server.lease_in_turn = until.max(server.lease_in_turn);
                trace.event(*now, &[5, until.0, number], &[], || format!("{id}  lease update"));
                Input::Control(S::lease(until))
            }
            Arrival::Tick => {
                server.tick_waits = false;
                trace.event(*now, &[6, 0, number], &[], || format!("{id}  tick"));
                Input::Tick
            }
        })
    }

    fn dispatch(&mut self, id: ServerId, effects: &mut Outgoing<S::Message>) -> Result<(), String> {
        for effect in effects.drain() {
            match effect {
                Sent::Parcel { to, parcel } => {
                    if usize::from(to.0) >= self.servers.len() || to == id {
                        return Err(format!("server {id} sends to server {to}"));
                    }
                    if let Some((at, generation)) = self.network.send(self.now, id, to) {
                        self.queue.plan(at, Event::Deliver { from: id, to, generation, parcel });
                    } else {
                        let numbers = [7, id.0.into(), to.0.into()];
                        self.trace.event(self.now, &numbers, &[], || {
                            format!("{id} -> {to}  LOST {}", S::shown(&parcel.message))
                        });
                    }
                }
                Sent::Answer { token, answer } => {
                    if !self.server(id).open.remove(&token) {
                        return Err(format!("server {id} answers {token:?}, which is not open: {:?}", answer.0));
                    }
                    self.note_answer(id, token, &answer.0)?;
                    let at = self.now + self.network.other_delay();
                    self.queue.plan(at, Event::Answer { token, answer });
                }
            }
        }
        Ok(())
    }
}
