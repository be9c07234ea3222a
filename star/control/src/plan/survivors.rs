//! Continues a disaster recovery after [`super::disaster`] has started it: adds what each survivor knows to the cluster document, and decides
//! when a star (shard) resumes.

use std::collections::BTreeSet;

use star_core::{
    ids::{Epoch, ServerId},
    view::LastView,
};

use super::{left::Left, recovery::reports::has_yet_to_report, register::of_this_cluster};
use crate::view::{ClusterState, Resumed, ServerRecord, Standing, View};

/// More view changes of one star than a survivor can have missed. Messages of lost servers therefore have old epochs.
pub(super) const EPOCHS_SKIPPED: u64 = 1_000_000_000;

/// More generations of versions than a survivor can have missed. Each loss of writes skips two.
pub(super) const GENERATIONS_SKIPPED: u32 = 1024;

/// Returns whether `recorded`, the state in a journal, is of the same cluster as `state` and from before its latest recovery.
pub fn predates_recovery(state: &ClusterState, recorded: &ClusterState) -> bool {
    let id = |state: &ClusterState| state.recovery.as_ref().map(|recovery| recovery.id);
    state.cluster == recorded.cluster && id(recorded) < id(state)
}

/// Returns the state that has what the starting server `me` knows from before the recovery, and no longer waits for that server.
/// `None` if there was no recovery. `recorded`: the state in its journal.
pub fn with_survivor(state: &ClusterState, me: &ServerRecord, recorded: Option<&ClusterState>) -> Option<ClusterState> {
    let mut next = state.recovery.is_some().then(|| state.clone())?;
    next.recovery.as_mut()?.awaited.remove(&me.name);
    if !state.is_survivor(me) {
        return Some(next);
    }
    if let Some(recorded) = recorded.filter(|recorded| predates_recovery(state, recorded)) {
        merge_journal(&mut next, recorded);
    }
    // Without a journal, the store's progress records are the only evidence of later views.
    for claim in of_this_cluster(state, me) {
        if next.recovering(claim.star).is_some_and(|last| claim.epoch > last.epoch) {
            let view = View { star: claim.star, epoch: claim.epoch, founded: claim.founded, ..View::default() };
            merge_view(&mut next, &view, LastView::new(claim.epoch, Vec::new()));
        }
    }
    Some(next)
}

/// Adds the later views, and the further write threads of survivors, that a journal from before the recovery has.
pub(super) fn merge_journal(state: &mut ClusterState, recorded: &ClusterState) {
    for view in &recorded.stars {
        merge_view(state, view, last_view(recorded, view));
    }
    let Some(recovery) = state.recovery.as_mut().filter(|recovery| !recovery.stars.is_empty()) else { return };
    if let Some(earlier) = &recorded.recovery {
        recovery.generation = recovery.generation.max(earlier.generation + GENERATIONS_SKIPPED);
    }
    let survivors = recovery.survivors.clone();
    for record in recorded.present().filter(|record| survivors.contains(record.machine_name())) {
        if state.server_named(&record.name).is_none() {
            await_server(state, record);
        }
    }
}

/// Makes `known` the last known view of its star, unless a later one is known or the star has resumed.
fn merge_view(state: &mut ClusterState, known: &View, last: LastView) {
    let entry = state.recovery.as_mut().and_then(|recovery| recovery.stars.get_mut(&known.star));
    let (Some(entry), Some(view)) = (entry, state.stars.get_mut(usize::from(known.star.0))) else { return };
    let history = |view: &View| -> (Epoch, Option<Resumed>) { (view.founded, view.resumed) };
    if history(known) > history(view) {
        view.founded = known.founded;
        view.resumed = known.resumed;
        view.epoch = view.epoch.next();
    }
    // The recovery started from a document that lacked an earlier recovery.
    if known.epoch >= view.epoch {
        view.epoch = Epoch(known.epoch.0 + EPOCHS_SKIPPED);
    }
    if last.epoch >= entry.epoch {
        *entry = last;
    }
}

/// Returns the latest view in which a star had holders.
pub(super) fn last_view(state: &ClusterState, view: &View) -> LastView {
    state.recovering(view.star).cloned().unwrap_or_else(|| {
        let holders: Vec<ServerId> = if view.is_lost() { view.last_holders.clone() } else { view.holders().collect() };
        let names = holders.into_iter().filter_map(|id| Some(state.server(id)?.name.clone()));
        LastView::new(view.epoch, names.collect())
    })
}

/// Makes the stars wait for a survivor or one of its write threads, and adds its record if the document lacks it.
pub(super) fn await_server(state: &mut ClusterState, record: &ServerRecord) {
    let ServerRecord { name, addr, machine, journals, .. } = record.clone();
    let at = state.servers.iter().position(|server| server.name == name).unwrap_or(state.servers.len());
    if let Some(recovery) = &mut state.recovery {
        recovery.awaited.insert(name.clone());
    }
    if at == state.servers.len() {
        let id = ServerId(at as u16);
        state.servers.push(ServerRecord { id, name, addr, machine, journals, ..ServerRecord::default() });
    }
    // The servers that were to take over from a draining one may be lost.
    state.servers[at].standing = Standing::Active;
}

/// Returns what is left of a star that has had no members since the recovery.
pub(super) fn left(state: &ClusterState, view: &View, alive: &BTreeSet<ServerId>) -> Left {
    let silent = state.present().filter(|server| alive.contains(&server.id) && has_yet_to_report(server, view));
    let missing: BTreeSet<ServerId> = silent.map(|server| server.id).chain(state.awaited_survivors()).collect();
    if !missing.is_empty() {
        return Left::Missing(missing);
    }
    let accepts_loss = state.recovery.as_ref().is_some_and(|recovery| recovery.accepts_loss);
    match state.surviving_copy(view, accepts_loss, |_| true) {
        Some((id, claim)) => Left::Store(id, claim),
        None if accepts_loss => Left::Nothing,
        None => Left::Blocked,
    }
}
