//! Runs the servers' agents, which are the real ones, against the control plane of this world: their calls take time and get
//! lost, and so do the answers.

use std::{sync::Arc, time::Duration};

use star_control::{
    AgentConfig, AgentError, CasOutcome, ClusterState, ControlEvent, Revision, ServerRecord, StoreFacts, View,
    agent::{Agent, Answer, Call, Effect, Found, Input, JournalFacts, PlacementPolicy, ServerReport},
    settings::{ClusterSettings, Values},
};
use star_core::{
    ids::{Epoch, ServerId, StarId},
    time::Time,
};

use super::{
    Event, World,
    plane::{server_name, server_record},
    replicas::{Follower, Replicas, SettingsStep},
    server::{Arrival, Stop},
    settings::Settings,
    trace::{recovery_lines, view_line},
};
use crate::subject::Subject;

/// A server's agent, with what this world remembers for it.
#[derive(Debug)]
pub(crate) struct Steward {
    pub(super) agent: Agent,
    /// `None` if all servers have the same settings.
    pub(super) follower: Option<Follower>,
    /// When its server started, by the world's clock.
    began: u64,
    /// When it wants to be asked again, and the number of that plan: only the latest counts.
    look: (Time, u64),
    /// Its call that waits for a change of the document.
    follows: Option<u64>,
    /// What its server had reported at its last step, and the joins that had stalled.
    report: (ServerReport, Vec<(StarId, Epoch)>),
}

/// What happens to an agent.
#[derive(Debug)]
pub(crate) enum Occasion {
    /// The time of the latest plan has come, if this is its number.
    Look(u64),
    /// Its server has something new to say.
    Word,
    /// What came of a call.
    Answer(u64, Result<Answer, AgentError>),
    /// The control plane shows this document to whoever waits for a change.
    News(Revision, Arc<ClusterState>),
    /// Its server may end, as soon as nothing is lost by that.
    End,
    /// A step in reading the cluster's settings.
    Settings(SettingsStep),
}

impl Steward {
    pub(crate) fn new(now: u64, settings: &Settings, me: ServerRecord, store: StoreFacts) -> Self {
        Self::with_follower(now, settings, me, store, None)
    }

    fn with_follower(
        now: u64,
        settings: &Settings,
        mut me: ServerRecord,
        store: StoreFacts,
        follower: Option<Follower>,
    ) -> Self {
        if settings.witness() == Some(me.id) {
            me.witness = true;
        }
        let mut plan = settings.plan();
        plan.replicas = follower.as_ref().map_or(plan.replicas, |follower| follower.file.replicas);
        let mut agent = Agent::new(me, AgentConfig { cluster: "simulated".into(), plan, lease: settings.lease });
        if follower.is_some() {
            agent.set_settings(None);
        } else if settings.has_min_copies {
            let replace_after = Duration::from_nanos(settings.moves.map_or(0, |moves| moves.replace_after));
            let values = Values::new(settings.replicas, replace_after);
            agent.set_settings(Some(ClusterSettings { values, read_after: Revision(u64::MAX), ..Default::default() }));
        }
        agent.plant_settings_bug(settings.settings_bug);
        agent.plant_witness_bug(settings.witness_bug);
        agent.plant_move_bug(settings.move_bug);
        agent.plant_demotion_bug(settings.demotion_bug);
        if settings.sickness.is_some() {
            agent.report_peers(true);
        }
        agent.know_store(store);
        agent.plant(settings.control_bug);
        Self {
            agent,
            follower,
            began: now,
            look: (Time::ZERO, 0),
            follows: None,
            report: (ServerReport::default(), Vec::new()),
        }
    }

    /// The latest revision of the document that it has seen; none before it is registered.
    pub(crate) fn revision(&self) -> Revision {
        self.agent.known().map_or(Revision::ABSENT, |(revision, _)| revision)
    }

