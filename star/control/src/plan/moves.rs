//! Moves stars away from servers that are drained, across zones, and to servers that have few. The new member copies the star before the
//! old one leaves. Several stars move at once, within [`INCOMING_MAX`] and [`OUTGOING_MAX`].

use std::{
    cmp::{Ordering, Reverse},
    collections::{BTreeMap, BTreeSet, VecDeque},
};

use star_core::{
    ids::{ServerId, StarId},
    space::Space,
};

use super::{
    Goal, Placement, PlanConfig, ask_to_leave,
    fit::{MoveBug, Shortage, Spaces},
    join::takes_replicas,
    machines, named,
    placement::{Loads, is_draining},
    plan_with,
    reach::reaches_all_that_stay,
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

// Bounds the moves that run at once, for each receiver and each source. Copies that restore a star's replicas count, but never wait.

/// How many stars a server receives at once. They share its rate limit, so the second only fills the pauses between the steps of a move.
pub(super) const INCOMING_MAX: usize = 2;

/// How many copies a server sends at once. The serving members of a star share each of its copies equally.
pub(super) const OUTGOING_MAX: usize = 4;

/// The units of one copy. Most numbers of members divide it.
const SHARES: usize = 60;

fn receivers(view: &View) -> impl Iterator<Item = &ServerId> {
    view.learners.iter().chain(&view.joining)
}

/// Counts the stars that a server is receiving. One without a running holder sends nothing.
pub(super) fn incoming(state: &ClusterState, id: ServerId, alive: &BTreeSet<ServerId>) -> usize {
    let views = state.stars.iter().filter(|view| receivers(view).any(|receiver| *receiver == id));
    views.filter(|view| view.holders().any(|holder| alive.contains(&holder))).count()
}

/// Returns whether `receiver` and the members of a star can take part in another move now. An empty star needs no bandwidth.
pub(super) fn may_begin(
    state: &ClusterState,
    view: &View,
    receiver: ServerId,
    goal: &Goal<'_>,
    alive: &BTreeSet<ServerId>,
) -> bool {
    let share = |view: &View| SHARES / view.serving().count().max(1);
    let outgoing = |source: ServerId| -> usize {
        state.stars.iter().filter(|view| view.serves(source)).map(|view| receivers(view).count() * share(view)).sum()
    };
    goal.placement.spaces.has_bug(MoveBug::ReceiverUnbounded)
        || goal.placement.spaces.is_empty_star(view.star)
        || incoming(state, receiver, alive) < INCOMING_MAX
            && view.serving().all(|source| outgoing(source) + share(view) <= OUTGOING_MAX * SHARES)
}

// Chooses the member that each moving star gives up, so that the loads are as even as the moves in flight allow.
//
// This is an optimal semi-matching of stars to members. It stays optimal when one star gives up its member, so moves may end in any order.

/// A star with a member or learner too many.
struct Choice {
    star: StarId,
    candidates: Vec<ServerId>,
    chosen: ServerId,
}

/// The cluster once each star with a surplus has given up one member.
pub(super) struct Projection<'p> {
    pub(super) loads: Loads<'p>,
    choices: Vec<Choice>,
}

/// Returns those of `servers` that share a machine with another one.
pub(super) fn neighbours(state: &ClusterState, servers: &[ServerId]) -> Vec<ServerId> {
    let has_neighbour = |id: &ServerId| servers.iter().any(|one| one != id && state.share_machine(*one, *id));
    servers.iter().copied().filter(has_neighbour).collect()
}

/// Returns the active servers of which a star can give up one: of one machine, or else of the zones with the most members.
fn candidates(state: &ClusterState, view: &View, goal: &Goal<'_>, wanted: usize) -> Vec<ServerId> {
    let staying: Vec<ServerId> = named(view).filter(|id| !view.leaving.contains(id) && state.is_active(*id)).collect();
    let is_misplaced = |id: &ServerId| goal.threads.is_misplaced(view.star, *id);
    let members = match neighbours(state, &staying) {
        neighbours if neighbours.iter().any(is_misplaced) => neighbours.into_iter().filter(is_misplaced).collect(),
        neighbours if !neighbours.is_empty() => neighbours,
        _ if staying.len() > wanted => staying,
        _ => return Vec::new(),
    };
    let largest = goal.zones.largest_count(&members);
    members.iter().copied().filter(|id| goal.zones.count(&members, *id) == largest).collect()
}

