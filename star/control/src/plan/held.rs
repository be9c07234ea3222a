//! Records where the log of a star's last holder ended, when that server restarts without an intact copy.
//!
//! These records guard a star without members: see [`ClusterState::recovery_goal`].

use std::collections::{BTreeMap, BTreeSet};

use star_core::{
    ids::{Epoch, ServerId},
    view::LogEnd,
};

use super::{
    chronicled,
    compare::{ENDS_MAX, of_history},
};
use crate::{agent::JournalFacts, view::ClusterState};

/// Completes the state `after` a server's registration. `journal`: what the server has found on its disk, if anything.
pub fn with_held(
    before: &ClusterState,
    mut after: ClusterState,
    id: ServerId,
    journal: Option<&JournalFacts>,
) -> ClusterState {
    let (Some(old), Some(new)) = (before.server(id), after.server(id)) else { return after };
    // A released server did not record where its journal was. It was most likely where the present one is.
    let was_durable = before.relies_on_journals() && (old.durable || (old.level == 0 && new.durable));
    let is_full = before.servers.iter().map(|server| server.held.len()).sum::<usize>() >= ENDS_MAX / 2;
    let mut all = BTreeMap::new();
    for (view, old_view) in after.stars.iter().zip(&before.stars) {
        if !view.last_holders.contains(&id) || view.holders().any(|holder| holder == id) {
            continue;
        }
        let has_end = |other: &ServerId| {
            before.server(*other).and_then(|other| other.held.get(&view.star)).is_some_and(|held| held.end.is_some())
        };
        let known = new.held.get(&view.star).copied();
        let held = if old_view.holders().any(|holder| holder == id) {
            // What the comparison in this very write has found stays.
            let mut held = known.filter(|known| old.held.get(&view.star) != Some(known)).unwrap_or_default();
            held.incarnation = old.incarnation;
            (was_durable && !(is_full && view.last_holders.iter().any(has_end))).then_some(held)
        } else {
            known
        };
        let Some(mut held) = held else { continue };
        if let Some(journal) = journal.filter(|journal| journal.lineage.contains(&held.incarnation)) {
            held.incarnation = new.incarnation;
            let end = journal.logs.get(&view.star).and_then(|log| log.end()).map(|end| of_history(end, view));
            let found = (!journal.lacks_end, end.map(LogEnd::rank));
            if end.is_some() && found > (held.is_exact, held.end.map(LogEnd::rank)) {
                (held.end, held.is_exact) = (end, !journal.lacks_end);
            }
        }
        all.insert(view.star, held);
    }
    after.servers[usize::from(id.0)].held = all;
    after
}

/// The state in which stars that have a running holder again have no last holders; `None` if that is so already.
///
/// A leader installs no view while last holders are recorded. So their logs have every committed write for as long as they are named.
pub fn confirmed(state: &ClusterState, alive: &BTreeSet<ServerId>) -> Option<ClusterState> {
    let mut next = state.clone();
    let is_guarded = |star| state.servers.iter().any(|server| server.held.contains_key(&star));
    for view in next.stars.iter_mut().filter(|view| is_guarded(view.star) && view.founded > Epoch(0)) {
        if !view.last_holders.is_empty() && view.holders().any(|id| alive.contains(&id)) {
            view.epoch = view.epoch.next();
        }
    }
    next = chronicled(state, next);
    forget_held(&mut next);
    (next != *state).then_some(next)
}

/// Drops the records of stars that have no last holders any more.
pub(super) fn forget_held(state: &mut ClusterState) {
    let ClusterState { servers, stars, .. } = state;
    for server in servers {
        let id = server.id;
        server
            .held
            .retain(|star, _| stars.get(usize::from(star.0)).is_some_and(|view| view.last_holders.contains(&id)));
    }
}
