//! What living servers have of stars that lost their members.
//!
//! A server that was paused for longer than its lease is taken out of its views. If the others are killed then, it may be the one
//! that has committed most. So a star without members waits until every living server has said what it has of it, by a claim if its
//! store had something when it registered.

use star_core::ids::ServerId;

use super::register::is_credible;
use crate::view::{Claim, ClusterState, Offer, ServerRecord, View};

/// Whether a server that lives has yet to say what it has of a star.
pub(super) fn is_to_say(server: &ServerRecord, view: &View) -> bool {
    let has_said = |claim: &Claim| claim.star == view.star;
    let says = server.lacks.as_ref().is_some_and(|lacks| !lacks.contains(&view.star));
    view.is_lost() && says && !server.claims.iter().chain(&server.doubtful).any(has_said)
}

/// The state in which a server has said what it has of stars without members; `None` if nobody waits for that.
pub fn offered(state: &ClusterState, me: ServerId, offers: &[Offer]) -> Option<ClusterState> {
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
        if !is_to_say(record, view) {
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
