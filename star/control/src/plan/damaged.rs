//! The changes of views that a member makes when its own copy of a star is damaged.

use std::collections::BTreeSet;

use star_core::ids::{Epoch, ServerId, StarId};

use super::{
    ask_to_leave, chronicled,
    join::takes_replicas,
    leave::{full_membership, stops},
    named,
};
use crate::view::{ClusterState, View};

/// Returns the state in which the damaged copies of `me` can be replaced; `None` if nothing changes. `damaged` names their epochs.
///
/// The server leaves those stars only. The remaining copies of its other stars may have damage that no read has found yet. As with a
/// degraded disk, a holder leaves only if at least half of the wanted members serve without it.
///
/// Otherwise the star's former members become learners. A new server would have to read the damaged part, but they need only the
/// changes since they left.
pub(crate) fn replace_damaged(
    state: &ClusterState,
    me: ServerId,
    damaged: &[(StarId, Epoch)],
    replicas: Option<usize>,
    alive: &BTreeSet<ServerId>,
) -> Option<ClusterState> {
    let mut next = None;
    for (star, epoch) in damaged {
        let star = usize::from(star.0);
        let is_member = |view: &&View| view.epoch == *epoch && view.is_member(me) && !view.leaving.contains(&me);
        let Some(view) = state.stars.get(star).filter(is_member) else { continue };
        let staying = view.serving().filter(|id| *id != me && alive.contains(id) && !stops(state, *id)).count();
        if staying > 0 && (view.joining.contains(&me) || 2 * staying >= full_membership(state, replicas)) {
            ask_to_leave(next.get_or_insert_with(|| state.clone()), star, &BTreeSet::from([me]));
        } else if let Some(former) = former_member(state, view, alive) {
            let view = &mut next.get_or_insert_with(|| state.clone()).stars[star];
            view.epoch = epoch.next();
            view.learners.push(former);
            view.learners.sort();
        }
    }
    next.map(|next| chronicled(state, next))
}

/// Returns the latest former member of a star that can become a learner.
fn former_member(state: &ClusterState, view: &View, alive: &BTreeSet<ServerId>) -> Option<ServerId> {
    let fits = |id: ServerId| named(view).all(|other| !state.share_machine(other, id) && state.reach(other, id));
    let mut former = view.past.iter().rev().flat_map(|past| &past.members).copied();
    former.find(|id| alive.contains(id) && takes_replicas(state, *id) && fits(*id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{plan::tests::cluster, view::Past};

    const ME: ServerId = ServerId(0);

    fn ids(numbers: &[u16]) -> Vec<ServerId> {
        numbers.iter().copied().map(ServerId).collect()
    }

    fn view(star: u16, members: &[u16]) -> View {
        View { star: StarId(star), epoch: Epoch(5), founded: Epoch(1), members: ids(members), ..View::default() }
    }

    /// The servers below `running` are alive.
    fn replace(state: &ClusterState, star: u16, replicas: usize, running: u16) -> Option<ClusterState> {
        let damaged = [(StarId(star), state.stars[usize::from(star)].epoch)];
        replace_damaged(state, ME, &damaged, Some(replicas), &(0..running).map(ServerId).collect())
    }

    #[test]
    fn a_member_leaves_only_the_damaged_star_and_only_if_enough_others_serve() {
        let views = vec![view(0, &[0, 1, 2]), view(1, &[0, 1, 2]), view(2, &[0, 1])];
        let start = ClusterState { stars: views, ..cluster(5, 1) };
        let next = replace(&start, 0, 3, 3).expect("a change");
        assert_eq!((&next.stars[0].leaving, next.stars[0].epoch), (&vec![ME], Epoch(6)));
        assert_ne!(next.stars[0].leader, ME);
        assert_eq!(next.stars[1..], start.stars[1..]);
        assert_eq!(replace(&next, 0, 3, 3), None, "it is leaving already");
        assert_eq!(replace(&start, 0, 3, 2), None, "only one other member runs");
        assert_eq!(replace(&start, 2, 3, 3), None, "only one of three members would serve");
        assert!(replace(&start, 2, 2, 3).is_some());
        assert_eq!(replace(&start, 2, 2, 1), None);
        let outdated = [(StarId(0), Epoch(4))];
        assert_eq!(replace_damaged(&start, ME, &outdated, None, &(0..3).map(ServerId).collect()), None);
    }

    #[test]
    fn the_only_member_adds_a_running_former_one_beside_a_new_learner() {
        let past = vec![Past { epoch: Epoch(3), members: ids(&[0, 2]) }, Past { epoch: Epoch(4), members: ids(&[0]) }];
        let start = ClusterState { stars: vec![View { learners: ids(&[1]), past, ..view(0, &[0]) }], ..cluster(5, 1) };
        assert_eq!(replace(&start, 0, 2, 2), None, "the former member is down");
        let next = replace(&start, 0, 2, 5).expect("a change");
        assert_eq!((&next.stars[0].learners, next.stars[0].epoch), (&ids(&[1, 2]), Epoch(6)));
        assert_eq!(replace(&next, 0, 2, 5), None);
    }
}
