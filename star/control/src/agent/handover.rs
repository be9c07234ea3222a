//! Hands a server's stars (shards) over to other servers during a graceful shutdown.
//!
//! The handover has a timeout. The other servers take over whatever remains once the lease is released.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use star_core::{
    ids::{Epoch, ServerId, StarId},
    time::Time,
};

use super::{Agent, AgentError, Answer, Call, ControlEvent, NEVER, Purpose, ServerReport, leases, outcome};
use crate::{
    lease::LeaseConfig,
    plan::{advanced, awaits_replacement, stopped},
    plane::{CasOutcome, Lease},
    view::{ClusterState, ServerRecord, Standing, View},
};

/// The timeout of the whole handover, in lease periods.
const HANDOVER_LEASES: u32 = 5;

/// How long a server waits for a replacement without which writes would stop. Service managers commonly allow 30 s for a stop.
const REPLACEMENT_WAIT: Duration = Duration::from_secs(20);

/// The number of lease periods without a response from the control plane after which the handover is abandoned.
const UNANSWERED_LEASES: u32 = 2;

/// The number of lease periods that a server without a successor waits for its store to record its progress.
const SETTLE_LEASES: u32 = 3;

/// Returns how long a stopping server with a journal on disk stays in its views. If the others stop within that time, no view changes.
pub(super) fn handover_delay(lease: LeaseConfig) -> Duration {
    // Signals to several machines arrive some tenths of a second apart, whatever the lease is.
    (lease.ttl / 2).min(Duration::from_millis(300)).max(lease.look_every())
}

/// The phase of a graceful shutdown.
#[derive(Clone, Copy, Debug)]
pub(super) enum Handover {
    /// The server is not stopping.
    NotStarted,
    /// Other servers take over, star by star.
    Transferring {
        began: Time,
        until: Time,
        /// The time of the last response from the control plane.
        answered: Time,
        next: Time,
    },
    /// No server takes over the remaining stars. The server finishes the work in flight in their latest views, so that the progress
    /// records in its store are complete. It acts on every view that other servers install meanwhile, so this phase terminates.
    Settling {
        until: Time,
        next: Time,
    },
    /// The agent checks whether other servers hold all objects.
    CheckingReplicas,
    Done,
}

/// The handover's call to the control plane that is in flight.
#[derive(Debug)]
pub(super) enum Pending {
    Leases,
    /// Installs the next step. `is_last`: the handover is finished after it.
    Set {
        after: Arc<ClusterState>,
        is_last: bool,
    },
    FinalLeases,
}

impl Handover {
    pub(super) fn next_tick(&self) -> Time {
        match self {
            Self::NotStarted | Self::CheckingReplicas | Self::Done => NEVER,
            Self::Transferring { until, next, .. } | Self::Settling { until, next } => *until.min(next),
        }
    }
}

impl Agent {
    pub(super) fn drive_handover(&mut self, now: Time, report: &ServerReport) {
        let lease = self.config.lease;
        if matches!(self.handover, Handover::NotStarted) && report.leaves {
            self.handover = Handover::Transferring {
                began: now,
                until: now + lease.ttl * HANDOVER_LEASES,
                answered: now,
                next: now,
            };
        }
        if let Handover::Transferring { began, until, answered, next } = self.handover {
            let needs_handover =
                |state: &ClusterState| has_successor(state, self.me.id) || must_announce_stop(state, self.me.id);
            let is_needed = self.knowledge.known().is_some_and(|(_, state)| needs_handover(state));
            if now >= until {
                let limit = lease.ttl * HANDOVER_LEASES;
                tracing::warn!(
                    ?limit,
                    "the handover timed out; the other servers take over when the lease is released"
                );
            }
            // Without a successor, stopping does not need the control plane.
            if !is_needed || !self.knowledge.holds_lease(now) || now >= until {
                self.handover = Handover::Settling { until: now + lease.ttl * SETTLE_LEASES, next: now };
            } else if now >= next {
                self.handover = Handover::Transferring { began, until, answered, next: NEVER };
                return self.ask(Purpose::HandOver(Pending::Leases), Call::Leases, Some(lease.useful()));
            }
        }
        if let Handover::Settling { until, next } = self.handover {
            let is_late = now >= until;
            if is_late {
                let limit = lease.ttl * SETTLE_LEASES;
                tracing::warn!(
                    ?limit,
                    "timed out waiting for writes in flight; the next start may have to wait for all servers"
                );
            }
            if is_late || self.is_settled(report) {
                self.check_replicas();
            } else if now >= next {
                self.handover = Handover::Settling { until, next: now + lease.look_every() / 10 };
            }
        }
    }

