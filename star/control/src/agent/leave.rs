//! How a server that is about to end hands over. Bounded: what cannot be handed over in time the others take when the lease is
//! given back.

use std::{collections::BTreeSet, sync::Arc};

use star_core::{
    ids::{Epoch, ServerId, StarId},
    time::Time,
};

use super::{Agent, AgentError, Answer, Call, ControlEvent, NEVER, Purpose, Word, bug, leases, outcome};
use crate::{
    plan::{advanced, stopped},
    plane::{CasOutcome, Lease},
    view::{ClusterState, ServerRecord, Standing, View},
};

/// How many leases long handing over may take as a whole, and without an answer of the control plane.
const HAND_OVER_LEASES: u32 = 5;
const UNANSWERED_LEASES: u32 = 2;

/// How many leases long a server that nobody takes over from waits until its store says how far it is.
const NOTE_LEASES: u32 = 3;

/// How far it is.
#[derive(Clone, Copy, Debug)]
pub(super) enum Leaving {
    /// It is not about to end.
    No,
    /// Others go on in its place, star by star.
    HandsOver {
        until: Time,
        /// When the control plane answered last.
        answered: Time,
        next: Time,
    },
    /// Nobody takes over what it still holds: it comes to rest in its latest views, so that its store says all that there is.
    /// Whoever is told of a view that others plan meanwhile acts on it, so this comes to an end.
    Notes {
        until: Time,
        next: Time,
    },
    /// It asks whether others hold all objects.
    LooksBack,
    Done,
}

/// What was asked.
#[derive(Debug)]
pub(super) enum Asked {
    Leases,
    /// To take the next step; whether it is the last one.
    Set(Arc<ClusterState>, bool),
    LastLeases,
}

impl Leaving {
    pub(super) fn next_look(&self) -> Time {
        match self {
            Self::No | Self::LooksBack | Self::Done => NEVER,
            Self::HandsOver { until, next, .. } | Self::Notes { until, next } => *until.min(next),
        }
    }
}

impl Agent {
    pub(super) fn leave_in_order(&mut self, now: Time, word: &Word) {
        let lease = self.config.lease;
        if matches!(self.leaving, Leaving::No) && word.leaves {
            self.leaving = Leaving::HandsOver { until: now + lease.ttl * HAND_OVER_LEASES, answered: now, next: now };
        }
        if let Leaving::HandsOver { until, answered, next } = self.leaving {
            let matters = |state: &ClusterState| has_others(state, self.me.id) || must_announce_stop(state, self.me.id);
            let has_others = self.knowledge.known().is_some_and(|(_, state)| matters(state));
            if now >= until {
                let limit = lease.ttl * HAND_OVER_LEASES;
                tracing::warn!(
                    ?limit,
                    "not everything was handed over in time; the others go on when the lease is given back"
                );
            }
            // Not even the control plane need be there where nobody else could go on.
            if !has_others || !self.knowledge.holds_lease(now) || now >= until {
                self.leaving = Leaving::Notes { until: now + lease.ttl * NOTE_LEASES, next: now };
            } else if now >= next {
                self.leaving = Leaving::HandsOver { until, answered, next: NEVER };
                return self.ask(Purpose::HandOver(Asked::Leases), Call::Leases, Some(lease.useful()));
            }
        }
        if let Leaving::Notes { until, next } = self.leaving {
            let is_late = now >= until;
            if is_late {
                let limit = lease.ttl * NOTE_LEASES;
                tracing::warn!(
                    ?limit,
                    "not everything that was under way came to an end; a start may have to wait for all servers"
                );
            }
            if is_late || self.has_noted_all(word) {
                self.leaving = Leaving::LooksBack;
                self.ask(Purpose::HandOver(Asked::LastLeases), Call::Leases, Some(lease.useful()));
            } else if now >= next {
                self.leaving = Leaving::Notes { until, next: now + lease.look_every() / 10 };
            }
        }
    }