impl<'p> Projection<'p> {
    /// Gives up the member with the most stars for its size. Among equals, the leader stays.
    pub(super) fn new(state: &ClusterState, goal: &Goal<'p>, wanted: usize) -> Self {
        let mut loads = goal.placement.loads(state);
        let mut choices = Vec::new();
        for view in &state.stars {
            let candidates = candidates(state, view, goal, wanted);
            let rank = |id: &ServerId| (Reverse(loads.of_giver(*id)), *id == view.leader, Reverse(*id));
            if let Some(chosen) = candidates.iter().copied().min_by_key(rank) {
                loads.change(chosen, -1);
                choices.push(Choice { star: view.star, candidates, chosen });
            }
        }
        let mut projection = Self { loads, choices };
        let servers: Vec<ServerId> = state.servers.iter().map(|server| server.id).collect();
        while servers.iter().any(|start| projection.improve(*start)) {}
        projection
    }

    /// Returns the member that a star gives up.
    pub(super) fn leaver(&self, star: StarId) -> Option<ServerId> {
        self.choices.iter().find(|choice| choice.star == star).map(|choice| choice.chosen)
    }

    /// Looks for an alternating path: `start` keeps a star, and one with a higher load gives one up instead.
    fn improve(&mut self, start: ServerId) -> bool {
        // For each server that is reached: the choice that would pass to it.
        let mut reached = BTreeMap::from([(start, usize::MAX)]);
        let mut queue = VecDeque::from([start]);
        while let Some(server) = queue.pop_front() {
            if self.loads.of_giver(server) > self.loads.of_taker(start) {
                self.loads.change(start, 1);
                self.loads.change(server, -1);
                let mut next = server;
                while next != start {
                    next = std::mem::replace(&mut self.choices[reached[&next]].chosen, next);
                }
                return true;
            }
            for (index, choice) in self.choices.iter().enumerate().filter(|(_, choice)| choice.chosen == server) {
                let new: Vec<ServerId> =
                    choice.candidates.iter().copied().filter(|id| !reached.contains_key(id)).collect();
                reached.extend(new.iter().map(|id| (*id, index)));
                queue.extend(new);
            }
        }
        false
    }
}

// Predicts the remaining moves, by running the planner as if each copy ended at once.

/// The most plans of one prediction.
const PLANS_MAX: usize = 2_000;

/// A copy of a star that a server has yet to finish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The star.
    pub star: StarId,
    /// The server that receives it.
    pub receiver: ServerId,
    /// The bytes that the receiver lacks.
    pub bytes: u64,
    /// Why it does not begin; `None` if it has begun, or will.
    pub shortage: Option<Shortage>,
}

/// Returns the moves that are in flight, those that will follow, and those that wait for space. `spaces` is by the servers' names.
pub fn forecast(
    state: &ClusterState,
    replicas: Option<usize>,
    alive: &BTreeSet<ServerId>,
    placement: &Placement,
    spaces: &BTreeMap<String, Space>,
) -> Vec<Move> {
    let wanted =
        PlanConfig { stars: state.stars.len() as u16, initial_servers: usize::MAX, replicas, follow_alive: true };
    let limited = Placement { spaces: Spaces::new(state, alive, spaces), ..placement.clone() };
    let describe = |(star, receiver): (StarId, ServerId), shortage| Move {
        star,
        receiver,
        bytes: limited.spaces.missing(star, receiver).bytes,
        shortage,
    };
    let (end, fitting) = run(state.clone(), &wanted, alive, &limited);
    let mut moves: Vec<Move> = fitting.into_iter().map(|copy| describe(copy, None)).collect();
    for (star, receiver) in run(end.clone(), &wanted, alive, placement).1 {
        let shortage = limited.spaces.shortage(&end, &end.stars[usize::from(star.0)], receiver, replicas);
        moves.extend(shortage.map(|shortage| describe((star, receiver), Some(shortage))));
    }
    moves
}

/// Plans until no member changes. Returns the last state, and the copies on the way there.
fn run(
    mut state: ClusterState,
    wanted: &PlanConfig,
    alive: &BTreeSet<ServerId>,
    placement: &Placement,
) -> (ClusterState, BTreeSet<(StarId, ServerId)>) {
    let mut copies = BTreeSet::new();
    for round in 0..PLANS_MAX {
        // The first plan comes before any copy ends, because it may cancel some.
        let next = plan_with(&state, wanted, alive, placement);
        let is_same = |(old, new): (&View, &View)| named(old).eq(named(new)) && old.leaving == new.leaving;
        if round > 0 && next.as_ref().is_none_or(|next| state.stars.iter().zip(&next.stars).all(is_same)) {
            break;
        }
        state = next.unwrap_or(state);
        for view in state.stars.iter_mut().filter(|view| view.serving().any(|id| alive.contains(&id))) {
            copies.extend(view.learners.iter().chain(&view.joining).map(|id| (view.star, *id)));
            let leaving = std::mem::take(&mut view.leaving);
            view.members.append(&mut view.learners);
            view.members.retain(|id| !leaving.contains(id));
            view.members.sort();
            view.joining.clear();
        }
    }
    (state, copies)
}