    /// The latest state of the cluster that it has seen.
    pub(crate) fn state(&self) -> Option<Arc<ClusterState>> {
        self.agent.known().map(|(_, state)| Arc::clone(state))
    }
}

impl<S: Subject> World<S> {
    /// A new life begins: it must register before anything else.
    pub(super) fn start_agent(&mut self, id: ServerId, journal: Option<JournalFacts>) {
        let server = &self.servers[usize::from(id.0)];
        let (claims, mut objects) = (server.claims.clone(), 0);
        server.node.iter().for_each(|node| node.objects(&mut |_, _, _| objects += 1));
        let me = ServerRecord { claims, ..server_record(id, server.incarnation, self.settings.sync.is_some()) };
        let store = StoreFacts { was_found: objects > 0, objects, ..self.store_facts() };
        let follower = self.start_follower(id);
        let mut steward = Steward::with_follower(self.now, &self.settings, me, store, follower);
        if let Some(mut journal) = journal {
            journal.logs.retain(|_, log| log.is_damaged() || !self.settings.hides_log_ends);
            steward.agent.know_journal(journal);
        }
        self.server(id).steward = steward;
        self.wake_agent(id);
    }

    /// An agent that has not begun does.
    pub(super) fn wake_agent(&mut self, id: ServerId) {
        self.occasion_in(id, 0, Occasion::Look(0));
    }

    /// Wakes the agent if its server has something new to report. A real server checks that with each tick.
    pub(super) fn report_to_agent(&mut self, id: ServerId) {
        let word = self.word(id);
        let server = self.server(id);
        if server.steward.report != (word, server.node.as_ref().map_or_default(S::stalled_joins)) {
            self.occasion_in(id, 0, Occasion::Word);
        }
    }

    /// Where copies are lost, people give them up in the end.
    fn store_facts(&self) -> StoreFacts {
        let is_lost = (self.settings.loses_copies && !self.settings.keeps_stores) || self.disasters.lossy > 0;
        let lose_objects = if self.lost_disk.is_some() { self.accepts_further_loss } else { self.healing && is_lost };
        StoreFacts { lose_objects, ..StoreFacts::default() }
    }

    /// People tell the servers that run what they have given up.
    pub(super) fn give_up_objects(&mut self) {
        let facts = self.store_facts();
        self.servers.iter_mut().for_each(|server| server.steward.agent.know_store(facts));
    }

    /// Something happens to the agent of a server that runs.
    pub(super) fn agent(&mut self, id: ServerId, occasion: Occasion) -> Result<(), String> {
        if self.server(id).begins && !matches!(occasion, Occasion::Settings(_)) {
            return Ok(());
        }
        let steward = &mut self.server(id).steward;
        let input = match occasion {
            Occasion::Look(number) if number == steward.look.1 => {
                steward.look.0 = Time::ZERO;
                Input::Look
            }
            Occasion::Look(_) => return Ok(()),
            Occasion::Word => Input::Look,
            Occasion::Answer(number, answer) => Input::Answer(number, answer),
            Occasion::News(revision, state) => match steward.follows.take() {
                Some(number) => Input::Answer(number, Ok(Answer::Document(Some(Found { revision, state: Ok(state) })))),
                None => return Ok(()),
            },
            Occasion::Settings(step) => {
                self.on_settings_step(id, step);
                return Ok(());
            }
            Occasion::End => {
                self.end_stop(id);
                return Ok(());
            }
        };
        self.step_agent(id, input)
    }

