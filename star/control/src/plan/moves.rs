//! Memberships that move from server to server: away from those that are drained, and to those that have few. First
//! somebody else has the objects, then somebody goes; and few stars at a time, because copying takes room on the links.

use std::{
    cmp::{Ordering, Reverse},
    collections::{BTreeMap, BTreeSet},
};

use star_core::ids::ServerId;

use super::{
    Goal, ask_to_leave, join::takes_replicas, leaderships, machines, reach::reaches_all_that_stay, wanted_members,
};
use crate::view::{ClusterState, Standing, View};

/// In how many stars somebody may be on the way in or out before one more begins without need.
pub(super) const MOVING_STARS_MAX: usize = 2;

/// Whether somebody is on the way in or out of a view and can get there. Where nobody lives who has the objects all wait,
/// maybe for good, and the other stars do not wait for that.
pub(super) fn is_moving(view: &View, alive: &BTreeSet<ServerId>) -> bool {
    !view.is_settled() && view.holders().any(|id| alive.contains(&id))
}

/// Whether a star may begin to change its members, or go on with it, without need.
pub(super) fn may_move(state: &ClusterState, star: usize, alive: &BTreeSet<ServerId>) -> bool {
    let moving = state.stars.iter().filter(|view| is_moving(view, alive)).count();
    !state.stars[star].is_settled() || moving < MOVING_STARS_MAX
}

/// Asks members to leave that a star can do without: one that is drained, or one too many, of the star or of a machine. Nobody
/// leaves while somebody is on the way in, so a star never has fewer whole copies than it should for that.
pub(super) fn let_go(state: &mut ClusterState, goal: &Goal<'_>, alive: &BTreeSet<ServerId>) {
    let wanted = wanted_members(state, goal.replicas, alive);
    for star in 0..state.stars.len() {
        let view = &state.stars[star];
        if !view.is_settled() || view.members.is_empty() || !may_move(state, star, alive) {
            continue;
        }
        let stays = |id: &ServerId| alive.contains(id) && state.is_active(*id);
        let staying: Vec<ServerId> = view.members.iter().copied().filter(stays).collect();
        let led = leaderships(state);
        let drained = |id: &ServerId| state.server(*id).is_some_and(|one| one.standing == Standing::Draining);
        let has_neighbour = |id: &ServerId| staying.iter().any(|one| one != id && state.share_machine(*one, *id));
        let neighbours: Vec<ServerId> = staying.iter().copied().filter(has_neighbour).collect();
        let going = match machines(state, staying.iter().copied()).cmp(&wanted) {
            _ if !neighbours.is_empty() => one_too_many(state, view, &neighbours, goal, &led),
            Ordering::Less => None,
            // The planner that adds the replacement decides when a drained member leaves.
            _ if goal.placement.adds_no_members => None,
            Ordering::Greater if !goal.placement.keeps_surplus => one_too_many(state, view, &view.members, goal, &led),
            Ordering::Greater | Ordering::Equal => view.members.iter().copied().find(drained),
        };
        if let Some(going) = going {
            ask_to_leave(state, star, &BTreeSet::from([going]), &led);
        }
    }
}

/// Chooses the member to remove: a drained one, if any. Otherwise it is in a zone with the most members, and has the most stars for its
/// size. Among equals, the leader stays.
fn one_too_many(
    state: &ClusterState,
    view: &View,
    members: &[ServerId],
    goal: &Goal<'_>,
    led: &BTreeMap<ServerId, usize>,
) -> Option<ServerId> {
    let loads = goal.placement.loads(state);
    let key = |id: &ServerId| {
        let led = led.get(id).copied().unwrap_or(0);
        (
            state.is_active(*id),
            Reverse(goal.zones.count(members, *id)),
            Reverse(loads.of_giver(*id)),
            *id == view.leader,
            led,
            Reverse(*id),
        )
    };
    members.iter().copied().min_by_key(key)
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
            is_alone && takes_replicas(state, *id) && reaches_all_that_stay(state, view, *id)
        };
        let candidates: Vec<ServerId> = alive.iter().copied().filter(improves).filter(fits).collect();
        let is_idle = view.is_settled() && members.iter().all(|id| alive.contains(id));
        if candidates.is_empty()
            || !is_idle
            || !may_move(state, star, alive)
            || !goal.awaited(state, view, alive).is_empty()
        {
            continue;
        }
        let loads = goal.placement.loads(state);
        let rank = |id: &ServerId| (zones.count(members, *id), loads.of_taker(*id), *id);
        let learner = candidates.into_iter().min_by_key(rank);
        let view = &mut state.stars[star];
        view.epoch = view.epoch.next();
        view.learners.extend(learner);
    }
}

/// Has a server with few stars for its size learn one of a server with many, which then is one too many. Equal servers must differ by
/// at least two. In a view with a member of its own machine it can only take that one's place. One move at a time, and only while
/// nobody is on the way. No move makes the spread over zones worse.
pub(super) fn spread_members(state: &mut ClusterState, goal: &Goal<'_>, alive: &BTreeSet<ServerId>) {
    if goal.placement.lacks_capacities || state.stars.iter().any(|view| is_moving(view, alive)) {
        return;
    }
    let loads = goal.placement.loads(state);
    let mut takers: Vec<ServerId> = alive.iter().copied().filter(|id| takes_replicas(state, *id)).collect();
    takers.sort_by_key(|id| (loads.of_taker(*id), *id));
    for taker in takers {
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
            loads.is_uneven(*giver, taker)
                && !view.is_member(taker)
                && view.members.iter().all(|id| alive.contains(id))
                && reaches_all_that_stay(state, view, taker)
                // A move between the write threads of one machine replaces no absent server.
                && (state.share_machine(*giver, taker) || goal.awaited(state, view, alive).is_empty())
        };
        let moves = state.stars.iter().filter_map(|view| Some((view, giver(view)?))).filter(fits);
        if let Some((view, _)) = moves.min_by_key(|(view, giver)| (Reverse(loads.of_giver(*giver)), view.star)) {
            let star = usize::from(view.star.0);
            let view = &mut state.stars[star];
            view.epoch = view.epoch.next();
            view.learners.push(taker);
            return;
        }
    }
}
