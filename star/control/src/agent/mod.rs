//! A server's agent: it registers the server, keeps its lease, hears of new views, installs what the planner proposes, and
//! hands over before the server ends.
//!
//! Pure: time and what the server says are arguments, and what the control plane is asked comes out as effects. Servers run
//! it by [`crate::AgentTask`], and the simulator in its own world.

mod absences;
mod blocked_stars;
mod bug;
mod error;
mod expected_cluster;
mod expired_peers;
mod handover;
mod keep;
mod knowledge;
mod peer_reports;
mod register;
mod renewals;
mod settings;
mod siblings;
mod spaces;
mod spare;
mod survivor;
mod tend;
mod watchdog;
mod witness;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use star_core::{
    alarm::Schedule,
    ids::{Epoch, Incarnation, ServerId, StarId},
    time::Time,
    view::Replayed,
};

use self::{
    absences::Absences, bug::Planted, handover::Handover, keep::Keeping, knowledge::Knowledge,
    peer_reports::PeerReports, register::Registration, tend::Tending, watchdog::Watchdog,
};
pub use self::{
    absences::PlacementPolicy,
    bug::Bug,
    error::{AgentError, RollbackError},
    expected_cluster::ExpectedCluster,
    handover::next_handover_step,
    register::check_rollback,
};
pub use self::{settings::SettingsBug, witness::WitnessBug};
use crate::{
    lease::{LeaseConfig, LeaseRequest, LeaseState},
    plan::{PlanConfig, ended_lives},
    plane::{CasOutcome, Lease, Revision},
    view::{ClusterState, Offer, ServerRecord},
};

/// What the server has to know. Events come in an order that is safe to act on: a [`ControlEvent::Lease`] that counts
/// comes after the [`ControlEvent::Cluster`] with all that was decided before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlEvent {
    /// The cluster's state has changed; some states may be skipped.
    Cluster(Arc<ClusterState>),
    /// The server may answer reads before this time of its own clock.
    Lease {
        /// The first moment at which it may not any more.
        until: Time,
    },
    /// The server must answer no read until the next [`ControlEvent::Lease`].
    LeaseLost,
    /// Registration waits for something to end by itself; a sentence for people.
    Waiting(String),
    /// The control plane gives no answer, or none that can be used; it is tried again all the time. What the server
    /// knows still holds, and its lease until it ends.
    Unreachable(star_core::status::Warning),
    /// What [`ControlEvent::Waiting`] or [`ControlEvent::Unreachable`] said is over.
    Answers,
    /// Which stars wait for servers that have ended, and what to do; `None`: none does any more.
    Awaited(Option<String>),
    /// What the server had was handed over, or cannot be in time: it may end now. Once, after [`ServerReport::leaves`].
    Left {
        /// The control plane has just confirmed that other living servers hold all objects. Only then may the store go.
        others_hold_all: bool,
    },
}

/// What a server says to its agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerReport {
    /// The stars in which the server may take its next step, in their epochs; see [`crate::plan::advanced`].
    pub ready: Vec<(StarId, Epoch)>,
    /// The servers that it cannot reach, and since when.
    pub cut: BTreeMap<ServerId, Time>,
    /// Since when its disk has been in trouble.
    pub disk_trouble: Option<Time>,
    /// The stars in which everything that it knows of is done and noted in its store, in their epochs, once it is about to
    /// end; `None` for a server whose store goes with it.
    pub settled: Option<Vec<(StarId, Epoch)>>,
    /// Whether it is about to end, so that its part is to be handed over.
    pub leaves: bool,
    /// What it has of stars without members. `None` if it never says.
    pub offers: Option<Vec<Offer>>,
}

/// What an agent must know besides its server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentConfig {
    /// The name of the cluster.
    pub cluster: String,
    /// What the views should look like.
    pub plan: PlanConfig,
    /// How long leases run; the same at all servers.
    pub lease: LeaseConfig,
}

/// What an agent must know of its server's store, so that no objects are lost by a mistake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreFacts {
    /// An earlier run of the server left the store.
    pub was_found: bool,
    /// How many objects the store held when the server started.
    pub objects: u64,
    /// The store goes with its server, so nobody relies on it.
    pub is_temporary: bool,
    /// People have given up all objects that are not there (`--lose-objects`).
    pub lose_objects: bool,
}