    pub(super) fn step_agent(&mut self, id: ServerId, input: Input) -> Result<(), String> {
        let (now, life, word) = (self.server_clock(id), self.server(id).life, self.word(id));
        if let Some(policy) = self.placement_policy() {
            self.server(id).steward.agent.set_placement(policy);
            let spaces = self.spaces();
            self.server(id).steward.agent.set_spaces(spaces);
        }
        let server = self.server(id);
        let began = server.steward.began;
        let stalled_joins = server.node.as_ref().map_or_default(S::stalled_joins);
        server.steward.agent.set_stalled_joins(&stalled_joins);
        if let Some(star) = server.node.as_ref().and_then(S::as_star) {
            server.steward.agent.set_slow_peers(&star.slow_peers());
        }
        server.steward.report = (word.clone(), stalled_joins);
        for effect in self.server(id).steward.agent.step(now, &word, input) {
            if self.server(id).life != life {
                return Ok(()); // It has ended by the one before.
            }
            match effect {
                Effect::Tell(event) => self.tell(id, event),
                Effect::Ask { number, call, limit } => self.call(id, number, call, limit),
                Effect::End(Err(AgentError::GivenUp(why))) if self.plane.has_shown_less(began) => {
                    self.give_journal_up(id, &why);
                    return Ok(());
                }
                Effect::End(Err(AgentError::NotRecovered { .. })) => return self.replace_refused_server(id),
                Effect::End(Err(error)) => return Err(format!("the agent of server {id} failed: {error}")),
                Effect::End(Ok(())) => {}
            }
        }
        let server = self.server(id);
        let at = server.steward.agent.next_look();
        if server.life == life && at != server.steward.look.0 && at != Time(u64::MAX) {
            server.steward.look = (at, server.steward.look.1 + 1);
            let (number, wait) = (server.steward.look.1, server.world_time(at.since(now)));
            self.occasion_in(id, wait, Occasion::Look(number));
        }
        Ok(())
    }

    /// With `--moves`, one server after another is the largest, until the faults end.
    fn placement_policy(&self) -> Option<PlacementPolicy> {
        let moves = self.settings.moves?;
        let largest = self.now / moves.period % u64::from(self.settings.servers);
        let size = |id: u16| (server_name(ServerId(id)), if u64::from(id) == largest { 100 } else { 1 });
        let policy = PlacementPolicy {
            replace_after: Duration::from_nanos(moves.replace_after),
            capacities: (!self.healing).then(|| (0..self.settings.servers).map(size).collect()),
            ..PlacementPolicy::default()
        };
        Some(policy)
    }

    pub(super) fn occasion_in(&mut self, id: ServerId, delay: u64, occasion: Occasion) {
        let life = self.server(id).life;
        self.queue.plan(self.now + delay, Event::Agent { server: id, life, occasion });
    }

    /// What a server says to its agent.
    fn word(&mut self, id: ServerId) -> ServerReport {
        let (now, lease) = (self.server_clock(id), self.settings.lease.ttl);
        let server = self.server(id);
        let (Some(node), leaves) = (&server.node, server.stop.is_some()) else { return ServerReport::default() };
        let settled = if leaves { node.settled() } else { None };
        let disk_trouble = server.disk_latency.unhealthy_since(now, lease);
        let offers = node.offers();
        ServerReport { ready: node.may_advance(), cut: server.cut.clone(), disk_trouble, settled, leaves, offers }
    }

    fn tell(&mut self, id: ServerId, event: ControlEvent) {
        match event {
            ControlEvent::Cluster(state) => {
                self.arrive(id, Arrival::Control(S::cluster(state)));
                self.read_settings(id, false);
            }
            ControlEvent::Lease { until } => self.arrive(id, Arrival::Lease(until)),
            ControlEvent::LeaseLost => self.arrive(id, Arrival::Lease(Time::ZERO)),
            ControlEvent::Left { others_hold_all } => {
                if let Some(stop) = &mut self.server(id).stop {
                    stop.others_hold_all = others_hold_all;
                }
                self.end_stop(id);
            }
            ControlEvent::Waiting(_)
            | ControlEvent::Unreachable(_)
            | ControlEvent::Answers
            | ControlEvent::Awaited(_) => {
                self.trace.event(self.now, &[14, id.0.into()], &[], || format!("{id}  reports: {event:?}"));
            }
        }
    }

