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
use crate::{
    agent::JournalFacts,
    plan::{chronicled, register::is_credible},
    view::{Claim, ClusterState, Offer, ServerRecord, View},
};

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

// Records in the cluster's metadata what data each running server still has of the stars (shards) that lost all their members.
//
// A server that was paused for longer than its lease is removed from its views. If the others are then killed, it may be the server
// that has committed the most. So a star without members waits until every live server has reported what it has of the star. A server
// whose store held some of the star when it registered has done so with its claim.

/// Returns whether a live server has yet to report what it has of a star without members.
pub(in crate::plan) fn has_yet_to_report(server: &ServerRecord, view: &View) -> bool {
    let is_for_star = |claim: &Claim| claim.star == view.star;
    let owes_report = server.lacks.as_ref().is_some_and(|lacks| !lacks.contains(&view.star));
    view.is_lost() && owes_report && !server.claims.iter().chain(&server.doubtful).any(is_for_star)
}

/// Returns the state in which server `me` has reported its copies of stars without members; `None` if nothing changes.
pub fn record_offers(state: &ClusterState, me: ServerId, offers: &[Offer]) -> Option<ClusterState> {
    let mut next = state.clone();
    let record = next.servers.get_mut(usize::from(me.0))?;
    for offer in offers {
        let view = state.stars.get(usize::from(offer.star.0));
        let Some(view) = view.filter(|view| view.epoch == offer.epoch) else { continue };
        // A server that has repaired its log, or has taken a snapshot of its prefix, reports that.
        if let Some(claim) = offer.claim.filter(|claim| claim.log.is_some())
            && let Some(known) = record.doubtful.iter_mut().find(|known| known.star == view.star)
            && let Some((log, new)) = known.log.zip(claim.log)
            && (!log.covers(new) || claim.epoch > known.epoch || (claim.whole && known.damaged))
        {
            *known = Claim { cluster: 0, ..claim };
        }
        if !has_yet_to_report(record, view) {
            continue;
        }
        match offer.claim.map(|claim| Claim { cluster: 0, ..claim }) {
            Some(claim) if is_credible(record, &claim) => record.claims.push(claim),
            Some(claim) => record.doubtful.push(claim),
            None => {
                record.lacks.get_or_insert_default().insert(offer.star);
            }
        }
    }
    (next != *state).then_some(next)
}
