//! Moves stars away from servers that are drained, across zones, and to servers that have few. The new member copies the star before the
//! old one leaves. Several stars move at once, within the bounds of [`super::transfers`].

use std::{
    cmp::{Ordering, Reverse},
    collections::{BTreeSet, VecDeque},
};

use star_core::ids::ServerId;

use super::{
    Goal, ask_to_leave,
    fit::MoveBug,
    join::takes_replicas,
    machines,
    placement::is_draining,
    reach::reaches_all_that_stay,
    surplus::{Projection, neighbours},
    transfers::{incoming, may_begin},
    wanted_members,
};
use crate::view::{ClusterState, View};

/// How often one plan gives a server a further star after an empty one. This bounds the time of a plan.
const EMPTY_MOVES_MAX: usize = 16;

/// Whether somebody is on the way in or out of a view and can get there. Where nobody lives who has the objects all wait,
/// maybe for good, and the other stars do not wait for that.
pub(super) fn is_moving(view: &View, alive: &BTreeSet<ServerId>) -> bool {
    !view.is_settled() && view.holders().any(|id| alive.contains(&id))
}

/// Asks members to leave that a star can do without: one that is drained, or one too many, of the star or of a machine. Nobody
/// leaves while somebody is on the way in, so a star never has fewer whole copies than it should for that.
pub(super) fn let_go(state: &mut ClusterState, goal: &Goal<'_>, alive: &BTreeSet<ServerId>) {
    let wanted = wanted_members(state, goal.replicas, alive);
    let spaces = &goal.placement.spaces;
    // A drain also waits for a server that is demoted or has a full disk, instead of ending with fewer replicas.
    let is_receiver = |id: &ServerId| {
        let is_impaired = state.is_ailing(*id) || state.is_demoted(*id);
        state.is_active(*id) || spaces.is_known(*id) && is_impaired && !is_draining(state, *id)
    };
    let wanted_by_drain = machines(state, alive.iter().copied().filter(is_receiver)).min(goal.replicas.unwrap_or(0));
    for star in 0..state.stars.len() {
        let view = &state.stars[star];
        let leaves_too =
            spaces.has_bug(MoveBug::TwoMembersLeave) && view.leaving.len() == 1 && view.serving().count() > 1;
        if !view.is_settled() && !leaves_too || view.members.is_empty() {
            continue;
        }
        let stays = |id: &ServerId| alive.contains(id) && state.is_active(*id);
        let staying: Vec<ServerId> = view.members.iter().copied().filter(stays).collect();
        let drained = || view.members.iter().copied().find(|id| is_draining(state, *id));
        let surplus = || Projection::new(state, goal, wanted).leaver(view.star);
        let copies = machines(state, staying.iter().copied());
        let going = match copies.cmp(&wanted) {
            _ if leaves_too => view.serving().last(),
            _ if !neighbours(state, &staying).is_empty() => surplus(),
            Ordering::Less => None,
            // The planner that adds the replacement decides when a drained member leaves.
            _ if goal.placement.adds_no_members || copies < state.min_copies => None,
            Ordering::Greater if !goal.placement.keeps_surplus => {
                view.members.iter().copied().find(|id| !state.is_active(*id)).or_else(surplus)
            }
            _ if copies < wanted_by_drain => None,
            Ordering::Greater | Ordering::Equal => drained(),
        };
        if let Some(going) = going {
            ask_to_leave(state, star, &BTreeSet::from([going]));
        }
    }
}

/// Repairs an uneven spread: adds a learner from a zone that has at least two members fewer than another. Once it serves, [`let_go`]
/// takes a member from the zone with the most.
pub(super) fn spread_over_zones(state: &mut ClusterState, goal: &Goal<'_>, alive: &BTreeSet<ServerId>) {
    let zones = &goal.zones;
    for star in 0..state.stars.len() {
        let view = &state.stars[star];
        let members = view.members.as_slice();
        let largest = zones.largest_count(members);
        let improves = |id: &ServerId| zones.count(members, *id) + 2 <= largest;
        let fits = |id: &ServerId| {
            let is_alone = !members.iter().any(|member| state.share_machine(*member, *id));
            is_alone
                && takes_replicas(state, *id)
                && reaches_all_that_stay(state, view, *id)
                && goal.has_space(state, view, *id)
        };
        let candidates: Vec<ServerId> = alive.iter().copied().filter(improves).filter(fits).collect();
        let is_idle = view.is_settled() && members.iter().all(|id| alive.contains(id));
        if candidates.is_empty() || !is_idle || !goal.awaited(state, view, alive).is_empty() {
            continue;
        }
        let loads = Projection::new(state, goal, members.len()).loads;
        let rank = |id: &ServerId| (zones.count(members, *id), loads.of_taker(*id), *id);
        let is_ready =
            |id: &ServerId| !goal.placement.spaces.unmeasured.contains(id) && may_begin(state, view, *id, goal, alive);
        if let Some(learner) = candidates.into_iter().min_by_key(rank).filter(is_ready) {
            add_learner(&mut state.stars[star], learner);
        }
    }
}