    /// A server is told to stop, and is to be gone for so long then.
    pub(super) fn begin_stop(&mut self, id: ServerId, down_for: u64) {
        self.server(id).stop = Some(Stop { down_for, others_hold_all: false });
        self.occasion_in(id, 0, Occasion::Word);
    }

    /// A server has ended in order.
    pub(super) fn give_lease_back(&mut self, id: ServerId) {
        let (now, word) = (self.server_clock(id), self.word(id));
        for effect in self.server(id).steward.agent.step(now, &word, Input::Stop) {
            if let Effect::Ask { number, call, limit } = effect {
                self.call(id, number, call, limit);
            }
        }
    }

    /// A server that should end looks again whether it may.
    pub(super) fn end_later(&mut self, id: ServerId) {
        self.occasion_in(id, self.settings.lease.look_every().as_nanos() as u64, Occasion::End);
    }

    /// Sends a call on its way; it may be lost, and so may its answer.
    fn call(&mut self, id: ServerId, number: u64, call: Call, limit: Option<Duration>) {
        if let Call::Changed(known) = call {
            self.server(id).steward.follows = Some(number);
            if self.plane.is_reached_by(id) && self.plane.document().0 != known {
                let delay = self.network.other_delay();
                self.tell_views(id, delay);
            }
            return;
        }
        let (life, connection) = (self.server(id).life, self.plane.connection);
        let at = self.now + self.network.other_delay();
        self.queue.plan(at, Event::Call { server: id, life, connection, number, call });
        let limit = limit.unwrap_or(self.settings.lease.useful());
        let patience = self.server(id).world_time(limit);
        self.occasion_in(id, patience, Occasion::Answer(number, Err(AgentError::Slow(limit))));
    }

    /// A call has reached the control plane, if that is there.
    pub(super) fn on_call(&mut self, id: ServerId, life: u64, number: u64, call: Call) -> Result<(), String> {
        if !self.plane.is_reached_by(id) || self.network.loses() {
            return Ok(());
        }
        let now = self.now;
        let answer = match call {
            Call::Get | Call::Changed(_) => {
                let (revision, state) = self.plane.document();
                Answer::Document((revision != Revision::ABSENT).then_some(Found { revision, state: Ok(state) }))
            }
            Call::Acquire(holder) => Answer::Lease(self.plane.acquire(id, holder, now)),
            Call::Renew(holder) => Answer::Lease(self.plane.renew(id, holder, now)),
            Call::Release(holder) => {
                self.plane.release(id, holder);
                return Ok(());
            }
            Call::Leases => Answer::Leases(self.plane.leases(now)),
            Call::Set { expected, after, unleased } => Answer::Set(self.set(id, expected, &after, &unleased)?),
        };
        if !self.network.loses() {
            let at = now + self.network.other_delay();
            self.queue.plan(at, Event::Agent { server: id, life, occasion: Occasion::Answer(number, Ok(answer)) });
        }
        Ok(())
    }

