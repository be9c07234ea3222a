//! Records in the cluster's metadata what data each running server still has of the stars (shards) that lost all their members.
//!
//! A server that was paused for longer than its lease is removed from its views. If the others are then killed, it may be the server
//! that has committed the most. So a star without members waits until every live server has reported what it has of the star. A server
//! whose store held some of the star when it registered has done so with its claim.

use star_core::ids::ServerId;

use crate::{
    plan::register::is_credible,
    view::{Claim, ClusterState, Offer, ServerRecord, View},
};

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