    /// The stars in which the server may take its next step. With a journal on disk there are none just after it was told to stop:
    /// servers that were told so at the same time must first have recorded that.
    pub(super) fn steps<'w>(&self, now: Time, word: &'w Word) -> &'w [(StarId, Epoch)] {
        let lease = self.config.lease;
        match self.leaving {
            _ if !self.me.durable => &word.ready,
            Leaving::HandsOver { until, .. } if now + lease.ttl * HAND_OVER_LEASES < until + lease.look_every() => &[],
            _ => &word.ready,
        }
    }

    /// Whether the server has come to rest in the latest views of the stars that it still holds.
    fn has_noted_all(&self, word: &Word) -> bool {
        let (Some(settled), Some((_, state))) = (&word.settled, self.knowledge.known()) else { return true };
        let mut held = state.stars.iter().filter(|view| view.holders().any(|id| id == self.me.id));
        held.all(|view| settled.contains(&(view.star, view.epoch)))
    }

    pub(super) fn take_for_leaving(
        &mut self,
        now: Time,
        word: &Word,
        asked: Asked,
        answer: Result<Answer, AgentError>,
    ) {
        let is_over = match asked {
            Asked::Leases => leases(answer).map(|leases| self.hand_over_more(now, word, &leases)),
            Asked::Set(after, is_last) => match outcome(answer) {
                Ok(CasOutcome::Done(revision)) => self.was_installed(revision, after).map(|()| Some(is_last)),
                Ok(CasOutcome::Conflict | CasOutcome::Leased(_)) => Ok(Some(is_last)),
                Err(error) => Err(error),
            },
            Asked::LastLeases => {
                let others_hold_all = leases(answer).is_ok_and(|leases| self.do_others_hold_all(&leases));
                self.knowledge.tell(ControlEvent::Left { others_hold_all });
                self.leaving = Leaving::Done;
                return;
            }
        };
        let lease = self.config.lease;
        let Leaving::HandsOver { until, answered, .. } = &mut self.leaving else { return };
        match is_over {
            Ok(None) => return, // It has asked for more.
            Ok(Some(false)) => *answered = now,
            Ok(Some(true)) => *until = now,
            Err(error) => {
                tracing::warn!(%error, "handing over");
                if now.since(*answered) > lease.ttl * UNANSWERED_LEASES {
                    *until = now;
                }
            }
        }
        let (until, answered, next) = (*until, *answered, now + lease.look_every() / 10);
        self.leaving = if until <= now {
            Leaving::Notes { until: now + lease.ttl * NOTE_LEASES, next: now }
        } else {
            Leaving::HandsOver { until, answered, next }
        };
    }

    /// Takes the next step out of the views. Whether there is none any more; `None` if that is not known yet.
    fn hand_over_more(&mut self, now: Time, word: &Word, leases: &[Lease]) -> Option<bool> {
        let Some((revision, state)) = self.knowledge.known() else { return Some(true) };
        let (state, alive) = (Arc::clone(state), self.alive(state, leases));
        let (next, is_last) = handed_over(&state, self.me.id, self.steps(now, word), &alive);
        let Some(next) = next else { return Some(is_last) };
        let next = bug::meant(self.planted.bug(), &state, next);
        self.install(Purpose::HandOver(Asked::Set(Arc::clone(&next), is_last)), revision, &state, &next);
        None
    }

    /// Whether other servers that live, and are not about to end, hold all objects of the cluster.
    fn do_others_hold_all(&self, leases: &[Lease]) -> bool {
        let Some((_, state)) = self.knowledge.known() else { return false };
        let alive = self.alive(state, leases);
        let stays = |id: ServerId| {
            let stops = state.server(id).is_none_or(|server| server.standing == Standing::Stopping);
            id != self.me.id && alive.contains(&id) && !stops
        };
        let is_held = |view: &View| view.founded == Epoch(0) || view.serving().any(stays);
        state.stars.iter().all(|view| !view.is_member(self.me.id) && is_held(view))
    }
}

/// Whether in any view of this server somebody else could go on, as far as is known.
fn has_others(state: &ClusterState, me: ServerId) -> bool {
    let stays = |id: ServerId| id != me && state.server(id).is_some_and(|one| one.standing != Standing::Stopping);
    state.stars.iter().any(|view| view.is_member(me) && view.serving().any(stays))
}

/// Whether members that are leaving still expect this server to continue. Unless it records its stop, they leave it as the only holder.
fn must_announce_stop(state: &ClusterState, me: ServerId) -> bool {
    let is_active = state.server(me).is_some_and(|record| record.durable && record.standing == Standing::Active);
    is_active && state.stars.iter().any(|view| view.is_member(me) && !view.leaving.is_empty())
}

/// The state after a server that is about to end took its next step out of the views, and whether it is done with it: it is
/// in no view any more that somebody else could go on with.
///
/// First it says so. A step that it was ready for before might be one into a view, and others that end would hand over to
/// it what it does not stay to keep. All servers of its machine end with it, so it says that of them as well.
pub fn handed_over(
    state: &ClusterState,
    me: ServerId,
    ready: &[(StarId, Epoch)],
    alive: &BTreeSet<ServerId>,
) -> (Option<ClusterState>, bool) {
    let stopping = match state.server(me) {
        Some(record) if record.standing == Standing::Active => {
            let mut next = state.clone();
            let ends = |one: &&mut ServerRecord| one.standing.is_active() && state.share_machine(one.id, me);
            next.servers.iter_mut().filter(ends).for_each(|one| one.standing = Standing::Stopping);
            Some(next)
        }
        _ => None,
    };
    let told = stopped(stopping.as_ref().unwrap_or(state), me, alive);
    let next = if told == *state { advanced(state, me, ready, alive) } else { Some(told) };
    let stays = |id: ServerId| {
        alive.contains(&id) && state.server(id).is_some_and(|server| server.standing != Standing::Stopping)
    };
    let is_open = |view: &View| view.leaving.contains(&me) && view.serving().any(stays);
    let is_done = next.is_none() && !state.stars.iter().any(is_open);
    (next, is_done)
}

#[cfg(test)]
mod tests {
    use star_core::ids::Incarnation;

    use super::*;
    use crate::plan::registered;

    #[test]
    fn who_is_about_to_end_says_so_before_anything_else_and_takes_no_step_into_a_view() {
        let (mut state, both) = (ClusterState::new("test-1", 1), BTreeSet::from([ServerId(0), ServerId(1)]));
        for name in ["a", "b"] {
            let record = ServerRecord { name: name.into(), incarnation: Incarnation(1), ..ServerRecord::default() };
            state = registered(&state, &record, &both).0;
        }
        // a holds the star and ends; b is a learner that is ready to join, and ends as well.
        state.servers[0].standing = Standing::Stopping;
        let (members, learners) = (vec![ServerId(0)], vec![ServerId(1)]);
        state.stars[0] = View { epoch: Epoch(8), founded: Epoch(1), members, learners, ..View::default() };
        let (next, is_done) = handed_over(&state, ServerId(1), &[(StarId(0), Epoch(8))], &both);
        let next = next.expect("it says that it is about to end");
        assert!(!is_done);
        assert_eq!(next.servers[1].standing, Standing::Stopping);
        assert_eq!((&next.stars[0].members, &next.stars[0].learners), (&vec![ServerId(0)], &vec![]));
        assert_eq!(handed_over(&next, ServerId(1), &[(StarId(0), Epoch(9))], &both), (None, true));
    }
}