/// What the server's journal says, if it has one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JournalFacts {
    /// The last run that had a place in the cluster, and those that began after it.
    pub runs: Vec<Incarnation>,
    /// The latest state of the cluster that the server acted on.
    pub cluster: Option<ClusterState>,
    /// The last writes may be missing, so the server gets no places back.
    pub lacks_end: bool,
    /// Every run of which the journal has a record.
    pub lineage: BTreeSet<Incarnation>,
    /// What the replay found of each star.
    pub logs: BTreeMap<StarId, Replayed>,
}

/// What happens to an agent.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time has passed: see [`Agent::next_look`]. Also, the server has said something new.
    Look,
    /// What came of a call, once for each. An error if there was no answer.
    Answer(u64, Result<Answer, AgentError>),
    /// The server has stopped to answer reads and to ack. From now on others may go on without it.
    Stop,
}

/// What an agent wants.
#[derive(Clone, Debug)]
pub enum Effect {
    /// The server is to know this.
    Tell(ControlEvent),
    /// The control plane is asked; its answer comes back under the same number.
    Ask {
        /// The number of the call.
        number: u64,
        /// The question.
        call: Call,
        /// After this time [`AgentError::Slow`] is the answer; `None`: the plane's own patience counts.
        limit: Option<Duration>,
    },
    /// The agent has ended. After an error the server must stop; its lease runs out by itself.
    End(Result<(), AgentError>),
}

/// What a control plane is asked. The document is the cluster's, and the lease is of the agent's server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// For the document.
    Get,
    /// For the document, once it has another revision.
    Changed(Revision),
    /// To change the document.
    Set {
        /// Only if it has this revision.
        expected: Revision,
        /// What it is to hold.
        after: Arc<ClusterState>,
        /// Only if the leases of these servers are free.
        unleased: Vec<String>,
    },
    /// To give the lease to this life of the server.
    Acquire(Incarnation),
    /// To lengthen its lease.
    Renew(Incarnation),
    /// To end its lease.
    Release(Incarnation),
    /// Who holds a lease.
    Leases,
}

/// What a control plane answers.
#[derive(Clone, Debug)]
pub enum Answer {
    /// To [`Call::Get`] and [`Call::Changed`]; `None` if there is none.
    Document(Option<Found>),
    /// To [`Call::Set`].
    Set(CasOutcome),
    /// To [`Call::Acquire`] and [`Call::Renew`]: whether it is held now.
    Lease(bool),
    /// To [`Call::Release`].
    Released,
    /// To [`Call::Leases`].
    Leases(Vec<Lease>),
}

/// The cluster's document.
#[derive(Clone, Debug)]
pub struct Found {
    /// How often it has changed.
    pub revision: Revision,
    /// What it says; a sentence for people where that cannot be read.
    pub state: Result<Arc<ClusterState>, String>,
}

/// What a call was for.
#[derive(Debug)]
enum Purpose {
    Register(register::Pending),
    FollowViews,
    /// The request's number, and the revision that was known when it went out.
    Lease(u64, LeaseRequest, Revision),
    Tend(tend::Asked),
    HandOver(handover::Pending),
    /// Writes or removes [`ClusterState::rollback`].
    Rollback,
    Release,
}

/// How far an agent is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Registers,
    Works,
    /// Nothing is left to do until the server has stopped.
    Rests,
    GivesLeaseBack,
    Ended,
}

/// When nothing but an answer is waited for.
const NEVER: Time = Time(u64::MAX);

/// One server's agent.
#[derive(Debug)]
pub struct Agent {
    me: ServerRecord,
    config: AgentConfig,
    store: StoreFacts,
    journal: Option<JournalFacts>,
    planted: Planted,
    stage: Stage,
    knowledge: Knowledge,
    /// The calls that are not answered yet, by their numbers.
    calls: BTreeMap<u64, Purpose>,
    last_call: u64,
    registration: Registration,
    keeping: Keeping,
    watchdog: Watchdog,
    /// When the lease is renewed.
    renewals: Schedule,
    /// When it asks for changes of the views again.
    follow_at: Time,
    /// When it last began to wait for a change of the views.
    follows_since: Time,
    tending: Tending,
    peer_reports: PeerReports,
    absences: Absences,
    measurements: spaces::Measurements,
    settings: settings::Source,
    handover: Handover,
    is_spare: bool,
    settings_bug: Option<SettingsBug>,
    witness_bug: Option<WitnessBug>,
}

