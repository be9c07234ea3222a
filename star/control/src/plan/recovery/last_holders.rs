//! Records in the cluster's metadata where the log of a star's (shard's) last complete replica ended, when that server restarts without an
//! intact copy. Clears those records once a complete replica runs again.
//!
//! A star without members resumes only from a copy that reaches these log ends: see [`ClusterState::recovery_goal`].

use std::collections::{BTreeMap, BTreeSet};

use star_core::{
    ids::{Epoch, ServerId},
    view::LogEnd,
};

use super::compare_logs::{LOG_ENDS_MAX, in_current_history};
use crate::{agent::JournalFacts, plan::chronicled, view::ClusterState};

/// Updates the [`Held`](star_core::view::Held) records of server `id` in `after`, the state after its registration.
///
/// `journal`: what the server found on its disk, if anything.
pub fn record_log_ends(
    before: &ClusterState,
    mut after: ClusterState,
    id: ServerId,
    journal: Option<&JournalFacts>,
) -> ClusterState {
    let (Some(old), Some(new)) = (before.server(id), after.server(id)) else { return after };
    // Most likely the journal was where the present one is.
    let was_durable = before.relies_on_journals() && (old.durable || (old.may_be_durable && new.durable));
    let is_full = before.servers.iter().map(|server| server.held.len()).sum::<usize>() >= LOG_ENDS_MAX / 2;
    let mut records = BTreeMap::new();
    for (view, old_view) in after.stars.iter().zip(&before.stars) {
        if !view.last_holders.contains(&id) || view.holders().any(|holder| holder == id) {
            continue;
        }
        let has_end = |other: &ServerId| {
            before.server(*other).and_then(|other| other.held.get(&view.star)).is_some_and(|held| held.end.is_some())
        };
        let known = new.held.get(&view.star).copied();
        let held = if old_view.holders().any(|holder| holder == id) {
            // Keep the result of a log comparison that is part of this same state change.
            let mut held = known.filter(|known| old.held.get(&view.star) != Some(known)).unwrap_or_default();
            held.incarnation = old.incarnation;
            (was_durable && !(is_full && view.last_holders.iter().any(has_end))).then_some(held)
        } else {
            known
        };
        let Some(mut held) = held else { continue };
        if let Some(journal) = journal.filter(|journal| journal.lineage.contains(&held.incarnation)) {
            held.incarnation = new.incarnation;
            let end = journal.logs.get(&view.star).and_then(|log| log.end()).map(|end| in_current_history(end, view));
            let found = (!journal.lacks_end, end.map(LogEnd::rank));
            if end.is_some() && found > (held.is_exact, held.end.map(LogEnd::rank)) {
                held.end = end;
                held.is_exact = !journal.lacks_end;
            }
        }
        records.insert(view.star, held);
    }
    after.servers[usize::from(id.0)].held = records;
    after
}

/// Clears the last holders of guarded stars that have a running holder again. Returns `None` if nothing changes.
///
/// A leader installs no view while last holders are recorded. So their logs have every committed write for as long as they are recorded.
pub fn clear_last_holders(state: &ClusterState, alive: &BTreeSet<ServerId>) -> Option<ClusterState> {
    let mut next = state.clone();
    let is_guarded = |star| state.servers.iter().any(|server| server.held.contains_key(&star));
    for view in next.stars.iter_mut().filter(|view| is_guarded(view.star) && view.founded > Epoch(0)) {
        if !view.last_holders.is_empty() && view.holders().any(|id| alive.contains(&id)) {
            view.epoch = view.epoch.next();
        }
    }
    next = chronicled(state, next);
    drop_stale_log_ends(&mut next);
    (next != *state).then_some(next)
}

/// Drops each server's records of the stars of which it is no longer a last holder.
pub(in crate::plan) fn drop_stale_log_ends(state: &mut ClusterState) {
    let ClusterState { servers, stars, .. } = state;
    for server in servers {
        let id = server.id;
        server
            .held
            .retain(|star, _| stars.get(usize::from(star.0)).is_some_and(|view| view.last_holders.contains(&id)));
    }
}
