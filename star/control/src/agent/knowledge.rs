//! What an agent knows and what it has told its server.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use star_core::{ids::StarId, planted::is_planted, time::Time, view::Replayed};

use super::{Agent, AgentError, Bug, Call, ControlEvent, Effect, Found, Purpose, check_rollback};
use crate::{
    lease::LeaseState,
    plan::diverged_stars,
    plane::Revision,
    view::{ClusterState, ServerRecord, Standing, View},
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
    known: Option<(Revision, Arc<ClusterState>)>,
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

impl Agent {
    /// Publishes a proof if `found` is an older state of the cluster than `known`.
    ///
    /// `found` must have a higher revision, or come from a read that began after `known` was read.
    pub(super) fn report_older_state(&mut self, found: &Found, known: &ClusterState) -> Result<(), AgentError> {
        // A server of another cluster proves nothing about this one.
        let Some(state) = found.state.as_ref().ok().filter(|state| state.cluster == known.cluster) else {
            return Ok(());
        };
        let Err(why) = check_rollback(Some(state), known) else {
            return self.report_lost_writes(found.revision, state, &self.shards_with_lost_writes(state, known));
        };
        let what = format!("the control plane lost its state: {why}; restore its latest data to resume service");
        self.report_rollback(found.revision, state, &what)
    }

    /// Returns the shards that have resumed since `known` without this running server, and without writes that it has committed.
    ///
    /// Where it is still a holder, the view change compares the logs.
    fn shards_with_lost_writes(&self, state: &ClusterState, known: &ClusterState) -> Vec<StarId> {
        let records = state.server_named(&self.me.name).zip(known.server_named(&self.me.name));
        let Some((record, before)) = records.filter(|(record, _)| record.incarnation == self.me.incarnation) else {
            return Vec::new();
        };
        let has_lost_place =
            |view: &View| !before.missed.contains_key(&view.star) && view.holders().all(|id| id != record.id);
        let logs = state.stars.iter().zip(&self.tending.copies.log_ends).filter(|(view, _)| has_lost_place(view));
        diverged_stars(state, record, &logs.map(|(view, end)| (view.star, Replayed::Intact(*end))).collect())
    }

    /// Publishes the proof that these shards lack committed writes, if there are any.
    pub(super) fn report_lost_writes(
        &mut self,
        revision: Revision,
        state: &ClusterState,
        shards: &[StarId],
    ) -> Result<(), AgentError> {
        if shards.is_empty() {
            return Ok(());
        }
        let shards = shards.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        let what = format!("a journal has committed writes of stars {shards} that the cluster lacks");
        self.report_rollback(revision, state, &what)
    }

    /// Publishes the proof of a rollback, and returns it as the error. Does nothing if this server's data has no claim on other servers.
    ///
    /// No agent accepts a document with [`ClusterState::rollback`], so no lease counts. The proof ends when the control plane's data is
    /// replaced or recovered, or when a server starts with `--lose-objects`.
    pub(super) fn report_rollback(
        &mut self,
        revision: Revision,
        state: &ClusterState,
        what: &str,
    ) -> Result<(), AgentError> {
        let is_removed = state.server_named(&self.me.name).is_some_and(|me| me.standing == Standing::Removed);
        let is_alone = state.present().all(|server| server.name == self.me.name);
        let is_ignored = is_planted("rollback-ignored")
            || self.planted.has_bug(Bug::OldStateFollowed)
            || self.planted.has_bug(Bug::DocumentForgotten);
        if !self.me.journals || is_removed || is_alone || is_ignored {
            return Ok(());
        }
        if let Some(proof) = &state.rollback {
            return Err(AgentError::RolledBack(proof.clone()));
        }
        let name = self.me.machine_name();
        let proof = format!(
            "{what}. No server serves, because {name} has data that the cluster lacks. Stop all servers, and run `star server recover` on \
             one that did not start from an older copy: see docs/operate/recover.md. Or give up that data: restart {name} with \
             --lose-objects"
        );
        self.write_rollback(revision, state, Some(proof.clone()));
        Err(AgentError::RolledBack(proof))
    }

    /// Keeps a server from registering in a cluster that was rolled back. With `--lose-objects`, it removes the proof for its next attempt.
    pub(super) fn check_not_rolled_back(&mut self, revision: Revision, state: &ClusterState) -> Result<(), AgentError> {
        let Some(proof) = state.rollback.clone() else { return Ok(()) };
        if self.store.lose_objects {
            self.write_rollback(revision, state, None);
        }
        Err(AgentError::RolledBack(proof))
    }

    fn write_rollback(&mut self, expected: Revision, state: &ClusterState, rollback: Option<String>) {
        let after = Arc::new(ClusterState { rollback, ..state.clone() });
        let call = Call::Set { expected, after, unleased: Vec::new() };
        self.ask(Purpose::Rollback, call, Some(self.config.lease.useful()));
    }

    /// Takes in a document and tells the server, unless it is known already. Refuses what cannot belong to the same history.
    pub(super) fn accept(&mut self, found: Found) -> Result<(), AgentError> {
        let earlier = self.known().filter(|known| known.0 < found.revision).map(|known| Arc::clone(known.1));
        if let Some(Err(proof)) = earlier.map(|earlier| self.report_older_state(&found, &earlier)) {
            self.keeping.give_up_lease();
            return Err(proof);
        }
        let state = found.state.map_err(AgentError::Forgot)?;
        let known = self.known().map(|(revision, state)| (revision, &**state));
        let follows_all =
            self.planted.has_bug(Bug::OldStateFollowed) && known.is_none_or(|known| known.0 != found.revision);
        let is_news = if follows_all { Ok(true) } else { state.is_news(found.revision, known) };
        if is_news == Ok(false) {
            return Ok(());
        }
        if let Some(proof) = &state.rollback {
            self.keeping.give_up_lease();
            return Err(AgentError::RolledBack(proof.clone()));
        }
        is_news.map_err(AgentError::Forgot)?;
        match state.server_named(&self.me.name) {
            None => return Err(AgentError::Forgot(format!("it has no record of server {:?}", self.me.name))),
            Some(record) if record.incarnation != self.me.incarnation && !follows_all => {
                let (name, addr, pid) = (record.name.clone(), record.addr.clone(), record.pid);
                return Err(AgentError::Superseded { name, addr, pid });
            }
            Some(record) if record.standing == Standing::Removed => {
                return Err(AgentError::Removed { name: record.name.clone() });
            }
            Some(_) => {}
        }
        self.knowledge.known = Some((found.revision, Arc::clone(&state)));
        self.knowledge.tell(ControlEvent::Cluster(state));
        Ok(())
    }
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