    /// Returns whether the server has just begun to stop, and waits for others that have received the same request to record it.
    pub(super) fn delays_handover(&self, now: Time) -> bool {
        let Handover::Transferring { began, .. } = self.handover else { return false };
        self.me.durable && now < began + handover_delay(self.config.lease)
    }

    /// Returns whether the server keeps serving until another one has its copies, and then postpones the handover's timeout.
    fn waits_for_replacement(&mut self, now: Time, state: &ClusterState, alive: &BTreeSet<ServerId>) -> bool {
        let Handover::Transferring { began, until, .. } = &mut self.handover else { return false };
        let waits = now < *began + REPLACEMENT_WAIT && awaits_replacement(state, self.me.id, alive);
        if waits {
            *until = now + self.config.lease.ttl * HANDOVER_LEASES;
        }
        waits
    }

    /// Returns whether the server has finished and recorded all work in the latest views of the stars that it still holds.
    fn is_settled(&self, report: &ServerReport) -> bool {
        let (Some(settled), Some((_, state))) = (&report.settled, self.knowledge.known()) else { return true };
        // Writes in flight cannot finish once another member has exited, and a restart from journals needs no progress record.
        let stops_with_others =
            |view: &View| self.me.durable && state.relies_on_journals() && has_stopping_peer(state, view, self.me.id);
        let mut held = state.stars.iter().filter(|view| view.holders().any(|id| id == self.me.id));
        held.all(|view| settled.contains(&(view.star, view.epoch)) || stops_with_others(view))
    }

    pub(super) fn on_handover_answer(
        &mut self,
        now: Time,
        report: &ServerReport,
        pending: Pending,
        answer: Result<Answer, AgentError>,
    ) {
        let is_finished = match pending {
            Pending::Leases => leases(answer).map(|leases| self.continue_handover(now, report, &leases)),
            Pending::Set { after, is_last } => match outcome(answer) {
                Ok(CasOutcome::Done(revision)) => self.was_installed(revision, after).map(|()| Some(is_last)),
                Ok(CasOutcome::Conflict | CasOutcome::Leased(_)) => Ok(Some(is_last)),
                Err(error) => Err(error),
            },
            Pending::FinalLeases => {
                let others_hold_all = leases(answer).is_ok_and(|leases| self.do_others_hold_all(&leases));
                return self.finish_handover(others_hold_all);
            }
        };
        let lease = self.config.lease;
        let Handover::Transferring { until, answered, next, .. } = &mut self.handover else { return };
        match is_finished {
            Ok(None) => return, // Another call is in flight.
            Ok(Some(false)) => *answered = now,
            Ok(Some(true)) => *until = now,
            Err(error) => {
                tracing::warn!(%error, "a control-plane request failed during the handover");
                if now.since(*answered) > lease.ttl * UNANSWERED_LEASES {
                    *until = now;
                }
            }
        }
        if *until <= now {
            self.handover = Handover::Settling { until: now + lease.ttl * SETTLE_LEASES, next: now };
        } else {
            *next = now + lease.look_every() / 10;
        }
    }

    /// Takes the next step out of the views. Returns whether the handover is finished; `None` if a call is now in flight.
    fn continue_handover(&mut self, now: Time, report: &ServerReport, leases: &[Lease]) -> Option<bool> {
        let Some((revision, state)) = self.known_for_write(leases) else { return Some(false) };
        let alive = self.alive(state, leases);
        let state = Arc::clone(state);
        let (next, is_last) = if self.delays_handover(now) || self.waits_for_replacement(now, &state, &alive) {
            (marked_stopping(&state, self.me.id), false)
        } else {
            next_handover_step(&state, self.me.id, &report.ready, &alive)
        };
        let Some(next) = next else { return Some(is_last) };
        let next = self.planted.state_to_install(&state, next);
        self.install(Purpose::HandOver(Pending::Set { after: Arc::clone(&next), is_last }), revision, &state, &next);
        None
    }

    /// Asks whether other servers hold all objects, unless this one is still a member. The last server of a full stop would get no response.
    fn check_replicas(&mut self) {
        if self.knowledge.known().is_some_and(|(_, state)| state.stars.iter().any(|view| view.is_member(self.me.id))) {
            return self.finish_handover(false);
        }
        self.handover = Handover::CheckingReplicas;
        self.ask(Purpose::HandOver(Pending::FinalLeases), Call::Leases, Some(self.config.lease.useful()));
    }

