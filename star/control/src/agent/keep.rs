//! The agent's part in the lease: its requests, of which several may be under way, and what their answers mean.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use star_core::{
    ids::{Epoch, ServerId, StarId},
    time::Time,
};

use super::{Agent, AgentError, Answer, Bug, Call, Purpose, ServerReport, knowledge::Part, siblings::Siblings};
use crate::{
    document::CLUSTER_KEY,
    lease::{LeaseConfig, LeaseDue, LeaseReply, LeaseRequest, LeaseRequests, LeaseState},
    plane::{Lease, PlaneError, Revision},
    view::{ClusterState, View},
};

/// How many leases long a server may take to give way that is asked to, before its lease is let go instead.
const GIVE_WAY_LEASES: u32 = 10;
/// A demoted server has this long, or two leases, to be out of its views. Its fault may also block its writes to the control plane.
const DEMOTED_LEAVES_WITHIN: Duration = Duration::from_secs(3);

/// How far the agent is with its server's lease.
#[derive(Debug)]
pub(super) struct Keeping {
    requests: LeaseRequests,
    reluctance: Reluctance,
    siblings: Siblings,
    /// When the lease may need something.
    pub(super) at: Time,
    /// Whether it was ever given.
    had_lease: bool,
}

impl Keeping {
    pub(super) fn new(lease: LeaseConfig) -> Self {
        let requests = LeaseRequests::new(lease);
        Self {
            requests,
            reluctance: Reluctance::default(),
            siblings: Siblings::default(),
            at: Time::ZERO,
            had_lease: false,
        }
    }

    /// Stops counting on the lease. A new one counts only after the agent has accepted the views.
    pub(super) fn give_up_lease(&mut self) {
        self.requests.give_up();
    }
}

impl Agent {
    pub(super) fn keep_lease(&mut self, now: Time, report: &ServerReport) -> Result<(), AgentError> {
        let Keeping { requests, reluctance, siblings, at, had_lease } = &mut self.keeping;
        if *had_lease && !self.knowledge.holds_lease(now + Siblings::remaining_min(&self.config.lease)) {
            siblings.on_lapse(now, &self.config.lease);
        }
        requests.align(self.renewals);
        if let Some((_, state)) = self.knowledge.known()
            && (self.watchdog.withholds_lease(now, &self.config.lease, state, self.me.id)
                || reluctance.is_overdue(now, &self.config.lease, state, self.me.id, &report.ready))
        {
            // It runs out by itself, at the plane and, a little earlier, here; whatever is answered still.
            requests.forget();
            *at = now + self.config.lease.look_every();
            self.knowledge.lease(requests.state(now));
            return Ok(());
        }
        loop {
            self.tell_lease(now)?;
            match self.keeping.requests.due(now) {
                LeaseDue::Ask(what) => self.ask_about_lease(now, what),
                LeaseDue::Wait(at) => {
                    self.keeping.at = at;
                    return Ok(());
                }
            }
        }
    }

    /// Returns the servers that hold a lease, and the other write threads of this process if they are about to acquire theirs again.
    pub(super) fn alive_with_siblings(&self, now: Time, state: &ClusterState, leases: &[Lease]) -> BTreeSet<ServerId> {
        let mut alive = self.alive(state, leases);
        self.keeping.siblings.add_to(&mut alive, now, state, &self.me);
        alive
    }

    /// Tells the server what it may count on. Where that is nothing any more because there was no answer in time, people are
    /// told that first.
    fn tell_lease(&mut self, now: Time) -> Result<(), AgentError> {
        let state = self.keeping.requests.state(now);
        if state == LeaseState::Lost && self.knowledge.has_told_of_a_lease() && self.keeping.requests.is_waiting() {
            self.knowledge.judge(Part::Lease, Err(AgentError::Slow(self.config.lease.useful())))?;
        }
        self.knowledge.lease(state);
        Ok(())
    }

    /// Sends a request, which is given up when no answer can be of use any more.
    fn ask_about_lease(&mut self, now: Time, what: LeaseRequest) {
        let number = self.keeping.requests.sent(what, now);
        let call = match what {
            LeaseRequest::Acquire => Call::Acquire(self.me.incarnation),
            LeaseRequest::Renew => Call::Renew(self.me.incarnation),
            LeaseRequest::ReadViews if self.skips_views() => {
                return self.keeping.requests.answered(number, LeaseReply::Done, now);
            }
            LeaseRequest::ReadViews => Call::Get,
        };
        let purpose = Purpose::Lease(number, what, self.knowledge.revision());
        self.ask(purpose, call, Some(self.config.lease.useful()));
    }

    fn skips_views(&self) -> bool {
        match self.planted.bug() {
            Some(Bug::LeaseBeforeViews) => true,
            Some(Bug::LeaseRevived) => self.keeping.had_lease,
            _ => false,
        }
    }