    fn set(
        &mut self,
        by: ServerId,
        expected: Revision,
        after: &Arc<ClusterState>,
        unleased: &[String],
    ) -> Result<CasOutcome, String> {
        let before = self.plane.document();
        if self.lost_disk.is_none()
            && (self.would_skip_comparison(by, &before.1, after) || self.leaves_only_unsynced(&before.1, after))
        {
            return Ok(CasOutcome::Conflict);
        }
        // What comes after a star went on with a store that lacks writes cannot be judged. So people mostly remove all stores
        // instead, and the star begins anew.
        let mut stars = after.stars.iter().zip(&before.1.stars);
        let may_lack_writes = stars.any(|(now, then)| now.may_lack_writes && now.resumed != then.resumed);
        let may_lack_writes = may_lack_writes && !self.settings.keeps_stores;
        if expected == before.0 && may_lack_writes && self.fault_random.chance(900_000) {
            self.plane.change(without_stores(&before.1));
            self.views_changed(by);
            return Ok(CasOutcome::Conflict);
        }
        let Self { plane, servers, settings, healing, .. } = self;
        // In most worlds no history ends: see `World::can_lose`.
        let is_kept = |state: &ClusterState| {
            // A disk with a lost batch may not survive another fault. After the last fault, its intact logs count.
            let has_end = |id: &ServerId| !servers[usize::from(id.0)].disk.lacks_end();
            let has_log =
                |view: &View| *healing && view.holders().filter(has_end).any(|id| has_intact_post(state, id, view));
            let kept = |view| has_log(view) || servers.iter().enumerate().any(|(at, one)| one.is_copy(at, state, view));
            settings.loses_copies || state.stars.iter().all(|view| view.founded.0 == 0 || kept(view))
        };
        let outcome = plane.compare_and_set(self.now, expected, after, unleased, is_kept);
        if matches!(outcome, CasOutcome::Done(_)) && (after.rollback != before.1.rollback || self.has_history_ended()) {
            // After a rollback no view has changed, and the checks would compare the older document with the latest.
            self.views_changed(by);
        } else if let CasOutcome::Done(_) = outcome {
            self.check_consent(by, &before.1, self.store_facts().lose_objects)?;
            self.check_replicas(by, &before.1)?;
            self.check_witness(by, &before.1)?;
            self.check_demotions(by, &before.1)?;
            self.check_moves(by, &before.1)?;
            self.check_recovery(by, &before.1, self.store_facts().lose_objects)?;
            self.views_changed(by);
        }
        Ok(outcome)
    }

    /// The document has changed: whoever can be reached hears of it.
    pub(super) fn views_changed(&mut self, by: ServerId) {
        let Self { trace, plane, .. } = self;
        trace.event(self.now, &[12, by.0.into()], &[], || {
            let views: Vec<String> = plane.state().stars.iter().map(view_line).collect();
            let lost = plane.state().stars.iter().flat_map(|view| recovery_lines(plane.state(), view));
            lost.fold(format!("VIEWS {}", views.join("  ")), |text, line| format!("{text}\n{:>17}{line}", ""))
        });
        self.views += 1;
        self.replicas.iter_mut().for_each(Replicas::on_views_changed);
        let resumed = self.foundations.note_resumed(self.plane.state());
        self.resumed += resumed;
        let may_lack_writes = self.plane.state().stars.iter().any(|view| view.may_lack_writes);
        self.is_over |= resumed > 0 && may_lack_writes && !self.settings.keeps_stores;
        for star in self.foundations.note(self.now, self.plane.state()) {
            // The lost disk excuses no reset.
            if self.lost_disk.is_none() {
                self.book.begin_anew(star, self.settings.stars);
                self.copies.forget(star, Some(self.now));
            }
        }
        self.excuse_gaps();
        if !self.plane.has_lost_memory() && !self.has_history_ended() {
            self.copies.record_views(self.plane.state());
        }
        for id in (0..self.settings.servers).map(ServerId) {
            if self.plane.is_reached_by(id) {
                let delay = self.network.other_delay();
                self.tell_views(id, delay);
            }
        }
    }

    /// A server hears what the views are, once its question that waits for a change is answered.
    pub(super) fn tell_views(&mut self, id: ServerId, delay: u64) {
        let (revision, state) = self.plane.document();
        self.occasion_in(id, delay, Occasion::News(revision, state));
    }
}

/// The state after people removed the stores that nobody uses.
fn without_stores(state: &ClusterState) -> ClusterState {
    let mut state = state.clone();
    for server in &mut state.servers {
        server.claims.clear();
        server.doubtful.clear();
    }
    state
}

/// Whether a restarted server has published a log of the star that lacks no record.
fn has_intact_post(state: &ClusterState, id: ServerId, view: &View) -> bool {
    let post = state.server(id).and_then(|server| server.returning.as_ref());
    post.and_then(|post| post.logs.get(&view.star)).is_some_and(|log| !log.is_damaged())
}
