//! Test helper: runs one agent in simulated time, against a control plane whose leases the test chooses.

use std::{sync::Arc, time::Duration};

use star_control::{
    Agent, AgentConfig, CasOutcome, ClusterState, Lease, LeaseConfig, PlanConfig, Revision, ServerRecord, ServerReport,
    View,
    agent::{Answer, Bug, Call, Effect, Found, Input},
};
use star_core::{Epoch, Incarnation, ServerId, Time};

pub(crate) fn record(id: u16, name: &str, incarnation: u64) -> ServerRecord {
    ServerRecord {
        id: ServerId(id),
        name: name.into(),
        incarnation: Incarnation(incarnation),
        journals: name == "b",
        ..ServerRecord::default()
    }
}

/// The agent of server a, and a control plane that answers at once.
pub(crate) struct Harness {
    pub(crate) agent: Agent,
    pub(crate) now: Time,
    pub(crate) revision: Revision,
    pub(crate) state: Arc<ClusterState>,
    pub(crate) report: ServerReport,
    /// The servers that hold a lease.
    pub(crate) leased: Vec<&'static str>,
    /// Those of them that renew it.
    pub(crate) renewing: Vec<&'static str>,
    /// The call that waits for a change of the document, and the revision that it has seen.
    watch: Option<(u64, Revision)>,
}

impl Harness {
    /// Servers a and b are the members of one star, and hold leases. Only b has a journal.
    pub(crate) fn new(bug: Option<Bug>) -> Self {
        let mut state =
            ClusterState { servers: vec![record(0, "a", 1), record(1, "b", 1)], ..ClusterState::new("test-1", 1) };
        state.stars[0] =
            View { epoch: Epoch(5), founded: Epoch(1), members: vec![ServerId(0), ServerId(1)], ..View::default() };
        let plan = PlanConfig { stars: 1, initial_servers: 2, replicas: None, follow_alive: true };
        let mut agent =
            Agent::new(record(0, "a", 1), AgentConfig { cluster: "test".into(), plan, lease: LeaseConfig::default() });
        agent.plant(bug);
        Self {
            agent,
            now: Time::ZERO,
            revision: Revision(1),
            state: Arc::new(state),
            report: ServerReport::default(),
            leased: vec!["a", "b"],
            renewing: Vec::new(),
            watch: None,
        }
    }

    fn document(&self) -> Answer {
        Answer::Document(Some(Found { revision: self.revision, state: Ok(Arc::clone(&self.state)) }))
    }

    fn answer(&mut self, number: u64, call: Call) -> Option<Answer> {
        let since_renewal = self.now.since(Time::ZERO).as_millis() as u64 % 200;
        let lease = |name: &&str| {
            let remaining = Duration::from_millis(if self.renewing.contains(name) { 600 - since_renewal } else { 50 });
            Lease { name: (*name).into(), holder: Incarnation(1), remaining }
        };
        Some(match call {
            Call::Get => self.document(),
            Call::Changed(known) => {
                self.watch = Some((number, known));
                return None;
            }
            Call::Set { after, .. } => {
                self.revision = self.revision.next();
                self.state = after;
                Answer::Set(CasOutcome::Done(self.revision))
            }
            Call::Acquire(_) | Call::Renew(_) => Answer::Lease(true),
            Call::Release(_) => Answer::Released,
            Call::Leases => Answer::Leases(self.leased.iter().map(lease).collect()),
        })
    }

    pub(crate) fn run_for(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            self.now = self.now + Duration::from_millis(10);
            let revision = self.revision;
            let mut inputs = vec![Input::Look];
            if let Some((number, _)) = self.watch.take_if(|(_, known)| *known != revision) {
                inputs.push(Input::Answer(number, Ok(self.document())));
            }
            while let Some(input) = inputs.pop() {
                for effect in self.agent.step(self.now, &self.report, input) {
                    if let Effect::Ask { number, call, .. } = effect {
                        inputs.extend(self.answer(number, call).map(|answer| Input::Answer(number, Ok(answer))));
                    }
                }
            }
        }
    }
}