    pub(super) fn take_for_lease(
        &mut self,
        now: Time,
        (number, what, known): (u64, LeaseRequest, Revision),
        answer: Result<Answer, AgentError>,
    ) -> Result<(), AgentError> {
        let reply = answer.and_then(|answer| match answer {
            Answer::Lease(true) => Ok(LeaseReply::Done),
            Answer::Lease(false) => Ok(LeaseReply::Refused),
            Answer::Document(found) => {
                // A state that arrived after this read began may be newer than its result.
                if let Some((found, (_, state))) = found.as_ref().zip(self.known().filter(|latest| latest.0 == known)) {
                    self.report_older_state(found, &Arc::clone(state))?;
                }
                let revision = found.as_ref().map_or(Revision::ABSENT, |found| found.revision);
                let is_older = revision < known && !self.planted.has_bug(Bug::OldStateFollowed);
                let went_back = || PlaneError::WentBack { key: CLUSTER_KEY.into(), known, found: revision };
                let found = found.filter(|_| !is_older).ok_or_else(went_back)?;
                self.accept(found).map(|()| LeaseReply::Done)
            }
            _ => Err(AgentError::unexpected_answer()),
        });
        let (reply, outcome) = match reply {
            Ok(reply) => (reply, Ok(())),
            Err(error) => (LeaseReply::Failed, Err(error)),
        };
        self.knowledge.judge(Part::Lease, outcome)?;
        self.keeping.requests.answered(number, reply, now);
        self.keeping.had_lease |= what == LeaseRequest::ReadViews && reply == LeaseReply::Done;
        Ok(())
    }
}

/// Whether a server does not give way although it was asked to. Its lease is let go then, so that the others can go on
/// without its word.
#[derive(Debug, Default)]
struct Reluctance {
    /// The stars that it was asked to leave and still serves, as far as is known, and since when.
    asked: BTreeMap<StarId, Time>,
}

impl Reluctance {
    /// Whether the lease of `me` must not be kept any longer at `now`.
    fn is_overdue(
        &mut self,
        now: Time,
        lease: &LeaseConfig,
        state: &ClusterState,
        me: ServerId,
        ready: &[(StarId, Epoch)],
    ) -> bool {
        let is_demoted = state.is_demoted(me);
        let asks =
            |view: &&View| view.leaving.contains(&me) && (is_demoted || !ready.contains(&(view.star, view.epoch)));
        let asked = state.stars.iter().filter(asks).map(|view| view.star);
        self.asked = asked.map(|star| (star, self.asked.get(&star).copied().unwrap_or(now))).collect();
        let limit = if is_demoted { DEMOTED_LEAVES_WITHIN.max(2 * lease.ttl) } else { lease.ttl * GIVE_WAY_LEASES };
        self.asked.values().any(|since| now.since(*since) >= limit)
    }
}

#[cfg(test)]
mod tests {
    use star_core::ids::Incarnation;

    use super::*;
    use crate::{plan::registered, view::ServerRecord};

    #[test]
    fn who_is_asked_to_leave_and_does_not_lets_its_lease_go() {
        let (lease, me) = (LeaseConfig::default(), ServerId(1));
        let mut state = ClusterState::new("test-1", 2);
        for name in ["a", "b"] {
            let record = ServerRecord { name: name.into(), incarnation: Incarnation(1), ..ServerRecord::default() };
            state = registered(&state, &record, &BTreeSet::new()).0;
        }
        let at = |leases: u32| Time::ZERO + lease.ttl * leases;
        let mut reluctance = Reluctance::default();
        let mut overdue =
            |now, state: &ClusterState, ready: &[(StarId, Epoch)]| reluctance.is_overdue(now, &lease, state, me, ready);
        assert!(!overdue(at(0), &state, &[]));
        state.stars[1].epoch = Epoch(4);
        state.stars[1].leaving = vec![me];
        assert!(!overdue(at(100), &state, &[]), "it was asked just now");
        state.stars[1].epoch = Epoch(5);
        assert!(!overdue(at(109), &state, &[(StarId(1), Epoch(4))]), "it speaks of an older epoch");
        assert!(overdue(at(110), &state, &[]), "another epoch is no new beginning");
        assert!(!overdue(at(110), &state, &[(StarId(1), Epoch(5))]), "it has given way");
        assert!(!overdue(at(111), &state, &[]));
        state.servers[1].demoted = true;
        assert!(!overdue(at(115), &state, &[(StarId(1), Epoch(5))]));
        assert!(overdue(at(116), &state, &[(StarId(1), Epoch(5))]), "it has given way, but cannot write that");
        state.stars[1].leaving.clear();
        assert!(!overdue(at(200), &state, &[]));
    }
}