    fn finish_handover(&mut self, others_hold_all: bool) {
        self.knowledge.tell(ControlEvent::Left { others_hold_all });
        self.handover = Handover::Done;
    }

    /// Returns whether other servers, which are alive and not stopping, hold all objects of the cluster.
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

/// Returns whether some view of server `me` has another serving member that is not recorded as stopping.
fn has_successor(state: &ClusterState, me: ServerId) -> bool {
    let stays = |id: ServerId| id != me && state.server(id).is_some_and(|one| one.standing != Standing::Stopping);
    state.stars.iter().any(|view| view.is_member(me) && view.serving().any(stays))
}

/// Returns whether a member other than `me` is recorded as stopping.
fn has_stopping_peer(state: &ClusterState, view: &View, me: ServerId) -> bool {
    view.members.iter().any(|id| *id != me && state.server(*id).is_some_and(|one| one.standing == Standing::Stopping))
}

/// Returns whether leaving or stopping members still expect this server to continue. Unless it records its stop, they leave it as the only holder.
fn must_announce_stop(state: &ClusterState, me: ServerId) -> bool {
    let is_active = state.server(me).is_some_and(|record| record.durable && record.standing == Standing::Active);
    let is_expected = |view: &View| !view.leaving.is_empty() || has_stopping_peer(state, view, me);
    is_active && state.stars.iter().any(|view| view.is_member(me) && is_expected(view))
}

/// Returns the state in which server `me` and the others of its machine are stopping. `None` if it is not active.
fn marked_stopping(state: &ClusterState, me: ServerId) -> Option<ClusterState> {
    state.server(me).filter(|record| record.standing == Standing::Active)?;
    let mut next = state.clone();
    let stops_too = |one: &&mut ServerRecord| one.standing.is_active() && state.share_machine(one.id, me);
    next.servers.iter_mut().filter(stops_too).for_each(|one| one.standing = Standing::Stopping);
    Some(next)
}

/// Returns the state after a stopping server's next step out of its views, if there is a step, and whether the handover is finished. It
/// is finished when the server is in no view that another server could continue.
///
/// The first step records that the server is stopping. A step that it was ready for earlier might take it into a view, and other
/// stopping servers would then hand over stars that it will not keep. All servers of its machine stop with it, so it marks them as well.
pub fn next_handover_step(
    state: &ClusterState,
    me: ServerId,
    ready: &[(StarId, Epoch)],
    alive: &BTreeSet<ServerId>,
) -> (Option<ClusterState>, bool) {
    let stopping = marked_stopping(state, me);
    let announced = stopped(stopping.as_ref().unwrap_or(state), me, alive);
    let next = if announced == *state { advanced(state, me, ready, alive) } else { Some(announced) };
    let stays = |id: ServerId| {
        alive.contains(&id) && state.server(id).is_some_and(|server| server.standing != Standing::Stopping)
    };
    let is_unfinished = |view: &View| view.leaving.contains(&me) && view.serving().any(stays);
    let is_done = next.is_none() && !state.stars.iter().any(is_unfinished);
    (next, is_done)
}

#[cfg(test)]
mod tests {
    use star_core::ids::Incarnation;

    use super::*;
    use crate::plan::registered;

    #[test]
    fn a_stopping_server_first_records_its_stop_and_joins_no_view() {
        let mut state = ClusterState::new("test-1", 1);
        let both = BTreeSet::from([ServerId(0), ServerId(1)]);
        for name in ["a", "b"] {
            let record = ServerRecord { name: name.into(), incarnation: Incarnation(1), ..ServerRecord::default() };
            state = registered(&state, &record, &both).0;
        }
        // a holds the star and is stopping. b is a learner that is ready to join, and is stopping too.
        state.servers[0].standing = Standing::Stopping;
        let members = vec![ServerId(0)];
        let learners = vec![ServerId(1)];
        state.stars[0] = View { epoch: Epoch(8), founded: Epoch(1), members, learners, ..View::default() };
        let (next, is_done) = next_handover_step(&state, ServerId(1), &[(StarId(0), Epoch(8))], &both);
        let next = next.expect("the stop is recorded");
        assert!(!is_done);
        assert_eq!(next.servers[1].standing, Standing::Stopping);
        assert_eq!((&next.stars[0].members, &next.stars[0].learners), (&vec![ServerId(0)], &vec![]));
        assert_eq!(next_handover_step(&next, ServerId(1), &[(StarId(0), Epoch(9))], &both), (None, true));
    }
}
