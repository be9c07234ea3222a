//! The async task that runs a server's [`Agent`], the state machine that registers it, renews its lease and changes views. The task
//! executes the agent's calls against a real control plane, with timeouts.
//!
//! Run it on a thread of its own, so that a busy server does not lose its lease.

use std::{
    collections::BTreeMap,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use star_core::{
    damage::CopyReport,
    ids::{Epoch, ServerId, StarId},
    storage::PlacementStatus,
    time::Time,
    view::Symptom,
};
use tokio::{
    sync::{mpsc::UnboundedSender, watch},
    task::JoinSet,
};

use crate::{
    agent::{
        Agent, AgentConfig, AgentError, Answer, Call, ControlEvent, Effect, ExpectedCluster, Found, Input,
        JournalFacts, PlacementPolicy, ServerReport, StoreFacts,
    },
    clock::PlaneClock,
    document::CLUSTER_KEY,
    plane::{Acquired, ControlPlane, Renewed, Versioned},
    settings::{ClusterSettings, KnownState},
    space::SpaceDocument,
    view::{ClusterState, Offer, ServerRecord},
};

/// The channels on which a server sends the fields of its [`ServerReport`] to its agent.
#[derive(Clone, Debug)]
pub struct ReportChannels {
    /// The stars in which the server may take its next step: [`ServerReport::ready`].
    pub ready: watch::Receiver<Vec<(StarId, Epoch)>>,
    /// The unreachable servers: [`ServerReport::cut`].
    pub cut: watch::Receiver<BTreeMap<ServerId, Time>>,
    /// The start of a disk problem: [`ServerReport::disk_trouble`].
    pub disk_trouble: watch::Receiver<Option<Time>>,
    /// The stars whose work is finished and recorded: [`ServerReport::settled`].
    pub settled: Option<watch::Receiver<Vec<(StarId, Epoch)>>>,
    /// The request to stop gracefully: [`ServerReport::leaves`].
    pub leave: watch::Receiver<bool>,
    /// The server's copies of stars without members: [`ServerReport::offers`].
    pub offers: watch::Receiver<Option<Vec<Offer>>>,
}

impl ReportChannels {
    /// Returns channels for a server that never reports anything.
    pub fn silent() -> Self {
        Self {
            ready: watch::channel(Vec::new()).1,
            cut: watch::channel(BTreeMap::new()).1,
            disk_trouble: watch::channel(None).1,
            settled: None,
            leave: watch::channel(false).1,
            offers: watch::channel(None).1,
        }
    }

    fn latest(&self) -> ServerReport {
        ServerReport {
            ready: self.ready.borrow().clone(),
            cut: self.cut.borrow().clone(),
            disk_trouble: *self.disk_trouble.borrow(),
            settled: self.settled.as_ref().map(|settled| settled.borrow().clone()),
            leaves: *self.leave.borrow(),
            offers: self.offers.borrow().clone(),
        }
    }

    /// Waits for a report that may need a change of the views.
    async fn changed(&mut self) {
        tokio::select! {
            biased;
            () = changed(&mut self.ready) => {}
            () = changed(&mut self.cut) => {}
            () = changed(&mut self.disk_trouble) => {}
            () = changed(&mut self.offers) => {}
        }
    }
}

/// Waits for a new value. It never ends once the sender is dropped.
async fn changed<T>(channel: &mut watch::Receiver<T>) {
    if channel.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// The task that drives one server's agent and executes its calls to the control plane.
#[derive(Debug)]
pub struct AgentTask<P> {
    plane: P,
    name: Arc<str>,
    ttl: Duration,
    agent: Agent,
    events: UnboundedSender<ControlEvent>,
    report: ReportChannels,
    stalled_joins: watch::Receiver<Vec<(StarId, Epoch)>>,
    copies: watch::Receiver<CopyReport>,
    server_ticks: watch::Receiver<u64>,
    slow_peers: watch::Receiver<Vec<(ServerId, Symptom)>>,
    hang_flag: Arc<AtomicBool>,
    policy: watch::Receiver<PlacementPolicy>,
    placement: watch::Sender<PlacementStatus>,
    spaces: watch::Receiver<Option<SpaceDocument>>,
    states: watch::Sender<KnownState>,
    /// `None` if the agent plans with its own settings.
    settings: Option<watch::Receiver<Option<ClusterSettings>>>,
}

impl<P: ControlPlane> AgentTask<P> {
    /// Creates the task for server `me`. [`Agent::new`] describes `me` and `config`.
    pub fn new(
        plane: P,
        me: ServerRecord,
        config: AgentConfig,
        events: UnboundedSender<ControlEvent>,
        report: ReportChannels,
    ) -> Self {
        Self {
            plane,
            name: me.name.as_str().into(),
            ttl: config.lease.ttl,
            agent: Agent::new(me, config),
            events,
            report,
            stalled_joins: watch::channel(Vec::new()).1,
            copies: watch::channel(CopyReport::default()).1,
            server_ticks: watch::channel(0).1,
            slow_peers: watch::channel(Vec::new()).1,
            hang_flag: Arc::default(),
            policy: watch::channel(PlacementPolicy::default()).1,
            placement: watch::Sender::default(),
            spaces: watch::channel(None).1,
            states: watch::Sender::default(),
            settings: None,
        }
    }

    /// Describes the store of the server, if other servers may rely on it.
    #[must_use]
    pub fn with_store(mut self, store: StoreFacts) -> Self {
        self.agent.know_store(store);
        self
    }

    /// Describes the journal from which the server recovers.
    #[must_use]
    pub fn with_journal(mut self, journal: JournalFacts) -> Self {
        self.agent.know_journal(journal);
        self
    }

    /// Restricts the registration to one cluster: [`Agent::expect_cluster`].
    #[must_use]
    pub fn with_expected_cluster(mut self, expected: ExpectedCluster) -> Self {
        self.agent.expect_cluster(expected);
        self
    }

    /// Adds the channel on which the server names the joins that are to start again: [`Agent::set_stalled_joins`].
    #[must_use]
    pub fn with_stalled_joins(mut self, stalled_joins: watch::Receiver<Vec<(StarId, Epoch)>>) -> Self {
        self.stalled_joins = stalled_joins;
        self
    }

    /// Adds the channel on which the server describes its copies: [`Agent::set_copies`].
    #[must_use]
    pub fn with_copies(mut self, copies: watch::Receiver<CopyReport>) -> Self {
        self.copies = copies;
        self
    }

    /// Adds the channel on which the server's thread counts its ticks. If they stop while the channel is open, the lease may expire.
    #[must_use]
    pub fn with_server_ticks(mut self, server_ticks: watch::Receiver<u64>) -> Self {
        self.server_ticks = server_ticks;
        self
    }

    /// Makes the agent [report peers](Agent::report_peers), and adds the channel on which the server names the slow ones.
    #[must_use]
    pub fn with_slow_peers(
        mut self,
        slow_peers: watch::Receiver<Vec<(ServerId, Symptom)>>,
        allows_demotion: bool,
    ) -> Self {
        self.agent.report_peers(allows_demotion);
        self.slow_peers = slow_peers;
        self
    }

    /// Adds a flag that is set while the ticks of [`Self::with_server_ticks`] have stopped.
    #[must_use]
    pub fn with_hang_flag(mut self, hang_flag: Arc<AtomicBool>) -> Self {
        self.hang_flag = hang_flag;
        self
    }

    /// Adds the channel for [`Agent::set_placement`], and the one whose `waits` follow [`Agent::waits`].
    #[must_use]
    pub fn with_placement(
        mut self,
        mut policy: watch::Receiver<PlacementPolicy>,
        status: watch::Sender<PlacementStatus>,
    ) -> Self {
        policy.mark_changed();
        self.policy = policy;
        self.placement = status;
        self
    }

    /// Makes the agent plan with the cluster's settings, over the channels of [`crate::settings::follow`].
    #[must_use]
    pub fn with_settings(
        mut self,
        states: watch::Sender<KnownState>,
        settings: watch::Receiver<Option<ClusterSettings>>,
    ) -> Self {
        self.states = states;
        self.settings = Some(settings);
        self
    }

    /// Makes the agent admit moves by the measurements that [`crate::space::follow`] reads.
    #[must_use]
    pub fn with_spaces(mut self, mut spaces: watch::Receiver<Option<SpaceDocument>>) -> Self {
        spaces.mark_changed();
        self.spaces = spaces;
        self
    }

    /// Runs the agent until `stop` completes, or until the server must stop.
    ///
    /// The server must have stopped answering reads and sending acks before `stop` completes: the lease is then released, and from that
    /// moment the other servers may continue without it. If the agent fails or is dropped, the lease expires instead.
    pub async fn run(mut self, stop: impl Future<Output = ()>) -> Result<(), AgentError> {
        tokio::pin!(stop);
        let mut leave = self.report.leave.clone();
        let mut is_stopped = false;
        let mut is_leaving = false;
        // Dropping this future aborts the calls in flight.
        let mut calls = JoinSet::new();
        let mut input = Input::Look;
        let mut alarm = PlaneClock::alarm();
        // Waiting for a change marks it as seen, so the waits have receivers of their own.
        let mut policy = self.policy.clone();
        let mut spaces = self.spaces.clone();
        let mut settings = self.settings.clone().unwrap_or_else(|| watch::channel(None).1);
        loop {
            let now = PlaneClock::now();
            self.agent.set_wall_offset(PlaneClock::wall_offset());
            self.agent.set_server_ticks(self.server_ticks.has_changed().is_ok().then(|| *self.server_ticks.borrow()));
            self.agent.set_slow_peers(&self.slow_peers.borrow());
            self.agent.set_stalled_joins(&self.stalled_joins.borrow());
            self.agent.set_copies(&self.copies.borrow());
            if let Some(policy) = Some(self.policy.borrow_and_update()).filter(watch::Ref::has_changed) {
                self.agent.set_placement(policy.clone());
            }
            if let Some(spaces) = Some(self.spaces.borrow_and_update()).filter(watch::Ref::has_changed) {
                self.agent.set_spaces(spaces.clone());
            }
            if let Some(settings) = &self.settings {
                self.agent.set_settings(settings.borrow().clone());
            }
            for effect in self.agent.step(now, &self.report.latest(), input) {
                match effect {
                    // A server that has closed the channel is stopping, and will stop its agent shortly.
                    Effect::Tell(event) => drop(self.events.send(event)),
                    Effect::Ask { number, call, limit } => {
                        drop(calls.spawn(self.call_with_timeout(number, call, limit)));
                    }
                    Effect::End(outcome) => return outcome,
                }
            }
            self.hang_flag.store(self.agent.server_hangs(), Relaxed);
            self.placement.send_modify(|status| {
                self.agent.waits().clone_into(&mut status.waits);
                status.is_spare = self.agent.is_spare();
                status.size_bytes = self.agent.size_bytes();
            });
            if let Some((revision, state)) = self.agent.known()
                && self.states.borrow().as_ref().is_none_or(|(sent, _)| *sent != revision)
            {
                self.states.send_replace(Some((revision, Arc::clone(state))));
            }
            input = tokio::select! {
                biased;
                () = &mut stop, if !is_stopped => {
                    is_stopped = true;
                    // No call in flight may acquire the lease again after it is released.
                    calls.abort_all();
                    Input::Stop
                }
                requested = leave.wait_for(|leave| *leave), if !is_leaving => {
                    is_leaving = true; // Or the sender was dropped.
                    drop(requested);
                    Input::Look
                }
                Some(answered) = calls.join_next() => match answered {
                    Ok((number, answer)) => Input::Answer(number, answer),
                    Err(aborted) if aborted.is_cancelled() => Input::Look,
                    Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
                },
                () = self.report.changed() => Input::Look,
                () = changed(&mut self.stalled_joins) => Input::Look,
                () = changed(&mut self.copies) => Input::Look,
                () = changed(&mut policy) => Input::Look,
                () = changed(&mut spaces) => Input::Look,
                () = changed(&mut settings) => Input::Look,
                () = alarm.wait(now, self.agent.next_look()) => Input::Look,
            };
        }
    }

    /// Returns a future that executes a call within `limit`, and yields its number and result.
    fn call_with_timeout(
        &self,
        number: u64,
        call: Call,
        limit: Option<Duration>,
    ) -> impl Future<Output = (u64, Result<Answer, AgentError>)> + Send + 'static + use<P> {
        let plane = self.plane.clone();
        let name = Arc::clone(&self.name);
        let ttl = self.ttl;
        async move {
            let answer = execute(&plane, &name, ttl, call);
            let answer = match limit {
                None => answer.await,
                Some(limit) => tokio::time::timeout(limit, answer).await.unwrap_or(Err(AgentError::Slow(limit))),
            };
            (number, answer)
        }
    }
}

async fn execute<P: ControlPlane>(plane: &P, name: &str, ttl: Duration, call: Call) -> Result<Answer, AgentError> {
    Ok(match call {
        Call::Get => Answer::Document(plane.get(CLUSTER_KEY).await?.as_ref().map(decode_document)),
        Call::Changed(revision) => {
            Answer::Document(Some(decode_document(&plane.changed(CLUSTER_KEY, revision).await?)))
        }
        Call::Set { expected, after, unleased } => {
            Answer::Set(plane.compare_and_set(CLUSTER_KEY, expected, after.encode(), &unleased).await?)
        }
        Call::Acquire(holder) => Answer::Lease(plane.acquire(name, holder, ttl).await? == Acquired::Held),
        Call::Renew(holder) => Answer::Lease(plane.renew(name, holder, ttl).await? == Renewed::Held),
        Call::Release(holder) => {
            plane.release(name, holder).await?;
            Answer::Released
        }
        Call::Leases => Answer::Leases(plane.leases().await?),
    })
}

fn decode_document(document: &Versioned) -> Found {
    Found { revision: document.revision, state: ClusterState::decode(&document.value).map(Arc::new) }
}
