//! What must hold in every state.

use crate::{
    Bounds, Mistake,
    state::{Lease, SERVERS, Server, Servers, State},
};

/// The servers that answer reads of keys that are clean there.
fn answering(bounds: &Bounds, state: &State) -> impl Iterator<Item = usize> {
    let answers = move |id: &usize| {
        let view = state.view_of(*id);
        let serving = if bounds.has(Mistake::JoiningServes) { view.members } else { view.serving() };
        !state.servers[*id].down && state.servers[*id].lease == Lease::Counts && serving.has(*id)
    };
    (0..SERVERS).filter(answers)
}

/// Nobody answers reads after a view without it was installed, and nobody counts on a lease that the control plane has
/// given up.
pub(crate) fn leases_exclude(bounds: &Bounds, state: &State) -> bool {
    let latest: Servers = state.epoch(state.latest).view.members;
    let counts = |id: usize| state.servers[id].lease == Lease::Counts;
    (0..SERVERS).all(|id| !counts(id) || state.leased.has(id)) && answering(bounds, state).all(|id| latest.has(id))
}

/// Returns the seq up to which a server's reads wait for the writes to their keys.
fn promised(bounds: &Bounds, state: &State, id: usize) -> u8 {
    let Server { epoch, installed, log, committed, .. } = state.servers[id];
    let epoch = state.epoch(epoch);
    if !installed {
        log.last()
    } else if usize::from(epoch.view.leader) != id {
        epoch.acked[id].max(epoch.base)
    } else if bounds.has(Mistake::PromiseForgotten) {
        committed
    } else {
        committed.max(epoch.base)
    }
}

/// Whoever answers reads has promised all that a client was told: a read waits for a key of it, or that is applied.
pub(crate) fn reads_are_latest(bounds: &Bounds, state: &State) -> bool {
    answering(bounds, state).all(|id| state.servers[id].log.up_to(promised(bounds, state, id)).begins_with(state.told))
}

/// If all servers stopped now without journals, their progress records would bound what clients were told. A store that has committed up
/// to a bound then has every observed write, although followers learn of commits late.
pub(crate) fn progress_records_are_bounds(bounds: &Bounds, state: &State) -> bool {
    let epoch = state.epoch(state.latest);
    let members = || epoch.view.members.iter().map(|id| &state.servers[id]);
    let has_installed = |server: &&Server| server.epoch == state.latest && server.installed;
    let is_bound = |seq: u8| state.told.last() <= seq.max(epoch.base);
    let alone =
        |server: &Server| if bounds.has(Mistake::OwnCommitsProve) { server.committed } else { server.log.last() };
    let is_void = members().any(|server| !server.was_down && !has_installed(&server));
    let highest_commit = members().map(|server| server.committed).max().unwrap_or(0);
    members().filter(has_installed).all(|server| is_bound(alone(server)))
        && (!members().all(|server| has_installed(&server)) || is_bound(highest_commit))
        && (!is_void || state.told_in < state.latest)
}

/// What was committed is in every order that is installed from then on, and all have committed the same.
pub(crate) fn committed_survives(state: &State) -> bool {
    let kept = (state.told_in..=state.latest)
        .filter_map(|epoch| state.epoch(epoch).order)
        .all(|order| order.begins_with(state.told));
    kept && state.servers.iter().all(|server| state.told.begins_with(server.log.up_to(server.committed)))
}

/// Not a safety property: the model gets that far at all.
pub(crate) fn works_to_the_end(bounds: &Bounds, state: &State) -> bool {
    state.told.last() == bounds.writes && state.told_in == bounds.epochs
}

/// The same: a new incarnation gets through all of its steps.
pub(crate) fn comes_back(state: &State) -> bool {
    let serves = |id: usize| {
        let server = &state.servers[id];
        server.was_down && server.installed && state.view_of(id).serving().has(id) && server.lease == Lease::Counts
    };
    (0..SERVERS).any(serves)
}
