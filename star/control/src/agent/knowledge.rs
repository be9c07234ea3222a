//! What an agent knows and what it has told its server.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use star_core::time::Time;

use super::{AgentError, ControlEvent, Effect, RollbackError};
use crate::{
    lease::LeaseState,
    plane::Revision,
    view::{ClusterState, ServerRecord},
};

/// The parts of an agent that work side by side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    Registration,
    Views,
    Lease,
    Planning,
}

#[derive(Debug, Default)]
pub(super) struct Knowledge {
    /// What is wanted since the last step began.
    pub(super) effects: Vec<Effect>,
    /// Only ever replaced by a state that may follow it.
    pub(super) known: Option<(Revision, Arc<ClusterState>)>,
    /// What the server was told last; `None`: that it holds no lease.
    lease_until: Option<Time>,
    /// The parts whose latest call failed, and what that is.
    troubled: BTreeMap<Part, Trouble>,
    /// What the server was told last that keeps its agent from its work; `None`: nothing does.
    told: Option<Trouble>,
}

/// Why a part cannot do its work, the gravest last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Trouble {
    /// An earlier life's lease has to end.
    Waiting,
    /// No answer: nobody need do anything here.
    Unanswered,
    /// An answer that cannot be used: people must act.
    Unusable,
    /// The proof of a rollback, which explains every other trouble.
    RolledBack,
}

impl Knowledge {
    pub(super) fn revision(&self) -> Revision {
        self.known.as_ref().map_or(Revision::ABSENT, |known| known.0)
    }

    pub(super) fn known(&self) -> Option<(Revision, &Arc<ClusterState>)> {
        self.known.as_ref().map(|(revision, state)| (*revision, state))
    }

    pub(super) fn holds_lease(&self, now: Time) -> bool {
        self.lease_until.is_some_and(|until| now < until)
    }

    /// Whether the server was told last that it holds a lease, which may have lapsed.
    pub(super) fn has_told_of_a_lease(&self) -> bool {
        self.lease_until.is_some()
    }

    /// Tells the server of its lease, if that is news.
    pub(super) fn lease(&mut self, state: LeaseState) {
        let until = match state {
            LeaseState::Holding { until } => Some(until),
            LeaseState::Lost | LeaseState::NeedViews => None,
        };
        if self.lease_until != until {
            self.lease_until = until;
            self.tell(until.map_or(ControlEvent::LeaseLost, |until| ControlEvent::Lease { until }));
        }
    }

    /// What an outcome means for a part: go on, try again a little later, or end the agent.
    pub(super) fn judge(&mut self, part: Part, outcome: Result<(), AgentError>) -> Result<bool, AgentError> {
        match outcome {
            Ok(()) => {
                self.fine(part);
                Ok(true)
            }
            Err(error) if error.is_fatal() => Err(error),
            Err(error) => {
                self.trouble(part, &error);
                Ok(false)
            }
        }
    }

    /// A part's latest call went well. Tells the server if nothing is in its agent's way any more.
    pub(super) fn fine(&mut self, part: Part) {
        self.troubled.remove(&part);
        if self.troubled.is_empty() && self.told.take().is_some() {
            self.tell(ControlEvent::Answers);
        }
    }

    /// Withdraws a part's trouble if that was only a missing response. An unusable response stays reported.
    pub(super) fn clear_unanswered(&mut self, part: Part) {
        if self.troubled.get(&part) == Some(&Trouble::Unanswered) {
            self.fine(part);
        }
    }

    /// Tells the server when the first part is in trouble, for the others will be too; and when the gravest trouble is
    /// another one, because people must be told to act, or no more. A Redis that was away and comes back without what it
    /// knew is both, one after the other.
    pub(super) fn trouble(&mut self, part: Part, error: &AgentError) {
        let trouble = match error {
            AgentError::RolledBack(_) => Trouble::RolledBack,
            _ if error.is_transient() => Trouble::Unanswered,
            _ => Trouble::Unusable,
        };
        if self.troubled.insert(part, trouble) != Some(trouble) {
            tracing::warn!(?part, %error, "a control-plane request failed");
        }
        let gravest = self.troubled.values().max().copied();
        let is_explained = self.told == Some(Trouble::RolledBack) && gravest == Some(Trouble::Unusable);
        if self.told != gravest && !is_explained {
            self.told = gravest;
            self.tell(ControlEvent::Unreachable(error.warning()));
        }
    }