fn add_learner(view: &mut View, learner: ServerId) {
    view.epoch = view.epoch.next();
    view.learners.push(learner);
}

/// Has servers with few stars for their sizes learn one each of a server with many, which then is one too many. Equal servers must differ
/// by at least two. In a view with a member of its own machine a server can only take that one's place. No move makes the spread over
/// zones worse, and none begins during a repair or a drain. Where [`super::threads`] assigns shards to write threads, that decides instead.
///
/// Beside other moves, a star only goes from a server above its final share to one below it. So a fast receiver does not take the stars
/// that it would later pass on to a slow one.
pub(super) fn spread_members(state: &mut ClusterState, goal: &Goal<'_>, alive: &BTreeSet<ServerId>) {
    let wanted = wanted_members(state, goal.replicas, alive);
    let is_repair = |view: &View| {
        is_moving(view, alive) && machines(state, view.serving().filter(|id| state.is_active(*id))) < wanted
    };
    if goal.placement.lacks_capacities
        || !goal.placement.spaces.unmeasured.is_empty()
        || state.stars.iter().any(is_repair)
    {
        return;
    }
    let is_unbounded = goal.placement.spaces.has_bug(MoveBug::ReceiverUnbounded);
    let mut loads = Projection::new(state, goal, wanted).loads;
    let mut takers: Vec<ServerId> = alive.iter().copied().filter(|id| takes_replicas(state, *id)).collect();
    let shares = loads.balanced(&takers);
    takers.sort_by_key(|id| (loads.of_taker(*id), *id));
    let mut takers = VecDeque::from(takers);
    let is_empty = |view: &View| goal.placement.spaces.is_empty_star(view.star);
    let has_empty_star = state.stars.iter().any(is_empty);
    let mut empty_moves = 0;
    while let Some(taker) = takers.pop_front() {
        let is_first = !state.stars.iter().any(|view| is_moving(view, alive));
        let is_busy = incoming(state, taker, alive) > 0 && !is_unbounded;
        if !is_first && (loads.stars(taker) >= shares.stars(taker) || is_busy && !has_empty_star) {
            continue;
        }
        let is_neighbour = |id: &ServerId| state.is_active(*id) && state.share_machine(*id, taker);
        // The member whose place it could take.
        let giver = |view: &View| match view.members.iter().copied().find(is_neighbour) {
            // Without a number of replicas, every machine has a member already.
            None if goal.replicas.is_some() => {
                goal.zones.replaceable(&view.members, taker).into_iter().max_by_key(|id| loads.of_giver(*id))
            }
            neighbour => neighbour,
        };
        let fits = |(view, giver): &(&View, ServerId)| {
            let assigned = goal.threads.assigned(view.star, taker).filter(|_| state.share_machine(*giver, taker));
            let evens_loads =
                loads.is_uneven(*giver, taker) && (is_first || loads.stars(*giver) > shares.stars(*giver));
            assigned.map_or(evens_loads, |thread| thread == taker)
                && (!is_busy || is_empty(view))
                && view.is_settled()
                && !view.is_member(taker)
                && view.members.iter().all(|id| alive.contains(id))
                && reaches_all_that_stay(state, view, taker)
                // A move between the write threads of one machine replaces no absent server.
                && (state.share_machine(*giver, taker) || goal.awaited(state, view, alive).is_empty())
        };
        let mut moves: Vec<_> = state.stars.iter().filter_map(|view| Some((view, giver(view)?))).filter(fits).collect();
        // A star with few of the other takers has more members that can give it up, whichever moves end first.
        let surplus = |view: &View| view.members.iter().filter(|id| loads.stars(**id) > shares.stars(**id)).count();
        moves.sort_by_cached_key(|(view, giver)| (Reverse(loads.of_giver(*giver)), Reverse(surplus(view)), view.star));
        let may_move = |view: &&View| may_begin(state, view, taker, goal, alive) && goal.has_space(state, view, taker);
        if let Some(star) = moves.into_iter().map(|(view, _)| view).find(may_move).map(|view| view.star) {
            add_learner(&mut state.stars[usize::from(star.0)], taker);
            loads = Projection::new(state, goal, wanted).loads;
            if goal.placement.spaces.is_empty_star(star) && empty_moves < EMPTY_MOVES_MAX {
                empty_moves += 1;
                takers.push_back(taker);
            }
        }
    }
}