impl Agent {
    /// An agent for the server `me`; `me.id` is not looked at, the cluster gives it. A server that has kept its memory
    /// comes with the same incarnation, any other with a guess: if the one before was not lower, because a date went back,
    /// it becomes one after that, which the state shows.
    pub fn new(me: ServerRecord, config: AgentConfig) -> Self {
        let lease = config.lease;
        Self {
            me,
            config,
            store: StoreFacts::default(),
            journal: None,
            planted: Planted::default(),
            stage: Stage::Registers,
            knowledge: Knowledge::default(),
            calls: BTreeMap::new(),
            last_call: 0,
            registration: Registration::default(),
            keeping: Keeping::new(lease),
            watchdog: Watchdog::default(),
            renewals: Schedule::new(lease.renew_every(), Duration::ZERO),
            follow_at: Time::ZERO,
            follows_since: Time::ZERO,
            tending: Tending::new(lease),
            peer_reports: PeerReports::default(),
            absences: Absences::default(),
            measurements: spaces::Measurements::default(),
            settings: settings::Source::Own,
            handover: Handover::NotStarted,
            is_spare: false,
            settings_bug: None,
            witness_bug: None,
        }
    }

    /// What is known of the server's store, if others may rely on it.
    pub fn know_store(&mut self, store: StoreFacts) {
        self.store = store;
    }

    /// The server goes on from a journal, or has an empty one. That must name the present run before the agent's first step.
    pub fn know_journal(&mut self, journal: JournalFacts) {
        self.journal = Some(journal);
    }

    /// Sets how far the wall clock is ahead of the agent's. All servers then renew at the same times, which saves the control plane work.
    pub(crate) fn set_wall_offset(&mut self, offset: Duration) {
        self.renewals = Schedule::new(self.config.lease.renew_every(), offset);
    }

    /// Plants a bug, so that a test can show that it is detected. It has an effect only with the cargo feature `planted-bugs`.
    pub fn plant(&mut self, bug: Option<Bug>) {
        self.planted = Planted(bug);
    }

    /// The latest state of the cluster that it has seen, and its revision; none before the server is registered.
    pub fn known(&self) -> Option<(Revision, &Arc<ClusterState>)> {
        self.knowledge.known()
    }

    /// Something happens. `report`: what the server says at `now`, on the server's own clock.
    pub fn step(&mut self, now: Time, report: &ServerReport, input: Input) -> Vec<Effect> {
        let outcome = match input {
            _ if self.stage == Stage::Ended => return Vec::new(),
            Input::Look => Ok(()),
            Input::Answer(number, answer) => self.take(now, report, number, answer),
            Input::Stop => {
                self.stop();
                Ok(())
            }
        };
        if let Err(error) = outcome.and_then(|()| self.go_on(now, report)) {
            self.end(Err(error));
        }
        std::mem::take(&mut self.knowledge.effects)
    }

    /// When it wants to be asked again, if no answer comes before, and the server reports nothing new.
    pub fn next_look(&self) -> Time {
        match self.stage {
            Stage::Registers => self.registration.at,
            Stage::Works => {
                self.keeping.at.min(self.follow_at).min(self.tending.next_look()).min(self.handover.next_tick())
            }
            Stage::Rests | Stage::GivesLeaseBack | Stage::Ended => NEVER,
        }
    }

    fn go_on(&mut self, now: Time, report: &ServerReport) -> Result<(), AgentError> {
        match self.stage {
            Stage::Registers => self.register(now, report),
            Stage::Works => {
                if now >= self.follow_at {
                    (self.follow_at, self.follows_since) = (NEVER, now);
                    self.ask(Purpose::FollowViews, Call::Changed(self.knowledge.revision()), None);
                }
                // That call returns only when the views change, which may be never. It works if it has not failed for a lease.
                let is_following = self.follow_at == NEVER && now.since(self.follows_since) >= self.config.lease.ttl;
                if is_following && self.knowledge.holds_lease(now) {
                    self.knowledge.clear_unanswered(knowledge::Part::Views);
                }
                self.keep_lease(now, report)?;
                self.tend_views(now, report);
                self.tending.review_calm(now, self.knowledge.revision(), report);
                self.drive_handover(now, report);
                Ok(())
            }
            Stage::Rests | Stage::GivesLeaseBack | Stage::Ended => Ok(()),
        }
    }

