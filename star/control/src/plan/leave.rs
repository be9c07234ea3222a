//! The steps that a server takes in views by itself, as it has come so far: in, and out.

use std::collections::{BTreeMap, BTreeSet};

use star_core::ids::{Epoch, ServerId, StarId};

use super::{ask_to_leave, chronicled, demotion::members_min, machines, reach::reaches_all_that_stay};
use crate::view::{ClusterState, Standing, View};

/// The state after a server took its next step in stars where it is ready for it: a learner becomes a joining member, a
/// joining member a serving one, and a leaving member leaves. `ready` names the epochs that the server speaks of; other
/// epochs stay as they are. `None` if nothing changes.
///
/// Who leaves takes no star's last living copy along, and who joins must reach all members.
pub fn advanced(
    state: &ClusterState,
    me: ServerId,
    ready: &[(StarId, Epoch)],
    alive: &BTreeSet<ServerId>,
) -> Option<ClusterState> {
    let mut next = state.clone();
    for (star, epoch) in ready {
        let Some(view) = state.stars.get(usize::from(star.0)).filter(|view| view.epoch == *epoch) else { continue };
        let may_join = reaches_all_that_stay(state, view, me) && !state.is_witness(me);
        // Servers that stop together all remain holders, so that any one of their disks can prove where the log ends.
        let is_stopping = |id| stops_with_journal(state, id);
        let may_leave = view.serving().any(|other| alive.contains(&other) && !(is_stopping(me) && is_stopping(other)));
        step(&mut next.stars[usize::from(star.0)], me, may_join, may_leave);
    }
    (next != *state).then(|| chronicled(state, next))
}

fn stops_with_journal(state: &ClusterState, id: ServerId) -> bool {
    state.server(id).is_some_and(|one| one.durable && one.standing == Standing::Stopping)
}

/// Whether a holder has stopped in order, and all running holders are stopping too. It then remains a holder, although it ended first.
pub(super) fn stopped_with_the_others(
    state: &ClusterState,
    view: &View,
    id: ServerId,
    alive: &BTreeSet<ServerId>,
) -> bool {
    let mut involved = view.holders().filter(|holder| *holder == id || alive.contains(holder));
    view.holders().any(|holder| holder == id) && involved.all(|holder| stops_with_journal(state, holder))
}

fn step(view: &mut View, me: ServerId, may_join: bool, may_leave: bool) {
    if view.leaving.contains(&me) {
        if !may_leave {
            return;
        }
        for list in [&mut view.members, &mut view.joining, &mut view.leaving] {
            list.retain(|id| *id != me);
        }
    } else if view.learners.contains(&me) && may_join {
        view.learners.retain(|id| *id != me);
        view.members.push(me);
        view.members.sort();
        view.joining.push(me);
        view.joining.sort();
    } else if view.joining.contains(&me) {
        view.joining.retain(|id| *id != me);
    } else {
        return;
    }
    view.epoch = view.epoch.next();
}

/// The state in which `me`, which is about to end, and whoever else is, was asked to leave all views in which somebody
/// else stays.
pub fn stopped(state: &ClusterState, me: ServerId, alive: &BTreeSet<ServerId>) -> ClusterState {
    let mut next = state.clone();
    let mut stopping = stopping(state);
    stopping.insert(me);
    // Only the planner knows how many members a star must keep, so it decides about holders with a degraded disk.
    ask_all_to_leave(&mut next, &stopping, alive, |id, _| id == me || is_ending(state, id));
    chronicled(state, next)
}

/// Has servers that are about to end, are demoted, or whose disks are in trouble leave all their views at once, where another serving
/// member stays. A holder with a degraded disk leaves only if at least half of the wanted members serve without it. A demoted one needs
/// [`members_min`]. None is asked if that would stop the writes: a stopping server then decides by itself, with [`stopped`].
pub(super) fn stop(state: &mut ClusterState, replicas: Option<usize>, alive: &BTreeSet<ServerId>) {
    let stopping = stopping(state);
    if !stopping.is_empty() {
        let wanted = full_membership(state, replicas);
        let needed = |id: ServerId| match (is_ending(state, id), state.is_ailing(id)) {
            (true, _) => 0,
            (false, true) => wanted.div_ceil(2),
            (false, false) => members_min(wanted),
        };
        let needed: BTreeMap<ServerId, usize> =
            stopping.iter().map(|id| (*id, needed(*id).max(state.min_copies))).collect();
        ask_all_to_leave(state, &stopping, alive, |id, staying| needed.get(&id).is_some_and(|least| staying >= *least));
    }
}

/// Returns how many members a star has while all active servers run.
pub(super) fn full_membership(state: &ClusterState, replicas: Option<usize>) -> usize {
    let active = state.data_servers().filter(|server| server.standing.is_active()).map(|server| server.id);
    machines(state, active).min(replicas.unwrap_or(usize::MAX))
}

/// Those that are to leave at once: they are about to end or demoted, or their disks are in trouble.
fn stopping(state: &ClusterState) -> BTreeSet<ServerId> {
    state.servers.iter().map(|one| one.id).filter(|id| stops(state, *id)).collect()
}

pub(super) fn stops(state: &ClusterState, id: ServerId) -> bool {
    state.is_ailing(id) || state.is_demoted(id) || is_ending(state, id)
}

fn is_ending(state: &ClusterState, id: ServerId) -> bool {
    state.server(id).is_some_and(|server| server.standing == Standing::Stopping)
}

/// `may_leave` decides for each holder, given the number of serving members that stay.
fn ask_all_to_leave(
    state: &mut ClusterState,
    stopping: &BTreeSet<ServerId>,
    alive: &BTreeSet<ServerId>,
    may_leave: impl Fn(ServerId, usize) -> bool,
) {
    for star in 0..state.stars.len() {
        let view = &mut state.stars[star];
        let learners = view.learners.len();
        view.learners.retain(|id| !stopping.contains(id));
        if view.learners.len() < learners {
            view.epoch = view.epoch.next();
        }
        let staying = view.serving().filter(|id| alive.contains(id) && !stopping.contains(id)).count();
        let is_spare = |id: &ServerId| view.joining.contains(id) || may_leave(*id, staying);
        let goes = |id: &ServerId| stopping.contains(id) && !view.leaving.contains(id) && is_spare(id);
        let going: BTreeSet<ServerId> = view.members.iter().copied().filter(goes).collect();
        if !going.is_empty() && staying > 0 {
            ask_to_leave(state, star, &going);
        }
    }
}
