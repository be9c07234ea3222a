//! Tests that a server which restarts from its journal (write-ahead log) is not removed from its stars (shards) before it has had time to
//! get its first lease. Random simulations rarely reach this case.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use star_control::{
    Agent, AgentConfig, CasOutcome, ClusterState, Lease, LeaseConfig, PlanConfig, Revision, ServerRecord, ServerReport,
    View,
    agent::{Answer, Bug, Call, Effect, Found, Input},
    plan::register_restarted,
};
use star_core::{Epoch, Incarnation, ServerId, Time};

/// The agent of server a, and a control plane that answers at once.
struct Harness {
    agent: Agent,
    now: Time,
    revision: Revision,
    state: Arc<ClusterState>,
    leased: Vec<&'static str>,
    /// The call that waits for a change of the document, and the revision that it has seen.
    watch: Option<(u64, Revision)>,
}

impl Harness {
    fn document(&self) -> Answer {
        Answer::Document(Some(Found { revision: self.revision, state: Ok(Arc::clone(&self.state)) }))
    }

    fn answer(&mut self, number: u64, call: Call) -> Option<Answer> {
        let lease =
            |name: &&str| Lease { name: (*name).into(), holder: Incarnation(1), remaining: Duration::from_millis(50) };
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

    fn run_for(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            self.now = self.now + Duration::from_millis(10);
            let revision = self.revision;
            let mut inputs = vec![Input::Look];
            if let Some((number, _)) = self.watch.take_if(|(_, known)| *known != revision) {
                inputs.push(Input::Answer(number, Ok(self.document())));
            }
            while let Some(input) = inputs.pop() {
                for effect in self.agent.step(self.now, &ServerReport::default(), input) {
                    if let Effect::Ask { number, call, .. } = effect {
                        inputs.extend(self.answer(number, call).map(|answer| Input::Answer(number, Ok(answer))));
                    }
                }
            }
        }
    }
}

/// Returns whether b is still a member `millis` after it has registered. It never acquires a lease.
fn is_member_after(millis: u64, bug: Option<Bug>) -> bool {
    let record = |id, name: &str, incarnation| ServerRecord {
        id: ServerId(id),
        name: name.into(),
        incarnation: Incarnation(incarnation),
        journals: name == "b",
        ..ServerRecord::default()
    };
    let mut state =
        ClusterState { servers: vec![record(0, "a", 1), record(1, "b", 1)], ..ClusterState::new("test-1", 1) };
    state.stars[0] =
        View { epoch: Epoch(5), founded: Epoch(1), members: vec![ServerId(0), ServerId(1)], ..View::default() };
    let plan = PlanConfig { stars: 1, initial_servers: 2, replicas: None, follow_alive: true };
    let mut agent =
        Agent::new(record(0, "a", 1), AgentConfig { cluster: "test".into(), plan, lease: LeaseConfig::default() });
    agent.plant(bug);
    let state = Arc::new(state);
    let leased = vec!["a", "b"];
    let mut harness = Harness { agent, now: Time::ZERO, revision: Revision(1), state, leased, watch: None };
    harness.run_for(500);
    let (restarted, _) = register_restarted(&harness.state, &record(1, "b", 2), &BTreeSet::new()).expect("b is known");
    harness.revision = harness.revision.next();
    harness.state = Arc::new(restarted);
    harness.leased = vec!["a"];
    harness.run_for(millis);
    harness.state.stars[0].is_member(ServerId(1))
}

#[test]
fn a_restarted_server_stays_a_member_until_its_first_lease_is_due() {
    assert!(!is_member_after(400, Some(Bug::NewcomerTakenOut)), "this scenario exposes the planted bug");
    assert!(is_member_after(400, None));
    assert!(!is_member_after(1_000, None), "by then it has a lease, or has stopped");
}