    fn take(
        &mut self,
        now: Time,
        report: &ServerReport,
        number: u64,
        answer: Result<Answer, AgentError>,
    ) -> Result<(), AgentError> {
        match self.calls.remove(&number) {
            Some(Purpose::Register(asked)) => self.on_registration_answer(now, asked, answer),
            Some(Purpose::FollowViews) => self.take_views(now, answer),
            Some(Purpose::Lease(number, what, known)) => self.take_for_lease(now, (number, what, known), answer),
            Some(Purpose::Tend(asked)) => self.take_for_views(now, report, asked, answer),
            Some(Purpose::HandOver(asked)) => {
                self.on_handover_answer(now, report, asked, answer);
                Ok(())
            }
            Some(Purpose::Release) => {
                if let Err(error) = answer {
                    tracing::warn!(%error, "cannot release the lease; it will expire");
                }
                self.end(Ok(()));
                Ok(())
            }
            // The next read of the document shows whether a proof was written. The other answers are no longer awaited.
            Some(Purpose::Rollback) | None => Ok(()),
        }
    }

    fn ask(&mut self, purpose: Purpose, call: Call, limit: Option<Duration>) {
        self.last_call += 1;
        self.calls.insert(self.last_call, purpose);
        self.knowledge.effects.push(Effect::Ask { number: self.last_call, call, limit });
    }

    /// Writes `after`, unless it ends the life of a server as a member while that server's lease runs.
    fn install(&mut self, purpose: Purpose, expected: Revision, before: &ClusterState, after: &Arc<ClusterState>) {
        let by = (self.stage != Stage::Registers).then_some(self.me.id);
        let mut unleased = ended_lives(before, after, by);
        if matches!(self.planted.bug(), Some(Bug::EvictionBeforeLeaseEnd | Bug::LeaverTakenOut)) {
            unleased.clear();
        }
        if self.planted.has_bug(Bug::OwnLeaseIgnored) {
            unleased.retain(|name| *name != self.me.name);
        }
        self.ask(purpose, Call::Set { expected, after: Arc::clone(after), unleased }, None);
    }

    /// The document was changed by this agent.
    fn was_installed(&mut self, revision: Revision, after: Arc<ClusterState>) -> Result<(), AgentError> {
        self.accept(Found { revision, state: Ok(after) })
    }

    fn take_views(&mut self, now: Time, answer: Result<Answer, AgentError>) -> Result<(), AgentError> {
        let accepted = answer.and_then(|answer| match answer {
            Answer::Document(Some(found)) => self.accept(found),
            _ => Err(AgentError::unexpected_answer()),
        });
        let is_fine = self.knowledge.judge(knowledge::Part::Views, accepted)?;
        self.follow_at = if is_fine { now } else { now + self.config.lease.look_every() };
        Ok(())
    }

    /// The server has ended: its lease is given back, if it ever had one.
    fn stop(&mut self) {
        self.knowledge.lease(LeaseState::Lost);
        self.calls.clear();
        if self.stage == Stage::Works {
            self.stage = Stage::GivesLeaseBack;
            self.ask(Purpose::Release, Call::Release(self.me.incarnation), Some(self.config.lease.renew_every()));
        } else {
            self.end(Ok(()));
        }
    }

    fn end(&mut self, outcome: Result<(), AgentError>) {
        self.stage = Stage::Ended;
        self.knowledge.lease(LeaseState::Lost);
        self.knowledge.effects.push(Effect::End(outcome));
    }

    /// Returns the known document, if a write may be based on it. A control plane that lacks this server's lease may have lost its state,
    /// and have another document under the same revision.
    fn known_for_write(&self, leases: &[Lease]) -> Option<(Revision, &Arc<ClusterState>)> {
        self.known().filter(|_| leases.iter().any(|lease| lease.name == self.me.name))
    }

    /// The servers that live, as far as their leases say.
    fn alive(&self, state: &ClusterState, leases: &[Lease]) -> BTreeSet<ServerId> {
        match self.planted.bug() {
            Some(bug) => bug.alive(state, leases, self.config.lease.ttl),
            None => crate::plan::alive(state, leases),
        }
    }
}

fn leases(answer: Result<Answer, AgentError>) -> Result<Vec<Lease>, AgentError> {
    match answer? {
        Answer::Leases(leases) => Ok(leases),
        _ => Err(AgentError::unexpected_answer()),
    }
}

fn outcome(answer: Result<Answer, AgentError>) -> Result<CasOutcome, AgentError> {
    match answer? {
        Answer::Set(outcome) => Ok(outcome),
        _ => Err(AgentError::unexpected_answer()),
    }
}
