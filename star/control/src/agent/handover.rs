//! The phases and steps in which a server hands its shards over to other servers during a graceful shutdown.
//!
//! The handover has a timeout. The other servers take over whatever remains once the lease is released.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use star_core::{
    ids::{Epoch, ServerId, StarId},
    time::Time,
};

use super::NEVER;
use crate::{
    lease::LeaseConfig,
    plan::{advanced, stopped},
    view::{ClusterState, ServerRecord, Standing, View},
};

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

/// Returns whether some view of server `me` has another serving member that is not recorded as stopping.
pub(super) fn has_successor(state: &ClusterState, me: ServerId) -> bool {
    let stays = |id: ServerId| id != me && state.server(id).is_some_and(|one| one.standing != Standing::Stopping);
    state.stars.iter().any(|view| view.is_member(me) && view.serving().any(stays))
}

/// Returns whether a member other than `me` is recorded as stopping.
pub(super) fn has_stopping_peer(state: &ClusterState, view: &View, me: ServerId) -> bool {
    view.members.iter().any(|id| *id != me && state.server(*id).is_some_and(|one| one.standing == Standing::Stopping))
}

/// Returns whether leaving or stopping members still expect this server to continue. Unless it records its stop, they leave it as the only holder.
pub(super) fn must_announce_stop(state: &ClusterState, me: ServerId) -> bool {
    let is_active = state.server(me).is_some_and(|record| record.durable && record.standing == Standing::Active);
    let is_expected = |view: &View| !view.leaving.is_empty() || has_stopping_peer(state, view, me);
    is_active && state.stars.iter().any(|view| view.is_member(me) && is_expected(view))
}

/// Returns the state in which server `me` and the others of its machine are stopping. `None` if it is not active.
pub(super) fn marked_stopping(state: &ClusterState, me: ServerId) -> Option<ClusterState> {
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