    pub(super) fn waiting(&mut self, holder: &ServerRecord, ttl: Duration) {
        self.report_wait(format!(
            "waiting about {ttl:?} for the previous lease of server {:?} to expire (process {} at {}); if that process is \
             still running, stop it",
            holder.name, holder.pid, holder.addr
        ));
    }

    /// Reports why the registration waits. [`Self::fine`] withdraws the report.
    pub(super) fn report_wait(&mut self, why: String) {
        self.told = Some(Trouble::Waiting);
        self.tell(ControlEvent::Waiting(why));
    }

    pub(super) fn tell(&mut self, event: ControlEvent) {
        self.effects.push(Effect::Tell(event));
    }
}

/// Checks that the control plane's `state` is not older than `recorded`, the state that a server saw before it restarted.
///
/// A rollback cannot be detected if the states differ only in what servers report about themselves.
pub fn check_rollback(state: Option<&ClusterState>, recorded: &ClusterState) -> Result<(), RollbackError> {
    let state = state.ok_or_else(|| RollbackError::NoCluster(recorded.cluster.clone()))?;
    state.check_follows(recorded).map_err(RollbackError::Diverged)?;
    let mut servers = state.servers.iter().zip(&recorded.servers);
    // A shard that resumed after `recorded` did so in a later epoch. This holds however far its epoch has advanced since.
    for (new, old) in servers.clone().filter(|_| state.recovery == recorded.recovery) {
        for (star, resumed) in new.missed.iter().filter(|(star, resumed)| old.missed.get(star) != Some(resumed)) {
            if let Some(known) = recorded.stars.get(usize::from(star.0)).filter(|known| known.epoch >= resumed.0) {
                let why = format!("shard {star} resumed in epoch {}, but had reached epoch {}", resumed.0, known.epoch);
                return Err(RollbackError::Diverged(why));
            }
        }
    }
    match servers.find(|(new, old)| new.incarnation < old.incarnation) {
        Some((server, _)) => Err(RollbackError::StaleServer(server.name.clone())),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plane::PlaneError;

    fn away() -> AgentError {
        PlaneError::Unreachable { plane: "there".into(), why: "connection refused".into() }.into()
    }

    fn forgot() -> AgentError {
        PlaneError::WentBack { key: "cluster".into(), known: Revision(7), found: Revision(2) }.into()
    }

    /// What the server was told since the last look.
    fn said(knowledge: &mut Knowledge) -> Option<ControlEvent> {
        match knowledge.effects.pop() {
            Some(Effect::Tell(event)) => Some(event),
            _ => None,
        }
    }

    #[test]
    fn people_hear_what_to_do_when_a_plane_that_was_away_comes_back_without_what_it_knew() {
        let mut knowledge = Knowledge::default();
        let told = |error: &AgentError| Some(ControlEvent::Unreachable(error.warning()));
        knowledge.trouble(Part::Views, &away());
        assert_eq!(said(&mut knowledge), told(&away()));
        knowledge.trouble(Part::Lease, &away());
        assert_eq!(said(&mut knowledge), None, "the same again is no news");
        knowledge.trouble(Part::Views, &forgot());
        assert_eq!(said(&mut knowledge), told(&forgot()));
        knowledge.trouble(Part::Lease, &AgentError::Slow(Duration::from_millis(200)));
        assert_eq!(said(&mut knowledge), None, "what people must mend is not hidden by what passes");
        knowledge.trouble(Part::Views, &away());
        assert_eq!(said(&mut knowledge), told(&away()), "it went away again");
        knowledge.fine(Part::Lease);
        assert_eq!(said(&mut knowledge), None, "the views are still not to be had");
        knowledge.fine(Part::Views);
        assert_eq!(said(&mut knowledge), Some(ControlEvent::Answers));
        knowledge.fine(Part::Views);
        assert_eq!(said(&mut knowledge), None);
    }

    #[test]
    fn who_waited_for_an_earlier_life_says_when_that_is_over() {
        let mut knowledge = Knowledge::default();
        knowledge.waiting(&ServerRecord::default(), Duration::from_millis(600));
        assert!(matches!(said(&mut knowledge), Some(ControlEvent::Waiting(_))));
        knowledge.fine(Part::Registration);
        assert_eq!(said(&mut knowledge), Some(ControlEvent::Answers));
    }
}
